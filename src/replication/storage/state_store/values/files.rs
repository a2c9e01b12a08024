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

/// Maximum distance in bytes between two values that are read together. Consecutive values are
/// separated by the second value's change header and key, which must fit into this gap.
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

/// A contiguous part of one value log file.
#[derive(Default)]
struct Extent {
    start: ValueLogOffset,
    /// The length in bytes.
    length: usize,
}

/// Returns the part of a file that holds adjacent values.
fn extent(adjacent: &[Pointer]) -> Extent {
    let (Some(first), Some(last)) = (adjacent.first(), adjacent.last()) else {
        return Extent::default();
    };
    Extent { start: first.at, length: last.end() - first.at.offset as usize }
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

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        Self::decode_fields(bytes).ok_or_else(|| io::Error::other("a value pointer is truncated"))
    }

    /// Decodes a pointer, or returns `None` if `bytes` is too short.
    fn decode_fields(mut bytes: &[u8]) -> Option<Self> {
        Some(Self {
            at: ValueLogOffset::decode(&mut bytes)?,
            length: bytes.try_get_u32().ok()?,
            sum: bytes.try_get_u32().ok()?,
        })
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
            File::open(dir)?.sync_all()?;
            File::open(holdfast_core::fs::parent(dir))?.sync_all()?;
        }

        for entry in fs::read_dir(&files.dir)? {
            if let Some(number) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) {
                files.open_file(number)?;
            }
        }
        Ok(files)
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:08}"))
    }

    fn open_file(&self, number: u32) -> io::Result<Arc<File>> {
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
        let Some(file) = self.file(number) else { return Ok(0) };
        Ok(file.metadata()?.len())
    }

    /// Returns the free space on the value log's file system.
    pub(super) fn available_bytes(&self) -> io::Result<u64> {
        StdFs.available_bytes(&self.dir)
    }

    /// Starts reading [adjacent](Pointer::is_followed_by) values from disk without waiting for
    /// them.
    pub(super) fn prefetch(&self, adjacent: &[Pointer]) -> io::Result<()> {
        let Extent { start, length } = extent(adjacent);
        let Some(file) = self.file(start.file) else { return Ok(()) };
        // A length of zero would mean the rest of the file.
        let Some(length) = NonZero::new(length as u64) else { return Ok(()) };

        fadvise(&*file, start.offset.into(), Some(length), Advice::WillNeed)?;
        Ok(())
    }

    /// Reads [adjacent](Pointer::is_followed_by) values with one system call, and verifies their
    /// checksums. Returns no values if their file has been deleted.
    pub(super) fn read(&self, adjacent: &[Pointer]) -> io::Result<Vec<Bytes>> {
        let Extent { start, length } = extent(adjacent);
        let Some(file) = self.file(start.file) else { return Ok(Vec::new()) };

        let read_error = |problem: &str, position: ValueLogOffset| {
            io::Error::other(format!(
                "{} {problem} at {}",
                self.path(position.file).display(),
                position.offset
            ))
        };

        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, start.offset.into())
            .map_err(|error| read_error(&format!("can't be read ({error})"), start))?;
        let bytes = Bytes::from(bytes);

        let mut values = Vec::with_capacity(adjacent.len());
        for pointer in adjacent {
            let offset = (pointer.at.offset - start.offset) as usize;
            let value = bytes.slice(offset..offset + pointer.length as usize);
            if crc32c::crc32c(&value) != pointer.sum {
                return Err(read_error("is damaged", pointer.at));
            }
            values.push(value);
        }
        Ok(values)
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
            None => self.open_file(end.file)?,
        };

        let layout = match self.write_and_sync(&file, end, writes) {
            Ok(layout) => layout,
            Err(error) => {
                // If the rollback fails, hide the kind of its error. The caller would treat a full
                // disk as temporary, but a part of the batch remains in the file.
                self.roll_back(&file, end).map_err(io::Error::other)?;
                return Err(error);
            }
        };

        let mut pointers = Vec::new();
        for ((key, value), offset) in writes.iter().zip(layout.value_offsets) {
            let Some(value) = value else {
                pointers.push((key.clone(), None));
                continue;
            };
            let length = batch::length(value.len())?;
            let pointer = Pointer { at: end.after(offset)?, length, sum: crc32c::crc32c(value) };
            pointers.push((key.clone(), Some(pointer.encode())));
        }
        Ok((pointers, end.after(layout.length)?))
    }

    /// Writes a batch to a file that ends at `end`, and syncs it.
    fn write_and_sync(
        &self,
        file: &File,
        end: ValueLogOffset,
        writes: &[EngineWrite],
    ) -> io::Result<batch::BatchLayout> {
        let layout = batch::write(file, writes)?;
        self.sync(file, end)?;
        Ok(layout)
    }

    /// Removes everything that was written to a file after `end`, and the file itself if it is new.
    fn roll_back(&self, file: &File, end: ValueLogOffset) -> io::Result<()> {
        let is_new_file = end.offset == 0;
        if is_new_file { self.remove(end.file) } else { file.set_len(end.offset.into()) }
    }

    /// Syncs the data written to a file starting at `from`, and also the directory if the file is
    /// new.
    fn sync(&self, file: &File, from: ValueLogOffset) -> io::Result<()> {
        file.sync_data()?;
        let is_new_file = from.offset == 0;
        if is_new_file {
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(())
    }

    /// Deletes a value log file. Reads that are in progress are not affected.
    pub(super) fn remove(&self, number: u32) -> io::Result<()> {
        let _closed_after_the_lock = self.open.write().remove(&number);
        fs::remove_file(self.path(number))
    }
}
