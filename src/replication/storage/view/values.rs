//! The engine on disk: values are appended to a log, and sled knows where each one is (docs/decisions, "Values stand in a log").
//!
//! Writes wait in memory. A flush appends them as one batch and syncs it, then gives sled the pointers and the end of the batch, and syncs that. So a
//! flush is atomic: a whole batch behind the end that sled knows is read again at open, and one that is not whole has never touched sled.

pub(super) mod batch;
mod cache;
mod files;
mod index;
mod sweep;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::engine::{Engine, EngineError, EngineWrite};
use super::overlay::Changes;
use super::record::{payload, seal};
use cache::Cache;
use files::{Files, Place, Pointer};
use index::Index;
use sweep::Sweep;

/// Size from which on a file takes no further batch. Each is kept open. A flush moves a quarter of that at most.
const FILE_BYTES: u32 = 64 << 20;
/// With less room on the disk garbage collection moves nothing: that takes room long before it gives any, and the flushes themselves need it.
const SPARE_BYTES: u64 = 2 * FILE_BYTES as u64;
/// Under this key the index has the end of the log as it knows it. All other keys are below.
const END_KEY: Bytes = Bytes::from_static(&[u8::MAX, u8::MAX]);

impl From<io::Error> for EngineError {
    fn from(error: io::Error) -> Self {
        Self(format!("the view's value log: {error}"))
    }
}

/// An open value log with its index.
#[derive(Debug)]
pub(super) struct ValueLog {
    index: Index,
    files: Files,
    recent: RwLock<Recent>,
    cache_bytes: usize,
    writer: Mutex<Writer>,
}

/// What was written and read since the last flush. That replaces both at once, so that a late reader puts an old value into the old cache.
#[derive(Debug, Default)]
struct Recent {
    /// Writes that the index does not know yet.
    pending: Arc<Changes>,
    cache: Arc<Cache>,
}

/// What only flushes need.
#[derive(Debug)]
struct Writer {
    /// Where the next batch goes.
    end: Place,
    file_bytes: u32,
    spare_bytes: u64,
    /// Whether the last flush found less room than that.
    is_short: bool,
    sweep: Sweep,
}

impl ValueLog {
    /// Opens the one in `dir`, or makes one. Of `cache_bytes` of memory half is for the index, and half for values.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let index = Index::open(dir, cache_bytes / 2)?;
        let files = Files::open(dir)?;
        let known = match index.get(&END_KEY)? {
            Some(stored) => payload(&END_KEY, &stored).and_then(|end| Place::decode(&mut &*end)),
            None => Some(Place::default()),
        };
        let known = known.ok_or_else(|| io::Error::other("its index is damaged"))?;
        let (writes, end) = files.replay(known)?;
        let pending = Arc::new(writes.into_iter().collect());
        let recent = RwLock::new(Recent { pending, cache: Arc::default() });
        let cache_bytes = usize::try_from(cache_bytes / 2).unwrap_or(usize::MAX);
        let writer = Mutex::new(Writer {
            end,
            file_bytes: FILE_BYTES,
            spare_bytes: SPARE_BYTES,
            is_short: false,
            sweep: Sweep::default(),
        });
        Ok(Self { index, files, recent, cache_bytes, writer })
    }

    /// The value that the index has just given a pointer to. It may have moved since, or be removed.
    fn follow(&self, key: &[u8], mut stored: Bytes) -> Result<Option<Bytes>, EngineError> {
        loop {
            let pointer = Pointer::decode(&stored)?;
            if let Some(value) = self.files.read(pointer)? {
                return Ok(Some(value));
            }
            match self.index.get(key)? {
                Some(now) if now == stored => {
                    let missing = format!("file {} is missing", pointer.at.file);
                    return Err(io::Error::other(missing).into());
                }
                Some(now) => stored = now,
                None => return Ok(None),
            }
        }
    }

    /// Brings a batch to the log and to the index. False, and neither has any of it, if the disk has too little room.
    fn commit(&self, writer: &mut Writer, writes: &[EngineWrite]) -> Result<bool, EngineError> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        if !self.index.make_room(writes)? {
            return Ok(false);
        }
        let (mut pointers, end) = match self.files.append(writer.end, writes) {
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => return Ok(false),
            appended => appended?,
        };
        // The index names a file before it is begun, so that an open has only that one to read.
        let is_full = end.offset >= writer.file_bytes;
        let next =
            if is_full { Place { file: end.file.saturating_add(1), offset: 0 } } else { end };
        pointers.push((END_KEY, Some(seal(&END_KEY, &next.encode()))));
        self.index.write(&pointers)?;
        writer.end = next;
        Ok(true)
    }
}

