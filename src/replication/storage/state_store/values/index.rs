//! The index of the value log, stored in sled.
//!
//! sled's batches take a lock that is shared by every sled instance in the process and held until
//! the whole batch is applied, so a large batch would block all reads. Records are therefore
//! inserted one by one. sled does not survive a write to a full disk (all later reads fail), so
//! space for its file is preallocated. sled may panic on damaged files; a panic is caught and
//! returned as an error. sled's `flush` does not fsync, so an explicit fsync follows it.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::storage::engine_panic::catch_engine_panic;
use crate::storage::state_store::engine::{EngineError, EngineWrite};

/// The name of sled's data file within its directory.
const DATA_FILE: &str = "db";

/// The error text that sled returns if its file is locked. The open is retried up to
/// [`MAX_LOCK_RETRIES`] times.
const LOCKED_MESSAGE: &str = "could not acquire lock";
const MAX_LOCK_RETRIES: u32 = 20;

/// Space that is preallocated for sled before any write, because sled may use a segment or two
/// beyond the current end of its file.
const RESERVE_BYTES: u64 = 4 << 20;
/// Additional space preallocated per write, as a multiple of the key length plus [`OVERHEAD`],
/// because sled writes whole pages several times.
const AMPLIFICATION: u64 = 8;
const OVERHEAD: u64 = 64;
/// sled accounts for a cached page by its size on disk. In memory, a page of such small records
/// takes this many times as much.
const MEMORY_EXPANSION: u64 = 4;

/// The value log's index: a sled database that maps each key to the location of its value.
#[derive(Debug)]
pub(super) struct SledIndex {
    db: sled::Db,
    /// sled's data file. It stays open because a failed write is reported only to descriptors that
    /// were open at the time.
    data: File,
}

impl SledIndex {
    /// Opens or creates the sled database in `dir`.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let mut tries = 0;
        let db = loop {
            match call_sled("open", || open_database(dir, cache_bytes)) {
                // The data directory is locked, so no other server can hold this lock. The holder
                // is either a thread of a closed sled instance, or a child process that is starting
                // and has not yet closed its inherited descriptors.
                Err(error) if tries < MAX_LOCK_RETRIES && error.0.contains(LOCKED_MESSAGE) => {
                    tries += 1;

                    // Block until the lock is free, and release it again at once.
                    File::open(dir.join(DATA_FILE))
                        .and_then(|file| file.lock())
                        .map_err(|error| EngineError(format!("sled open failed: {error}")))?;
                }
                result => break result?,
            }
        };

