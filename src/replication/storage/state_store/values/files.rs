//! The files of the value log: `values/00000000`, `values/00000001`, and so on. Only the last file
//! is written, and only by appending.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::num::NonZero;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_core::fs::{FileSystem as _, StdFs};
use parking_lot::RwLock;
use rustix::fs::{Advice, fadvise};

use super::batch;
use crate::storage::state_store::engine::EngineWrite;

/// Maximum distance in bytes between two values that are read together. It leaves room for the
/// header and the key of the second.
const MAX_GAP_BYTES: usize = 128;

/// A position in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ValueLogOffset {
    pub(super) file: u32,
    pub(super) offset: u32,
}

impl ValueLogOffset {
    pub(super) fn encode(self) -> [u8; 8] {
        (u64::from(self.file) << 32 | u64::from(self.offset)).to_be_bytes()
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self { file: bytes.try_get_u32().ok()?, offset: bytes.try_get_u32().ok()? })
    }

    fn after(self, bytes: u64) -> io::Result<Self> {
        let offset = u32::try_from(u64::from(self.offset) + bytes).map_err(io::Error::other)?;
        Ok(Self { offset, ..self })
    }
}

/// The location and checksum of a value: file, offset, length and CRC32C, four bytes each,
/// big-endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pointer {
    pub(super) at: ValueLogOffset,
    pub(super) length: u32,
    sum: u32,
}

/// Returns the start and the length in bytes of the part of a file that holds adjacent values.
fn extent(adjacent: &[Pointer]) -> (ValueLogOffset, usize) {
    let ends = adjacent.first().zip(adjacent.last());
    ends.map(|(first, last)| (first.at, last.end() - first.at.offset as usize)).unwrap_or_default()
}

impl Pointer {
    const fn end(&self) -> usize {
        self.at.offset as usize + self.length as usize
    }

    /// Returns true if the value of `next` is stored so closely after this one that one read of
    /// both is cheaper than two reads.
    pub(super) fn is_followed_by(&self, next: &Self) -> bool {
        let gap = (next.at.offset as usize).checked_sub(self.end());
        self.at.file == next.at.file && gap.is_some_and(|gap| gap <= MAX_GAP_BYTES)
    }

    pub(super) fn encode(self) -> Bytes {
        let mut bytes = Vec::with_capacity(16);
        bytes.put_slice(&self.at.encode());
        bytes.put_u32(self.length);
        bytes.put_u32(self.sum);
        bytes.into()
    }

    pub(super) fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        let mut read = || {
            let at = ValueLogOffset::decode(&mut bytes)?;
            Some(Self { at, length: bytes.try_get_u32().ok()?, sum: bytes.try_get_u32().ok()? })
        };
        read().ok_or_else(|| io::Error::other("a value pointer is truncated"))
    }
}

/// The open files of the value log. The lock is never held across I/O.
#[derive(Debug)]
pub(super) struct Files {
    dir: PathBuf,
    open: RwLock<BTreeMap<u32, Arc<File>>>,
}

impl Files {
    /// Opens the value log files of the engine in `dir`.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let files = Self { dir: dir.join("values"), open: RwLock::default() };
        if !files.dir.exists() {
            fs::create_dir(&files.dir)?;
            [dir, holdfast_core::fs::parent(dir)]
                .iter()
                .try_for_each(|dir| File::open(dir)?.sync_all())?;
        }

