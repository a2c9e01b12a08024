//! Writes snapshot files, from a frozen state store or from an earlier snapshot.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::fs::{File, Fs, OpenMode};
use holdfast_proto::v1::SnapshotProgress;
use holdfast_state::{Digest, RecordTotals, StateMeta, StoreError, Table, WriteSet};

use super::{SnapshotError, SnapshotReader, format};
use crate::storage::pipeline;
use crate::storage::state_store::{FrozenState, TableRecord};

/// Number of blocks in one write to the snapshot file.
const BLOCKS_PER_WRITE: usize = 8;
/// Number of bytes written to a snapshot file between syncs. A single large sync at the end would
/// delay the WAL's access to the disk.
const SYNC_BYTES: u64 = 1024 * 1024;
/// Maximum pause after each sync of a snapshot that is being built, which leaves the disk to the
/// WAL.
const MAX_THROTTLE_DELAY: Duration = Duration::from_millis(200);

/// A buffered writer of a snapshot file, which computes the digest of the records that it writes.
struct SnapshotWriter {
    file: File,
    offset: u64,
    buffer: Vec<u8>,
    sum: Digest,
    records: u64,
    /// The CRC32C of the state metadata and the bodies of all blocks.
    checksum: u32,
}

impl SnapshotWriter {
    fn create(fs: &Fs, path: &Path, state_meta: &StateMeta) -> Result<Self, SnapshotError> {
        let file = fs.open(path, OpenMode::CreateNew).map_err(SnapshotError::Io)?;
        let buffer = format::header(&state_meta.encode()).ok_or(SnapshotError::TooLarge)?.into();
        let checksum = crc32c::crc32c(&state_meta.encode());
        Ok(Self { file, offset: 0, buffer, sum: Digest::ZERO, records: 0, checksum })
    }

    /// Appends a block whose records are already part of the digest.
    fn copy_block(&mut self, body: &[u8]) -> Result<(), SnapshotError> {
        self.buffer.extend_from_slice(&format::block(body).ok_or(SnapshotError::TooLarge)?);
        self.checksum = crc32c::crc32c_append(self.checksum, body);
        Ok(())
    }

    /// Like [`Self::copy_block`], but applies `changes` to the records and to the digest.
    fn change_block(&mut self, body: Bytes, changes: WriteSet) -> Result<(), SnapshotError> {
        let old_records = format::records(body).unwrap_or_default();
        let RecordTotals { sum, records } = Digest::recount(old_records.clone());
        self.sum.remove(sum);
        self.records = self.records.saturating_sub(records);

        let mut merged = BTreeMap::new();
        for (table, (key, value)) in old_records {
            merged.insert((table, key), value);
        }
        for (table_and_key, change) in changes.0 {
            match change {
                Some(value) => merged.insert(table_and_key, value),
                None => merged.remove(&table_and_key),
            };
        }

        let mut new_records =
            merged.into_iter().map(|((table, key), value)| Ok((table, (key, value))));
        while let Some(body) = next_block(&mut new_records)? {
            self.put_block(body)?;
        }
        Ok(())
    }

    /// Appends a block. The digest is computed from the encoded records, so that it also covers
    /// their encoding.
    fn put_block(&mut self, body: Bytes) -> Result<(), SnapshotError> {
        self.copy_block(&body)?;

        let RecordTotals { sum, records } =
            Digest::recount(format::records(body).unwrap_or_default());
        self.sum.add(sum);
        self.records += records;
        Ok(())
    }

