//! sled, as the index of the value log.
//!
//! sled's batches take a lock that is shared by every sled in the process and held until the whole batch is in, so a
//! large batch would stop all reads. So records go in one by one. sled does not survive a write for which the disk has no room: nothing can be read
//! from it any more, so its file gets the room before. sled may panic on damaged files; a panic is caught and becomes an error. Its `flush` is no
//! fsync, so one follows.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::storage::caught::caught;
use crate::storage::view::engine::{EngineError, EngineWrite};

/// sled's file, in its directory.
const DATA: &str = "db";

/// What sled says if its file is locked, and how often it is waited for.
const LOCKED: &str = "could not acquire lock";
const LOCK_TRIES: u32 = 20;

/// Room that sled gets before any write: it is ahead of its file by a segment or two.
const RESERVE_BYTES: u64 = 4 << 20;
/// And for each write so many times its key and [`OVERHEAD`]: it writes whole pages, several times.
const AMPLIFICATION: u64 = 8;
const OVERHEAD: u64 = 64;
/// sled counts a page in its cache by its size on disk. In memory one of such small records takes so many times that.
const IN_MEMORY: u64 = 4;

/// An open sled.
#[derive(Debug)]
pub(super) struct Index {
    db: sled::Db,
    /// Its file, open all the time: a failed write is told to those only who had it open then.
    data: File,
}

impl Index {
    /// Opens the sled in `dir`, or makes one.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let open = || {
            sled::Config::new()
                .path(dir)
                .cache_capacity(cache_bytes / IN_MEMORY)
                .flush_every_ms(None)
                .mode(sled::Mode::HighThroughput)
                .use_compression(false)
                .print_profile_on_drop(false)
                .open()
        };
        let mut tries = 0;
        let db = loop {
            match guarded("open", open) {
                // Nobody else may have it, since the data directory is locked: what holds it is a thread of a sled that was closed, or
                // a process that is being started and has yet to let go of what it inherited.
                Err(error) if tries < LOCK_TRIES && error.0.contains(LOCKED) => {
                    tries += 1;
                    File::open(dir.join(DATA))
                        .and_then(|file| file.lock())
                        .map_err(|error| EngineError(format!("sled open failed: {error}")))?;
                }
                done => break done?,
            }
        };
        let data = File::options().write(true).open(dir.join(DATA));
        let data = data.map_err(|error| EngineError(format!("sled open failed: {error}")))?;
        Ok(Self { db, data })
    }

    /// What is stored under a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = guarded("get", || self.db.get(key))?;
        Ok(value.map(Bytes::from_owner))
    }

    /// The first `limit` pairs at or after `from` and before `end`, ascending.
    pub(super) fn range(
        &self,
        from: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        guarded("range", || {
            let range = self.db.range(from..end).take(limit);
            range
                .map(|pair| {
                    pair.map(|(key, value)| (Bytes::from_owner(key), Bytes::from_owner(value)))
                })
                .collect()
        })
    }

    /// Sets room aside for writes of these keys: whoever fills the disk from here on finds it taken, unless sled shortens its file meanwhile. False if
    /// there is too little.
    pub(super) fn make_room(&self, writes: &[EngineWrite]) -> Result<bool, EngineError> {
        let bytes: u64 = writes.iter().map(|(key, _)| key.len() as u64 + OVERHEAD).sum();
        self.reserve(RESERVE_BYTES + bytes * AMPLIFICATION)
    }

    /// What could be set aside of room that did not suffice stays: it is sled's, and counts at the next try.
    fn reserve(&self, bytes: u64) -> Result<bool, EngineError> {
        let end = self.data.metadata().map(|metadata| metadata.len());
        let allocated = end.map(|end| fallocate(&self.data, FallocateFlags::KEEP_SIZE, end, bytes));
        match allocated {
            Ok(Ok(())) => Ok(true),
            Ok(Err(Errno::NOSPC | Errno::DQUOT)) => Ok(false),
            // Some file systems can't; then the room that was seen before has to do.
            Ok(Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL)) => Ok(true),
            Ok(Err(errno)) => Err(EngineError(format!("room for sled can't be made: {errno}"))),
            Err(error) => Err(EngineError(format!("room for sled can't be made: {error}"))),
        }
    }

    /// Makes the changes in order, and brings them to disk. Not atomic.
    pub(super) fn write(&self, writes: &[EngineWrite]) -> Result<(), EngineError> {
        guarded("write", || {
            for (key, value) in writes {
                match value {
                    Some(value) => self.db.insert(key, value.as_ref())?,
                    None => self.db.remove(key)?,
                };
            }
            Ok(())
        })?;
        self.flush()
    }

    fn flush(&self) -> Result<(), EngineError> {
        guarded("flush", || self.db.flush())?;
        self.data.sync_data().map_err(|error| EngineError(format!("sled flush failed: {error}")))
    }

    /// Lets go of its files: none is written any more after return.
    pub(super) fn close(self) -> Result<(), EngineError> {
        self.flush()?;
        let Self { db, data } = self;
        guarded("close", || {
            drop(db);
            Ok(())
        })?;
        // sled's own threads may outlive the handle for a moment, and hold the lock until they are done writing.
        data.lock().map_err(|error| EngineError(format!("sled close failed: {error}")))
    }
}

/// Runs a call into sled; an error or a panic becomes an [`EngineError`].
fn guarded<T>(what: &str, call: impl FnOnce() -> sled::Result<T>) -> Result<T, EngineError> {
    match caught(call) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(EngineError(format!("sled {what} failed: {error}"))),
        Err(panic) => Err(EngineError(format!("sled {what} panicked: {}", panic_text(&*panic)))),
    }
}

/// What a panic said.
fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn i9_room_that_is_set_aside_is_sleds_own_and_seen_by_nobody_in_its_length() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Index::open(dir.path(), 1 << 20).unwrap();
        engine.flush().unwrap();
        let file = || std::fs::metadata(dir.path().join(DATA)).unwrap();
        let length = file().len();
        assert!(engine.reserve(8 << 20).unwrap());
        assert_eq!(file().len(), length);
        assert!(file().blocks() * 512 >= 8 << 20, "{} blocks", file().blocks());
        engine.write(&[(Bytes::from_static(b"key"), Some(Bytes::from_static(b"value")))]).unwrap();
        engine.close().unwrap();
        let engine = Index::open(dir.path(), 1 << 20).unwrap();
        assert_eq!(engine.get(b"key").unwrap().as_deref(), Some(&b"value"[..]));
    }
}
