//! Writes snapshot files, either from a frozen state store or from chunks sent by another node.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::fs::{File, Fs, OpenMode};
use holdfast_state::{Digest, StateMeta, Table};
use sha2::{Digest as _, Sha256};

use super::{IncomingPhase, IncomingProgress, SnapshotError, SnapshotFile, Snapshots, format};
use crate::storage::state_store::FrozenState;

/// Number of bytes buffered before a write to the snapshot file.
const BUFFER_BYTES: usize = 1024 * 1024;
/// Number of bytes written to a snapshot file between syncs. A single large sync at the end would
/// delay the WAL's access to the disk.
const SYNC_BYTES: u64 = 1024 * 1024;
/// Maximum pause after each sync of a snapshot that is being built, which leaves the disk to the
/// WAL.
const MAX_THROTTLE_DELAY: Duration = Duration::from_millis(200);

/// A sequential, buffered file writer that also computes the SHA-256.
struct HashingWriter {
    file: File,
    offset: u64,
    buffer: Vec<u8>,
    sha256: Sha256,
}

impl HashingWriter {
    fn put(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.sha256.update(bytes);
        self.put_unhashed(bytes)
    }

    fn put_unhashed(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= BUFFER_BYTES { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<(), SnapshotError> {
        self.file.write_at(&self.buffer, self.offset).map_err(SnapshotError::Io)?;
        let before = self.offset;
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        let started = Instant::now();
        sync_periodically(&self.file, before, self.offset)?;
        pause(started.elapsed().min(MAX_THROTTLE_DELAY));
        Ok(())
    }

    fn finish(mut self) -> Result<(), SnapshotError> {
        self.write()?;
        if bug_injection::is(InjectedBug::PurgeBeforeSnapshot) {
            return Ok(());
        }
        self.file.sync_all().map_err(SnapshotError::Io)
    }
}

/// Sleeps to leave the disk to the WAL for as long as the snapshot has just occupied it.
#[allow(clippy::disallowed_methods, reason = "the sleep only throttles the work")]
fn pause(time: Duration) {
    if !holdfast_core::runtime::simulated() {
        std::thread::sleep(time);
    }
}

/// Syncs the file each time its length crosses a multiple of [`SYNC_BYTES`].
fn sync_periodically(file: &File, before: u64, after: u64) -> Result<(), SnapshotError> {
    if before / SYNC_BYTES == after / SYNC_BYTES {
        return Ok(());
    }
    file.sync_data().map_err(SnapshotError::Io)
}

/// Writes all records of a frozen state store to a new file and syncs it. Returns the SHA-256
/// stored in the trailer.
pub(super) fn write_frozen(
    fs: &Fs,
    path: &Path,
    frozen: FrozenState,
) -> Result<[u8; 32], SnapshotError> {
    let file = fs.open(path, OpenMode::CreateNew).map_err(SnapshotError::Io)?;
    let mut out = HashingWriter { file, offset: 0, buffer: Vec::new(), sha256: Sha256::new() };
    let state_meta = frozen.state_meta().cloned().unwrap_or_default();
    out.put(&format::header(&state_meta.encode()).ok_or(SnapshotError::TooLarge)?)?;
    let (mut sum, mut records) = (Digest::ZERO, 0);
    let mut body = BytesMut::with_capacity(format::BLOCK_BYTES * 2);
    for record in frozen {
        let record = record?;
        let (table, (key, value)) = &record;
        if bug_injection::is(InjectedBug::SnapshotLacksTable) && *table == Table::Grants {
            continue;
        }
        if *table != Table::Meta {
            sum.add(Digest::of_record(*table, key, value));
            records += 1;
        }
        let needed_bytes = body.len() + key.len() + value.len();
        if needed_bytes > format::MAX_BLOCK_BYTES - 1024 {
            return Err(SnapshotError::TooLarge);
        }
        format::push_record(&mut body, &record).ok_or(SnapshotError::TooLarge)?;
        if body.len() >= format::BLOCK_BYTES {
            out.put(&format::block(&body).ok_or(SnapshotError::TooLarge)?)?;
            body.clear();
        }
    }
    if !body.is_empty() {
        out.put(&format::block(&body).ok_or(SnapshotError::TooLarge)?)?;
    }
    check_state_meta(path, &state_meta, sum, records)?;
    let start = format::trailer_start(records, sum.to_bytes());
    out.sha256.update(&start);
    let sha256: [u8; 32] = std::mem::take(&mut out.sha256).finalize().into();
    out.put_unhashed(&format::trailer(start, &sha256))?;
    out.finish()?;
    Ok(sha256)
}

/// Rejects a snapshot of a state store whose records do not match its state metadata (I4).
fn check_state_meta(
    path: &Path,
    state_meta: &StateMeta,
    sum: Digest,
    records: u64,
) -> Result<(), SnapshotError> {
    if (state_meta.sum, state_meta.records) == (sum, records) {
        return Ok(());
    }
    Err(SnapshotError::damaged(
        path,
        "the records of the state store do not match its state metadata",
    ))
}

/// The receiver of a snapshot from another node. Dropping it unfinished deletes the temporary file.
pub struct SnapshotReceiver {
    snapshots: Snapshots,
    path: PathBuf,
    file: Option<File>,
    offset: u64,
}

impl std::fmt::Debug for SnapshotReceiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReceiver")
            .field("path", &self.path)
            .field("offset", &self.offset)
            .finish()
    }
}