    fn write(&mut self) -> Result<(), SnapshotError> {
        self.file.write_at(&self.buffer, self.offset).map_err(SnapshotError::Io)?;
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Like [`Self::write`], but syncs after every [`SYNC_BYTES`] and then pauses, to leave disk
    /// time to the WAL.
    fn write_throttled(&mut self) -> Result<(), SnapshotError> {
        let before = self.offset;
        self.write()?;

        let started = Instant::now();
        if before / SYNC_BYTES != self.offset / SYNC_BYTES {
            self.file.sync_data().map_err(SnapshotError::Io)?;
        }
        pause(started.elapsed().min(MAX_THROTTLE_DELAY));
        Ok(())
    }

    fn finish(mut self) -> Result<(), SnapshotError> {
        self.buffer.extend_from_slice(&format::trailer(self.records, self.sum));
        self.write()?;

        if bug_injection::is(InjectedBug::PurgeBeforeSnapshot) {
            return Ok(());
        }
        self.file.sync_all().map_err(SnapshotError::Io)
    }
}

/// Sleeps to leave the disk to the WAL for as long as the snapshot has just occupied it.
#[allow(clippy::disallowed_methods, reason = "the sleep only throttles the work")]
fn pause(duration: Duration) {
    if !holdfast_core::runtime::simulated() {
        std::thread::sleep(duration);
    }
}

/// Writes all records of a frozen state store to a new file and syncs it. This thread reads the
/// records while a second thread hashes and writes them. Returns a checksum for the read-back.
pub(super) fn write_frozen(
    fs: &Fs,
    path: &Path,
    mut frozen: FrozenState,
    progress: &mut (dyn FnMut(SnapshotProgress) + Send),
) -> Result<u32, SnapshotError> {
    let state_meta = frozen.state_meta().cloned().unwrap_or_default();
    let mut out = SnapshotWriter::create(fs, path, &state_meta)?;

    let batches = std::iter::from_fn(|| next_batch(&mut frozen).transpose());
    pipeline::run(batches, |batch| {
        for body in batch {
            out.put_block(body)?;
        }
        progress(SnapshotProgress { done_records: out.records, total_records: state_meta.records });
        out.write_throttled()
    })?;

    check_state_meta(path, &state_meta, out.sum, out.records)?;
    let checksum = out.checksum;
    out.finish()?;
    Ok(checksum)
}

/// Like [`write_frozen`], for the records of a verified snapshot with `changes` applied to them.
/// Only the changed blocks are hashed, and the digest that results must be that of `state_meta`.
pub(super) fn write_changed(
    fs: &Fs,
    path: &Path,
    mut base: SnapshotReader<'_>,
    mut changes: WriteSet,
    state_meta: &StateMeta,
    progress: &mut (dyn FnMut(SnapshotProgress) + Send),
) -> Result<u32, SnapshotError> {
    let mut out = SnapshotWriter::create(fs, path, state_meta)?;
    out.sum = base.state_meta().sum;
    out.records = base.state_meta().records;

    let mut done_records = 0_u64;
    let total_records = out.records;
    pipeline::run(std::iter::from_fn(|| base.next_block().transpose()), |body: Bytes| {
        let mut records = format::records(body.clone()).unwrap_or_default();
        done_records = total_records.min(done_records + records.len() as u64);

        // Blocks and changes are both sorted by table and key. The changes that belong to this
        // block are therefore all remaining changes up to the block's last key.
        let last = records.pop().map(|(table, (key, _))| (table, key));
        let mut due_changes = WriteSet::default();
        while let Some(first) = changes.0.first_entry()
            && Some(first.key()) <= last.as_ref()
        {
            due_changes.0.extend([first.remove_entry()]);
        }

        if due_changes.0.is_empty() {
            out.copy_block(&body)?;
        } else {
            out.change_block(body, due_changes)?;
        }

        progress(SnapshotProgress { done_records, total_records });
        out.write()
    })?;

    // The remaining changes sort after the last block's last key, so they form new blocks.
    out.change_block(Bytes::new(), changes)?;
    check_state_meta(path, state_meta, out.sum, out.records)?;
    let checksum = out.checksum;
    out.finish()?;
    Ok(checksum)
}

/// Encodes the bodies of the blocks for one write. Returns `None` after the last record.
fn next_batch(frozen: &mut FrozenState) -> Result<Option<Vec<Bytes>>, SnapshotError> {
    let mut batch = Vec::new();
    while batch.len() < BLOCKS_PER_WRITE
        && let Some(body) = next_block(frozen)?
    {
        batch.push(body);
    }
    if batch.is_empty() { Ok(None) } else { Ok(Some(batch)) }
}

/// Encodes the next records as the body of a block. Returns `None` after the last record.
fn next_block(
    records: &mut impl Iterator<Item = Result<TableRecord, StoreError>>,
) -> Result<Option<Bytes>, SnapshotError> {
    let mut body = BytesMut::with_capacity(format::BLOCK_BYTES * 2);
    while body.len() < format::BLOCK_BYTES
        && let Some(record) = records.next().transpose()?
    {
        let (table, (key, value)) = &record;
        if bug_injection::is(InjectedBug::SnapshotLacksTable) && *table == Table::Grants {
            continue;
        }

        // The margin leaves room for the record's table tag and length fields.
        if body.len() + key.len() + value.len() > format::MAX_BLOCK_BYTES - 1024 {
            return Err(SnapshotError::TooLarge);
        }
        format::push_record(&mut body, &record).ok_or(SnapshotError::TooLarge)?;
    }
    if body.is_empty() { Ok(None) } else { Ok(Some(body.freeze())) }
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
