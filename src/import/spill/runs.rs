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

/// Number of bytes after which a block ends with the current frame.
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
        buffer.sorted_frames().try_for_each(|frame| first.write(frame))?;
        first.end_run()?;

        let mut at = 0;
        while self.level(at)?.runs.len() >= MAX_RUNS_PER_LEVEL {
            let full = std::mem::replace(self.level(at)?, Level::new()?);
            at += 1;
            full.merge_into(self.level(at)?)?;
        }

        Ok(())
    }

    /// Returns a level, which is created if it is the first one above the existing levels.
    pub(super) fn level(&mut self, at: usize) -> io::Result<&mut Level> {
        if at == self.0.len() {
            self.0.push(Level::new()?);
        }
        Ok(self.0.get_mut(at).ok_or(io::ErrorKind::NotFound)?)
    }

    /// Returns a reader of all runs and of the newest frames, which are still in `buffer`.
    pub(super) fn merge_with(&self, buffer: &Buffer) -> io::Result<Merge<'_>> {
        let mut block = Buffer::default();
        block.resize(buffer.len());
        block.clear();
        buffer.sorted_frames().for_each(|frame| block.append(frame));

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
        self.runs.push(self.runs.last().map_or(0, |run| run.end)..self.end);
        Ok(())
    }

    fn write_block(&mut self) -> io::Result<()> {
        let tag =
            self.key.seal_in_place_separate_tag(nonce(self.end), Aad::empty(), &mut self.block);
        self.block.append(tag.map_err(io::Error::other)?.as_ref());

        let length = self.block.len() as u64;
        self.file.write_all_at(&length.to_le_bytes(), self.end)?;
        self.file.write_all_at(&self.block, self.end + LENGTH_BYTES)?;

        self.end += LENGTH_BYTES + length;
        self.block.clear();
        Ok(())
    }

    /// Decrypts the first block of `rest` into `block`, and removes it from `rest`.
    fn read_block(&self, rest: &mut Range<u64>, block: &mut Buffer) -> io::Result<()> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
        let mut length = [0; size_of::<u64>()];
        self.file.read_exact_at(&mut length, rest.start)?;
        let start = rest.start + LENGTH_BYTES;
        let length = u64::from_le_bytes(length);
        let end = start.checked_add(length).filter(|end| *end <= rest.end).ok_or_else(damaged)?;

        block.resize(usize::try_from(length).map_err(|_| damaged())?);
        self.file.read_exact_at(block, start)?;

        let plain = self.key.open_in_place(nonce(rest.start), Aad::empty(), block);
        let length = plain.map_err(|_| damaged())?.len();
        block.resize(length);

        rest.start = end;
        Ok(())
    }

    fn cursors(&self) -> impl Iterator<Item = Cursor<'_>> {
        self.runs.iter().map(|run| Cursor { rest: Some((self, run.clone())), ..Cursor::default() })
    }

    fn merge_into(self, next: &mut Self) -> io::Result<()> {
        let mut merge = Merge::new(self.cursors())?;
        while merge.pop(|block, frame| next.write(frame.bytes(block)))?.is_some() {}
        next.end_run()
    }
}

fn nonce(offset: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes.iter_mut().zip(offset.to_le_bytes()).for_each(|(byte, offset_byte)| *byte = offset_byte);
    Nonce::assume_unique_for_key(bytes)
}

/// A position in one run.
#[derive(Default)]
struct Cursor<'a> {
    block: Buffer,
    frame: Frame,
    /// The file and the position of the run's further blocks; `None` for a run in memory.
    rest: Option<(&'a Level, Range<u64>)>,
    /// The position of the run among all runs, oldest first.
    rank: usize,
}

impl Cursor<'_> {
    /// Moves to the next frame, and returns false at the end of the run.
    fn advance(&mut self) -> io::Result<bool> {
        let mut next = self.block.frame(self.frame.end);
        if let (None, Some((level, rest))) = (&next, &mut self.rest)
            && !rest.is_empty()
        {
            level.read_block(rest, &mut self.block)?;
            next = self.block.frame(0);
        }

        let Some(frame) = next else { return Ok(false) };
        self.frame = frame;
        Ok(true)
    }
}

impl Ord for Cursor<'_> {
    /// Orders the cursors so that the greatest has the first record.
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
            if cursor.advance()? {
                heap.push(cursor);
            }
        }

        Ok(Self(heap))
    }

    /// Passes the next frame and its block to `take`. Returns `None` after the last frame.
    pub(super) fn pop<R>(
        &mut self,
        take: impl FnOnce(&[u8], &Frame) -> io::Result<R>,
    ) -> io::Result<Option<R>> {
        let Some(mut first) = self.0.peek_mut() else { return Ok(None) };
        let taken = take(&first.block, &first.frame)?;

        if !first.advance()? {
            PeekMut::pop(first);
        }
        Ok(Some(taken))
    }
}