        for entry in fs::read_dir(&files.dir)? {
            if let Some(number) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) {
                files.add(number)?;
            }
        }
        Ok(files)
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:08}"))
    }

    fn add(&self, number: u32) -> io::Result<Arc<File>> {
        let file = File::options().read(true).append(true).create(true).open(self.path(number))?;
        let file = Arc::new(file);
        self.open.write().insert(number, Arc::clone(&file));
        Ok(file)
    }

    fn file(&self, number: u32) -> Option<Arc<File>> {
        self.open.read().get(&number).cloned()
    }

    /// Returns the numbers of the value log's files in ascending order.
    pub(super) fn numbers(&self) -> Vec<u32> {
        self.open.read().keys().copied().collect()
    }

    /// Returns the size of a value log file in bytes, or 0 if it does not exist.
    pub(super) fn length(&self, number: u32) -> io::Result<u64> {
        self.file(number).map_or(Ok(0), |file| Ok(file.metadata()?.len()))
    }

    /// Returns the free space on the value log's file system.
    pub(super) fn available_bytes(&self) -> io::Result<u64> {
        StdFs.available_bytes(&self.dir)
    }

    /// Starts reading [adjacent](Pointer::is_followed_by) values from disk without waiting for
    /// them.
    pub(super) fn prefetch(&self, adjacent: &[Pointer]) -> io::Result<()> {
        let (at, length) = extent(adjacent);
        // A length of zero would mean the rest of the file.
        let (Some(file), length @ Some(_)) = (self.file(at.file), NonZero::new(length as u64))
        else {
            return Ok(());
        };
        Ok(fadvise(&*file, at.offset.into(), length, Advice::WillNeed)?)
    }

    /// Reads [adjacent](Pointer::is_followed_by) values with one system call, and verifies their
    /// checksums. Returns no values if their file has been deleted.
    pub(super) fn read(&self, adjacent: &[Pointer]) -> io::Result<Vec<Bytes>> {
        let (start, length) = extent(adjacent);
        let Some(file) = self.file(start.file) else { return Ok(Vec::new()) };

        let fault = |problem: &str, at: ValueLogOffset| {
            io::Error::other(format!("{} {problem} at {}", self.path(at.file).display(), at.offset))
        };

        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, start.offset.into())
            .map_err(|error| fault(&format!("can't be read ({error})"), start))?;
        let bytes = Bytes::from(bytes);

        let value = |pointer: &Pointer| {
            let offset = (pointer.at.offset - start.offset) as usize;
            let value = bytes.slice(offset..offset + pointer.length as usize);
            let is_intact = crc32c::crc32c(&value) == pointer.sum;
            is_intact.then_some(value).ok_or_else(|| fault("is damaged", pointer.at))
        };
        adjacent.iter().map(value).collect()
    }

    /// Returns the changes of all complete batches starting at `from`, and the position at which
    /// those batches end. Truncates anything that a crash left after them.
    pub(super) fn replay(
        &self,
        from: ValueLogOffset,
    ) -> io::Result<(Vec<EngineWrite>, ValueLogOffset)> {
        if self.numbers().last().is_some_and(|last| *last > from.file) {
            return Err(io::Error::other("its index is older than its files"));
        }
        if self.length(from.file)? < from.offset.into() {
            return Err(io::Error::other(format!(
                "{} is truncated",
                self.path(from.file).display()
            )));
        }

        let Some(file) = self.file(from.file) else { return Ok((Vec::new(), from)) };
        let mut bytes = Vec::new();
        (&*file).seek(SeekFrom::Start(from.offset.into()))?;
        let length = (&*file).read_to_end(&mut bytes)?;

        let mut rest = Bytes::from(bytes);
        let writes = std::iter::from_fn(|| batch::take(&mut rest)).flatten().collect();
        let end = from.after((length - rest.len()) as u64)?;

        if !rest.is_empty() {
            file.set_len(end.offset.into())?;
        }
        // A killed process may not have synced these batches.
        self.sync(&file, from)?;
        Ok((writes, end))
    }

    /// Appends a batch to the value log and syncs it. Returns a pointer to each value, and the new
    /// end of the log. After an error, no part of the batch remains.
    pub(super) fn append(
        &self,
        end: ValueLogOffset,
        writes: &[EngineWrite],
    ) -> io::Result<(Vec<EngineWrite>, ValueLogOffset)> {
        let file = match self.file(end.file) {
            Some(file) => file,
            None => self.add(end.file)?,
        };

        let written = batch::write(&*file, writes)
            .and_then(|written| self.sync(&file, end).map(|()| written));
        let (offsets, length) = written.or_else(|error| {
            let undone = if end.offset == 0 {
                self.remove(end.file)
            } else {
                file.set_len(end.offset.into())
            };
            // Hide the error's kind: a failed rollback must not be treated as a full disk that can
            // be waited out.
            undone.map_err(io::Error::other)?;
            Err(error)
        })?;

        let point = |((key, value), offset): (&EngineWrite, u64)| {
            let Some(value) = value else { return Ok((key.clone(), None)) };
            let length = batch::length(value.len())?;
            let sum = crc32c::crc32c(value);
            Ok((key.clone(), Some(Pointer { at: end.after(offset)?, length, sum }.encode())))
        };
        let pointers = writes.iter().zip(offsets).map(point).collect::<io::Result<_>>()?;
        Ok((pointers, end.after(length)?))
    }

    /// Syncs the data written to a file starting at `from`, and also the directory if the file is
    /// new.
    fn sync(&self, file: &File, from: ValueLogOffset) -> io::Result<()> {
        file.sync_data()?;
        if from.offset == 0 { File::open(&self.dir)?.sync_all() } else { Ok(()) }
    }

    /// Deletes a value log file. Reads that are in progress are not affected.
    pub(super) fn remove(&self, number: u32) -> io::Result<()> {
        let _closed_after_the_lock = self.open.write().remove(&number);
        fs::remove_file(self.path(number))
    }
}
