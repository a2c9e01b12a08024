//! The files of an external merge sort.
//!
//! A run is a sorted sequence of frames, stored in blocks that are encrypted with AES-256-GCM. The
//! runs of one level share a file. A full level is merged into one run of the next level, which
//! limits the number of blocks that a reader holds in memory.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use zeroize::Zeroizing;

use super::buffer::{Buffer, Frame};

/// A block ends after the frame with which it reaches this number of bytes.
const BLOCK_BYTES: usize = if cfg!(test) { 256 } else { 16 << 10 };
/// Number of runs at which a level is merged.
const MAX_RUNS_PER_LEVEL: usize = if cfg!(test) { 8 } else { 128 };
const LENGTH_BYTES: u64 = size_of::<u64>() as u64;

/// The sorted runs of a list, by level. Higher levels hold older records.
#[derive(Default)]
pub(super) struct Runs(Vec<Level>);

impl Runs {
    /// Sorts the frames of `buffer`, and writes them as a new run.
    pub(super) fn add(&mut self, buffer: &Buffer) -> io::Result<()> {
        let first = self.level(0)?;
        for frame in buffer.sorted_frames() {
            first.write(frame)?;
        }
        first.end_run()?;

        let mut index = 0;
        while self.level(index)?.runs.len() >= MAX_RUNS_PER_LEVEL {
            let full_level = std::mem::replace(self.level(index)?, Level::new()?);
            index += 1;
            full_level.merge_into(self.level(index)?)?;
        }

        Ok(())
    }

    /// Returns a level, which is created if it is the first one above the existing levels.
    pub(super) fn level(&mut self, index: usize) -> io::Result<&mut Level> {
        if index == self.0.len() {
            self.0.push(Level::new()?);
        }
        Ok(self.0.get_mut(index).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Returns a reader of all runs and of the newest frames, which are still in `buffer`.
    pub(super) fn merge_with(&self, buffer: &Buffer) -> io::Result<Merge<'_>> {
        let mut block = Buffer::default();
        block.reserve(buffer.len());
        for frame in buffer.sorted_frames() {
            block.append(frame);
        }

        let newest = Cursor { block, ..Cursor::default() };
        Merge::new(self.0.iter().rev().flat_map(Level::cursors).chain([newest]))
    }
}

/// An unnamed temporary file of runs. Its key is random, and exists only in memory.
pub(super) struct Level {
    pub(super) file: File,
    key: LessSafeKey,
    runs: Vec<Range<u64>>,
    /// The length of the file. Blocks are only appended, so a block's offset is a unique nonce.
    end: u64,
    /// The frames that are not written yet.
    block: Buffer,
}

impl Level {
    fn new() -> io::Result<Self> {
        let mut key = Zeroizing::new([0; 32]);
        aws_lc_rs::rand::fill(key.as_mut()).map_err(io::Error::other)?;
        let key = UnboundKey::new(&AES_256_GCM, key.as_ref()).map_err(io::Error::other)?;

        let file = tempfile::tempfile()?;
        let key = LessSafeKey::new(key);
        Ok(Self { file, key, runs: Vec::new(), end: 0, block: Buffer::default() })
    }

    fn write(&mut self, frame: &[u8]) -> io::Result<()> {
        if self.block.len() >= BLOCK_BYTES {
            self.write_block()?;
        }
        self.block.append(frame);
        Ok(())
    }

    /// Ends a run, to which at least one frame was written.
    fn end_run(&mut self) -> io::Result<()> {
        self.write_block()?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..self.end);
        Ok(())
    }

    fn write_block(&mut self) -> io::Result<()> {
        let tag = self
            .key
            .seal_in_place_separate_tag(nonce(self.end), Aad::empty(), &mut self.block)
            .map_err(io::Error::other)?;
        self.block.append(tag.as_ref());

        let length = self.block.len() as u64;
        self.file.write_all_at(&length.to_le_bytes(), self.end)?;
        self.file.write_all_at(&self.block, self.end + LENGTH_BYTES)?;

        self.end += LENGTH_BYTES + length;
        self.block.clear();
        Ok(())
    }

