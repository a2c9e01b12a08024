//! A snapshot file: its metadata, its raw bytes for transfer, and a verified stream of its records.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use holdfast_core::fs::{File, Fs, OpenMode};
use holdfast_state::{Digest, StateMeta, Table};
use sha2::{Digest as _, Sha256};

use super::format::{
    self, CHECKSUM_BYTES, HEADER_BYTES, MAX_BLOCK_BYTES, MAX_STATE_META_BYTES, TRAILER_BYTES,
};
use super::{SnapshotError, SnapshotMeta};
use crate::storage::state_store::TableRecord;

/// Size of the file's tail that the SHA-256 does not cover: the SHA-256 itself and the trailer's
/// checksum.
const UNHASHED_TAIL_BYTES: usize = 32 + CHECKSUM_BYTES;
/// Number of bytes per read when a snapshot file is read back to check its SHA-256.
const READ_BYTES: usize = 256 * 1024;

/// A published snapshot. It is cheap to clone, and stays readable after a newer snapshot has
/// replaced it.
pub struct SnapshotFile(Arc<Inner>);

struct Inner {
    file: File,
    path: PathBuf,
    meta: SnapshotMeta,
}

impl Clone for SnapshotFile {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotFile")
            .field("path", &self.0.path)
            .field("meta", &self.0.meta)
            .finish()
    }
}

impl SnapshotFile {
    /// Opens a snapshot file and verifies its header and the checksum of its trailer. The records
    /// are verified when they are read.
    pub(super) fn open(fs: &Fs, path: &Path) -> Result<Self, SnapshotError> {
        let file = fs.open(path, OpenMode::Read).map_err(SnapshotError::Io)?;
        let bytes = file.len().map_err(SnapshotError::Io)?;
        let damaged = |what| SnapshotError::damaged(path, what);
        let (state_meta, _) = read_header(&file, bytes, path)?;
        let at =
            bytes.checked_sub(TRAILER_BYTES as u64).ok_or_else(|| damaged("it is too short"))?;
        let trailer = read(&file, at, TRAILER_BYTES)?;
        if trailer.first() != Some(&format::TRAILER) || format::strip_checksum(trailer).is_none() {
            return Err(damaged("it has no valid trailer: it is truncated or corrupt"));
        }
        let state_meta = StateMeta::decode(&state_meta)
            .map_err(|_| damaged("its state metadata can't be decoded"))?;
        let meta = SnapshotMeta {
            last: state_meta.position,
            version: state_meta.version,
            state_digest: state_meta.state_digest(),
            membership: state_meta.membership,
            cluster: state_meta.cluster,
            records: state_meta.records,
            time: state_meta.time,
            bytes,
        };
        Ok(Self(Arc::new(Inner { file, path: path.to_owned(), meta })))
    }