/// What a read has of a key.
enum Found {
    Pointer(Bytes),
    Pending(Option<Bytes>),
}

impl Engine for ValueLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let recent = self.recent.read();
        if let Some(value) = recent.pending.get(key) {
            return Ok(value.clone());
        }
        let cache = Arc::clone(&recent.cache);
        drop(recent);
        if let Some(value) = cache.get(key) {
            return Ok(Some(value));
        }
        let Some(pointer) = self.index.get(key)? else { return Ok(None) };
        Ok(self.follow(key, pointer)?.inspect(|value| cache.put(key, value, self.cache_bytes)))
    }

    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let (mut pairs, mut from, highest) = (Vec::new(), from.to_vec(), END_KEY);
        let end = end.map_or(&highest[..], |end| end.min(&highest));
        while pairs.len() < limit && *from < *end {
            let wanted = limit - pairs.len();
            // These first: what leaves them meanwhile is in the index.
            let pending: Vec<_> = {
                let pending = &self.recent.read().pending;
                let within =
                    pending.range::<[u8], _>((Bound::Included(&*from), Bound::Excluded(end)));
                within
                    .take(wanted)
                    .map(|(key, it)| (key.clone(), Found::Pending(it.clone())))
                    .collect()
            };
            let stored = self.index.range(&from, end, wanted)?;
            // Neighbours lie far apart: one after the other, each would wait for the disk.
            for (_, pointer) in stored.iter().skip(1) {
                self.files.prefetch(Pointer::decode(pointer)?)?;
            }
            let stored = stored.into_iter().map(|(key, it)| (key, Found::Pointer(it)));
            let found: BTreeMap<_, _> = stored.chain(pending).collect();
            let last = found.keys().nth(wanted - 1);
            from = last.map_or_else(|| end.to_vec(), |key| [key, &[0][..]].concat());
            for (key, found) in found.into_iter().take(wanted) {
                let value = match found {
                    Found::Pointer(pointer) => self.follow(&key, pointer)?,
                    Found::Pending(value) => value,
                };
                pairs.extend(value.map(|value| (key, value)));
            }
        }
        Ok(pairs)
    }

    fn apply(&self, writes: &[EngineWrite]) -> Result<(), EngineError> {
        Arc::make_mut(&mut self.recent.write().pending).extend(writes.iter().cloned());
        Ok(())
    }

    fn flush(&self) -> Result<bool, EngineError> {
        let mut writer = self.writer.lock();
        let pending = Arc::clone(&self.recent.read().pending);
        if pending.is_empty() {
            return Ok(true);
        }
        let written = pending.values().flatten().map(|value| value.len() as u64).sum();
        // On a copy: without room this step has to be taken again.
        let mut sweep = writer.sweep.clone();
        // If the room can't be asked for, the write itself shows what is wrong.
        let is_short = self.files.available_bytes().is_ok_and(|free| free < writer.spare_bytes);
        match (std::mem::replace(&mut writer.is_short, is_short), is_short) {
            (false, true) => tracing::warn!(
                needed_bytes = writer.spare_bytes,
                "too little disk space is left to compact the view; make room"
            ),
            (true, false) => tracing::info!("there is enough disk space to compact the view again"),
            _ => {}
        }
        let most = if is_short { 0 } else { writer.file_bytes / 4 };
        let mut writes = sweep.step(self, writer.end.file, written, most.into())?;
        writes.retain(|(key, _)| !pending.contains_key(key));
        writes.extend(pending.iter().map(|(key, value)| (key.clone(), value.clone())));
        if !self.commit(&mut writer, &writes)? {
            return Ok(false);
        }
        let _freed_after_the_lock = std::mem::take(&mut *self.recent.write());
        writer.sweep = sweep;
        writer.sweep.reap(&self.files)?;
        Ok(true)
    }

    fn close(self: Box<Self>) -> Result<(), EngineError> {
        self.index.close()
    }
}