    /// Decrypts the first block of `rest` into `block`, and removes it from `rest`.
    fn read_block(&self, rest: &mut Range<u64>, block: &mut Buffer) -> io::Result<()> {
        let damaged_file_error =
            || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
        let mut length = [0; size_of::<u64>()];
        self.file.read_exact_at(&mut length, rest.start)?;
        let start = rest.start + LENGTH_BYTES;
        let length = u64::from_le_bytes(length);
        let end = start
            .checked_add(length)
            .filter(|end| *end <= rest.end)
            .ok_or_else(damaged_file_error)?;

        block.resize(usize::try_from(length).map_err(|_| damaged_file_error())?);
        self.file.read_exact_at(block, start)?;

        let length = self
            .key
            .open_in_place(nonce(rest.start), Aad::empty(), block)
            .map_err(|_| damaged_file_error())?
            .len();
        block.resize(length);

        rest.start = end;
        Ok(())
    }

    fn cursors(&self) -> impl Iterator<Item = Cursor<'_>> {
        self.runs.iter().map(|run| Cursor {
            rest: Some(UnreadBlocks { level: self, range: run.clone() }),
            ..Cursor::default()
        })
    }

    fn merge_into(self, next: &mut Self) -> io::Result<()> {
        let mut merge = Merge::new(self.cursors())?;
        while merge.has_frames() {
            merge.pop(|block, frame| next.write(frame.bytes(block)))?;
        }
        next.end_run()
    }
}

fn nonce(offset: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    for (byte, offset_byte) in bytes.iter_mut().zip(offset.to_le_bytes()) {
        *byte = offset_byte;
    }
    Nonce::assume_unique_for_key(bytes)
}

/// The file and the position of the blocks of a run that are not read yet.
struct UnreadBlocks<'a> {
    level: &'a Level,
    range: Range<u64>,
}

/// A position in one run.
#[derive(Default)]
struct Cursor<'a> {
    block: Buffer,
    frame: Frame,
    /// The run's further blocks; `None` for a run in memory.
    rest: Option<UnreadBlocks<'a>>,
    /// The position of the run among all runs, oldest first.
    rank: usize,
}

impl Cursor<'_> {
    /// Moves to the next frame, and returns false at the end of the run.
    fn advance(&mut self) -> io::Result<bool> {
        let mut next = self.block.frame(self.frame.end);
        if next.is_none()
            && let Some(rest) = &mut self.rest
            && !rest.range.is_empty()
        {
            rest.level.read_block(&mut rest.range, &mut self.block)?;
            next = self.block.frame(0);
        }

        let Some(frame) = next else { return Ok(false) };
        self.frame = frame;
        Ok(true)
    }
}

impl Ord for Cursor<'_> {
    /// Orders the cursors in reverse, because `BinaryHeap` returns its greatest element first.
    /// Among equal sort keys the older run comes first, which keeps the sort stable.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.frame.key(&other.block), other.rank).cmp(&(self.frame.key(&self.block), self.rank))
    }
}

impl PartialOrd for Cursor<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Cursor<'_> {}

/// A reader of several runs in the order of their sort keys.
#[derive(Default)]
pub(super) struct Merge<'a>(BinaryHeap<Cursor<'a>>);

impl<'a> Merge<'a> {
    fn new(oldest_first: impl Iterator<Item = Cursor<'a>>) -> io::Result<Self> {
        let mut heap = BinaryHeap::new();
        for (rank, mut cursor) in oldest_first.enumerate() {
            cursor.rank = rank;
            let has_frame = cursor.advance()?;
            if has_frame {
                heap.push(cursor);
            }
        }

        Ok(Self(heap))
    }

    fn has_frames(&self) -> bool {
        !self.0.is_empty()
    }

    /// Passes the next frame and its block to `take`. Returns `None` after the last frame.
    pub(super) fn pop<R>(
        &mut self,
        take: impl FnOnce(&[u8], &Frame) -> io::Result<R>,
    ) -> io::Result<Option<R>> {
        let Some(mut first) = self.0.peek_mut() else { return Ok(None) };
        let value = take(&first.block, &first.frame)?;

        let has_frame = first.advance()?;
        if !has_frame {
            PeekMut::pop(first);
        }
        Ok(Some(value))
    }
}