    /// Returns true if both handles refer to the same open file.
    pub(super) fn is_same_file(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub fn meta(&self) -> &SnapshotMeta {
        &self.0.meta
    }

    /// Returns the size of the snapshot file in bytes.
    pub fn bytes(&self) -> u64 {
        self.0.meta.bytes
    }

    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Reads `length` raw bytes of the snapshot file from `offset`, or fewer at the end of the
    /// file.
    pub fn read_chunk(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let rest = usize::try_from(self.bytes().saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut chunk = vec![0; length.min(rest)];
        self.0.file.read_at(&mut chunk, offset)?;
        Ok(chunk)
    }

    /// Returns an iterator over all records. Each block is verified before its first record is
    /// yielded, and the whole file is verified before the iterator ends.
    pub(super) fn records(&self) -> Result<Records, SnapshotError> {
        let (_, header) = read_header(&self.0.file, self.bytes(), &self.0.path)?;
        let mut sha256 = Sha256::new();
        sha256.update(&header);
        Ok(Records {
            file: self.clone(),
            offset: header.len() as u64,
            sha256,
            sum: Digest::ZERO,
            records: 0,
            state_meta: None,
            ready: VecDeque::new(),
            ended: false,
        })
    }

    /// Reads the whole file and verifies all its checksums, digests and counts (I4, I5).
    ///
    /// # Errors
    /// Returns [`SnapshotError::Damaged`] on any mismatch.
    pub fn verify(&self) -> Result<(), SnapshotError> {
        self.records()?.try_for_each(|record| record.map(|_| ()))
    }

    /// Reads the whole file and verifies that it is byte for byte what was written, given the
    /// SHA-256 computed while writing. The records then need no separate verification.
    ///
    /// # Errors
    /// Returns [`SnapshotError::Damaged`] on a mismatch.
    pub(super) fn verify_bytes(&self, written: &[u8; 32]) -> Result<(), SnapshotError> {
        let damaged = |what| SnapshotError::damaged(&self.0.path, what);
        let mut sha256 = Sha256::new();
        let end = self.bytes().saturating_sub(UNHASHED_TAIL_BYTES as u64);
        let mut offset = 0;
        while offset < end {
            let rest = usize::try_from(end - offset).unwrap_or(READ_BYTES);
            let piece = read(&self.0.file, offset, rest.min(READ_BYTES))?;
            sha256.update(&piece);
            offset += piece.len() as u64;
        }
        let sums = read(&self.0.file, end, UNHASHED_TAIL_BYTES)?;
        if sha256.finalize()[..] != written[..] || !sums.starts_with(written) {
            return Err(damaged("what was read back is not what was written"));
        }
        Ok(())
    }
}

/// Reads and verifies a snapshot file's header. Returns the encoded state metadata and all bytes of
/// the header.
fn read_header(file: &File, bytes: u64, path: &Path) -> Result<(Bytes, Bytes), SnapshotError> {
    let damaged = |what| SnapshotError::damaged(path, what);
    if bytes < (HEADER_BYTES + TRAILER_BYTES) as u64 {
        return Err(damaged("it is too short"));
    }
    let mut start = read(file, 0, HEADER_BYTES)?;
    if !start.starts_with(format::MAGIC) {
        return Err(damaged("it is not a snapshot"));
    }
    start.advance(format::MAGIC.len());
    let version = start.get_u32_le();
    if version != format::VERSION {
        return Err(damaged("its format version is unknown, or its header is corrupt"));
    }
    let state_meta = start.get_u32_le() as usize;
    let length = HEADER_BYTES + state_meta + CHECKSUM_BYTES;
    if state_meta > MAX_STATE_META_BYTES || length as u64 > bytes {
        return Err(damaged("the length of its state metadata is invalid"));
    }
    let header = read(file, 0, length)?;
    let body =
        format::strip_checksum(header.clone()).ok_or_else(|| damaged("its header is corrupt"))?;
    Ok((body.slice(HEADER_BYTES..), header))
}

fn read(file: &File, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
    let mut bytes = vec![0; length];
    file.read_at(&mut bytes, offset).map_err(SnapshotError::Io)?;
    Ok(bytes.into())
}

/// An iterator over the records of a snapshot file. None of the records may be trusted unless the
/// iterator reaches its end without an error.
pub(super) struct Records {
    file: SnapshotFile,
    offset: u64,
    sha256: Sha256,
    sum: Digest,
    records: u64,
    state_meta: Option<Bytes>,
    ready: VecDeque<TableRecord>,
    ended: bool,
}

impl Records {
    /// Returns the number of bytes of the file that have been read.
    pub(super) const fn offset(&self) -> u64 {
        self.offset
    }

    fn damaged(&self, what: &'static str) -> SnapshotError {
        SnapshotError::damaged(&self.file.0.path, what)
    }

    /// Reads and verifies the snapshot's next block, and queues its records. At the end of the
    /// file, verifies the trailer and returns false.
    fn fill(&mut self) -> Result<bool, SnapshotError> {
        let left = self.file.bytes().saturating_sub(self.offset);
        if left == TRAILER_BYTES as u64 {
            return self.finish().map(|()| false);
        }
        if left < TRAILER_BYTES as u64 {
            return Err(self.damaged("a block reaches into the trailer"));
        }
        let mut start = read(&self.file.0.file, self.offset, 5)?;
        let (kind, body) = (start.get_u8(), start.get_u32_le() as usize);
        let length = 5 + body + CHECKSUM_BYTES;
        let fits = length as u64 + TRAILER_BYTES as u64 <= left;
        if kind != format::BLOCK || body > MAX_BLOCK_BYTES || !fits {
            return Err(self.damaged("a block header is corrupt"));
        }
        let piece = read(&self.file.0.file, self.offset, length)?;
        self.sha256.update(&piece);
        self.offset += length as u64;
        let body =
            format::strip_checksum(piece).ok_or_else(|| self.damaged("a block is corrupt"))?;
        let records = format::records(body.slice(5..));
        let records = records.ok_or_else(|| self.damaged("a block can't be decoded"))?;
        for (table, (key, value)) in &records {
            if *table != Table::Meta {
                self.sum.add(Digest::of_record(*table, key, value));
                self.records += 1;
            } else if (*table, key.as_ref()) == StateMeta::record_key() {
                self.state_meta = Some(value.clone());
            }
        }
        self.ready.extend(records);
        Ok(true)
    }

    /// Verifies the snapshot's trailer and state metadata against the records that were read.
    fn finish(&mut self) -> Result<(), SnapshotError> {
        let trailer = read(&self.file.0.file, self.offset, TRAILER_BYTES)?;
        let body = format::strip_checksum(trailer)
            .ok_or_else(|| self.damaged("its trailer is corrupt"))?;
        let expected = format::trailer_start(self.records, self.sum.to_bytes());
        if !body.starts_with(&expected) {
            return Err(self.damaged("its records do not match its trailer"));
        }
        self.sha256.update(&expected);
        let sha256 = std::mem::take(&mut self.sha256).finalize();
        if body.get(expected.len()..) != Some(&sha256[..]) {
            return Err(self.damaged("its SHA-256 does not match"));
        }
        let state_meta = match self.state_meta.as_deref().map(StateMeta::decode) {
            None => StateMeta::default(),
            Some(Ok(state_meta)) => state_meta,
            Some(Err(_)) => return Err(self.damaged("its state metadata can't be decoded")),
        };
        if (state_meta.sum, state_meta.records) != (self.sum, self.records) {
            return Err(self.damaged("its records do not match its state metadata"));
        }
        if state_meta.state_digest() != self.file.meta().state_digest {
            return Err(
                self.damaged("the state metadata in its header differs from that in its records")
            );
        }
        Ok(())
    }
}

impl Iterator for Records {
    type Item = Result<TableRecord, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.ended {
            if let Some(record) = self.ready.pop_front() {
                return Some(Ok(record));
            }
            match self.fill() {
                Ok(more) => self.ended = !more,
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }
}
