//! Segment files, and reading entries back from them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::fs::{File, Fs, OpenMode};
use holdfast_state::Position;

use super::format::{
    RECORD_HEADER_BYTES, Record, SEGMENT_HEADER_BYTES, SegmentHeader, SizedRecord, VersionedHeader,
    record_at,
};
use super::types::{LogEntry, WalError};

/// An open WAL segment file, with its header and path.
pub(super) struct Segment {
    pub(super) header: SegmentHeader,
    pub(super) file: File,
    pub(super) path: PathBuf,
}

pub(super) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}.log"))
}

/// Parses the segment number from a WAL file name. Returns `None` if it is not the name of a
/// segment.
pub(super) fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

impl Segment {
    /// Creates a segment that is ready for use: allocated, with its header and directory entry
    /// durable.
    pub(super) fn create(
        fs: &Fs,
        dir: &Path,
        header: SegmentHeader,
        bytes: u64,
    ) -> Result<Self, WalError> {
        let path = path_of(dir, header.number);
        let io_error = |source| WalError::Io { source };
        if fs.exists(&path).map_err(io_error)? {
            // The file is left over from a failed attempt and was never used.
            fs.remove_file(&path).map_err(io_error)?;
        }

        let file = fs.open(&path, OpenMode::CreateNew).map_err(io_error)?;
        let result = file
            .allocate(bytes)
            .and_then(|()| file.write_at(&header.encode(), 0))
            .and_then(|()| file.sync_all())
            .and_then(|()| fs.sync_dir(dir));
        match result {
            Ok(()) => Ok(Self { header, file, path }),
            Err(source) => {
                // Delete the file, so that a full disk gets its space back. A failure to delete it
                // is ignored, because the original error is the one to report.
                drop(fs.remove_file(&path));
                let is_full = matches!(
                    source.kind(),
                    std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
                );
                Err(if is_full {
                    WalError::Full { dir: dir.to_owned() }
                } else {
                    WalError::Io { source }
                })
            }
        }
    }

    pub(super) fn damaged(&self, offset: u64, problem: impl Into<String>) -> WalError {
        WalError::Damaged { file: self.path.clone(), offset, problem: problem.into() }
    }
}

/// The location of an entry's record on disk.
#[derive(Clone)]
pub(super) struct EntryLocation {
    pub(super) segment: Arc<Segment>,
    /// Byte offset of the entry's record in the segment file.
    pub(super) offset: u32,
    /// Size of the entry's payload in bytes, excluding the record header.
    pub(super) length: u32,
}

/// A cached entry, or the entry's location on disk.
pub(super) enum EntrySource {
    Memory(LogEntry),
    Disk(EntryLocation, Position),
}

impl EntrySource {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Memory(entry) => entry.payload.bytes().len(),
            Self::Disk(location, _) => location.length as usize,
        }
    }
}

/// Returns a log entry from the cache, or reads it from its segment and verifies it.
pub(super) fn load(source: EntrySource) -> Result<LogEntry, WalError> {
    let (location, id) = match source {
        EntrySource::Memory(entry) => return Ok(entry),
        EntrySource::Disk(location, id) => (location, id),
    };

    let length = RECORD_HEADER_BYTES.saturating_add(location.length as usize);
    let mut bytes = vec![0; length];
    let offset = u64::from(location.offset);
    location.segment.file.read_at(&mut bytes, offset).map_err(|source| WalError::Io { source })?;

    match record_at(&Bytes::from(bytes)) {
        Ok(SizedRecord { record: Record::Entry(entry), .. }) if entry.id == id => Ok(entry),
        Ok(_) => Err(location
            .segment
            .damaged(offset, "found another record instead of the expected entry")),
        Err(problem) => Err(location.segment.damaged(offset, problem)),
    }
}

/// Decodes a segment's header, or returns a description of the damage.
pub(super) fn read_header(bytes: &[u8]) -> Result<VersionedHeader, &'static str> {
    SegmentHeader::decode(bytes.get(..SEGMENT_HEADER_BYTES).unwrap_or(bytes))
}