        let data = File::options()
            .write(true)
            .open(dir.join(DATA_FILE))
            .map_err(|error| EngineError(format!("sled open failed: {error}")))?;
        Ok(Self { db, data })
    }

    /// Returns the value that sled stores under `key` (normally a value log pointer), or `None` if
    /// the key is absent.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = call_sled("get", || self.db.get(key))?;
        Ok(value.map(Bytes::from_owner))
    }

    /// Returns the first `limit` pairs at or after `from` and before `end`, in ascending order.
    pub(super) fn range(
        &self,
        from: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        call_sled("range", || {
            self.db
                .range(from..end)
                .take(limit)
                .map(|pair| {
                    pair.map(|(key, value)| {
                        (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))
                    })
                })
                .collect()
        })
    }

    /// Preallocates disk space for writing these keys, so that another process that fills the disk
    /// cannot take that space. The reservation is lost if sled truncates its file in the meantime.
    /// Returns false if there is too little space.
    pub(super) fn reserve_for(&self, writes: &[EngineWrite]) -> Result<bool, EngineError> {
        let bytes: u64 = writes.iter().map(|(key, _)| key.len() as u64 + OVERHEAD).sum();
        self.reserve(RESERVE_BYTES + bytes * AMPLIFICATION)
    }

    /// Preallocates `bytes` after the end of sled's file. A partial allocation is kept: it belongs
    /// to sled and counts towards the next attempt.
    fn reserve(&self, bytes: u64) -> Result<bool, EngineError> {
        let end = self
            .data
            .metadata()
            .map_err(|error| {
                EngineError(format!("failed to preallocate disk space for sled: {error}"))
            })?
            .len();

        match fallocate(&self.data, FallocateFlags::KEEP_SIZE, end, bytes) {
            Ok(()) => Ok(true),
            Err(Errno::NOSPC | Errno::DQUOT) => Ok(false),
            // Some file systems do not support preallocation. The earlier check of the free space
            // then has to suffice.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(true),
            Err(errno) => {
                Err(EngineError(format!("failed to preallocate disk space for sled: {errno}")))
            }
        }
    }

    /// Applies the writes to the sled index in order and makes them durable. Not atomic.
    /// Returns the values that were replaced or deleted.
    pub(super) fn write(&self, writes: &[EngineWrite]) -> Result<Vec<sled::IVec>, EngineError> {
        let old_values = call_sled("write", || self.apply(writes))?;
        self.flush()?;
        Ok(old_values)
    }

    /// Applies the writes in order, and returns the values that were replaced or deleted.
    fn apply(&self, writes: &[EngineWrite]) -> sled::Result<Vec<sled::IVec>> {
        let mut old_values = Vec::new();
        for (key, value) in writes {
            let old_value = match value {
                Some(value) => self.db.insert(key, value.as_ref())?,
                None => self.db.remove(key)?,
            };
            old_values.extend(old_value);
        }
        Ok(old_values)
    }

    fn flush(&self) -> Result<(), EngineError> {
        call_sled("flush", || self.db.flush())?;
        self.data.sync_data().map_err(|error| EngineError(format!("sled flush failed: {error}")))
    }

    /// Flushes and closes the sled database. No file is written after this returns.
    pub(super) fn close(self) -> Result<(), EngineError> {
        self.flush()?;

        let Self { db, data } = self;
        call_sled("close", || {
            drop(db);
            Ok(())
        })?;

        // sled's own threads may outlive the handle for a moment. They hold the file lock until
        // they are done writing, so taking the lock waits for them.
        data.lock().map_err(|error| EngineError(format!("sled close failed: {error}")))
    }
}

/// Opens sled without its background flushes.
fn open_database(dir: &Path, cache_bytes: u64) -> sled::Result<sled::Db> {
    sled::Config::new()
        .path(dir)
        .cache_capacity(cache_bytes / MEMORY_EXPANSION)
        .flush_every_ms(None)
        .mode(sled::Mode::HighThroughput)
        .use_compression(false)
        .print_profile_on_drop(false)
        .open()
}

/// Runs a call into sled, converting an error or a panic into an [`EngineError`].
fn call_sled<T>(operation: &str, call: impl FnOnce() -> sled::Result<T>) -> Result<T, EngineError> {
    match catch_engine_panic(call) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(EngineError(format!("sled {operation} failed: {error}"))),
        Err(panic) => {
            Err(EngineError(format!("sled {operation} panicked: {}", panic_text(&*panic))))
        }
    }
}

/// Returns the message of a panic.
fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn i9_preallocation_reserves_blocks_without_changing_the_file_length() {
        let dir = tempfile::tempdir().unwrap();
        let engine = SledIndex::open(dir.path(), 1 << 20).unwrap();
        engine.flush().unwrap();
        let file = || std::fs::metadata(dir.path().join(DATA_FILE)).unwrap();
        let length = file().len();

        assert!(engine.reserve(8 << 20).unwrap());
        assert_eq!(file().len(), length);
        assert!(file().blocks() * 512 >= 8 << 20, "{} blocks", file().blocks());

        engine.write(&[(Bytes::from_static(b"key"), Some(Bytes::from_static(b"value")))]).unwrap();
        engine.close().unwrap();
        let engine = SledIndex::open(dir.path(), 1 << 20).unwrap();
        assert_eq!(engine.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
    }
}