impl SnapshotReceiver {
    pub(super) fn new(snapshots: Snapshots, path: PathBuf) -> Result<Self, SnapshotError> {
        let file = snapshots.fs.open(&path, OpenMode::CreateNew).map_err(SnapshotError::Io)?;
        Ok(Self { snapshots, path, file: Some(file), offset: 0 })
    }

    /// Writes the next chunk of the incoming snapshot to the temporary file. Blocks.
    ///
    /// # Errors
    /// Returns [`SnapshotError::OutOfOrder`] if `offset` is not the end of the previous chunk.
    pub fn write_chunk(&mut self, offset: u64, data: &[u8]) -> Result<(), SnapshotError> {
        if offset != self.offset {
            return Err(SnapshotError::OutOfOrder { expected: self.offset, got: offset });
        }
        if let Some(file) = &self.file {
            file.write_at(data, offset).map_err(SnapshotError::Io)?;
            sync_periodically(file, offset, offset + data.len() as u64)?;
        }
        self.offset += data.len() as u64;
        Ok(())
    }

    /// Publishes how much of a snapshot of `size_bytes` has arrived, until this receiver is
    /// dropped.
    pub fn publish_progress(&self, size_bytes: u64) {
        let (phase, done_bytes) = (IncomingPhase::Receiving, self.offset);
        *self.snapshots.incoming.lock() = Some(IncomingProgress { phase, done_bytes, size_bytes });
    }

    /// Syncs the received snapshot file, reads it back, verifies it in full and publishes it.
    /// Blocks.
    ///
    /// # Errors
    /// Returns [`SnapshotError::Damaged`] if the file is incomplete or corrupt.
    pub fn finish(mut self) -> Result<SnapshotFile, SnapshotError> {
        if let Some(file) = self.file.take() {
            file.sync_all().map_err(SnapshotError::Io)?;
        }
        let file = self.snapshots.open_verified(&self.path)?;
        self.snapshots.publish(&self.path, &file)
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        drop(self.file.take());
        *self.snapshots.incoming.lock() = None;
        let fs = &self.snapshots.fs;
        // After the rename there is nothing to delete. A file that cannot be deleted now is deleted
        // at the next open.
        if fs.exists(&self.path).unwrap_or(false)
            && let Err(error) = fs.remove_file(&self.path)
        {
            tracing::warn!(%error, event = "snapshot.receive_cleanup_failed", "an unfinished snapshot can't be removed now");
        }
    }
}
