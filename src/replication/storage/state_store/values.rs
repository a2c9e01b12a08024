//! The on-disk engine: values are appended to a value log, and sled indexes their locations (see
//! the decision on the value log in docs/decisions).
//!
//! Writes are buffered in memory. A flush appends them as one batch and syncs it, then writes the
//! pointers and the end of the batch to sled and syncs sled. This makes a flush atomic: a complete
//! batch after the end recorded in sled is replayed at open, and an incomplete batch has never
//! reached sled.

pub(super) mod batch;
mod cache;
mod files;
mod gc;
mod index;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_state::Table;
use parking_lot::{Mutex, RwLock};

use super::engine::{Engine, EngineError, EngineWrite};
use super::overlay::Changes;
use super::record::{add_checksum, engine_key, payload};
use cache::Cache;
use files::{Files, Pointer, ValueLogOffset};
use gc::{GcPass, next_generation};
use index::SledIndex;

/// Size in bytes at which a value log file accepts no further batch. Every file is kept open.
/// Garbage collection moves at most a quarter of this size per flush.
const MAX_FILE_BYTES: u32 = 64 << 20;
/// Minimum free disk space for garbage collection to move values. Moving consumes space long before
/// it frees any, and the flushes themselves need that space.
const SPARE_BYTES: u64 = 2 * MAX_FILE_BYTES as u64;
/// The key under which the index stores the end of the value log that it covers. All other keys
/// sort below it.
const END_KEY: Bytes = Bytes::from_static(&[u8::MAX, u8::MAX]);

impl From<io::Error> for EngineError {
    fn from(error: io::Error) -> Self {
        Self(format!("the state store's value log: {error}"))
    }
}

/// The state store's on-disk engine: an append-only value log, with a sled index of the values'
/// locations.
#[derive(Debug)]
pub(super) struct ValueLog {
    index: SledIndex,
    files: Files,
    recent: RwLock<Recent>,
    cache_bytes: usize,
    writer: Mutex<Writer>,
}

/// The values written and read since the last flush. A flush replaces both fields together. A
/// reader that started before the flush therefore puts its possibly stale value into the old cache,
/// which is no longer used.
#[derive(Debug, Default)]
struct Recent {
    /// Writes that are not yet in the index.
    pending: Arc<Changes>,
    cache: Arc<Cache>,
}

impl Recent {
    /// Empties the cache, and removes the writes in `flushed` from the pending writes. Writes that
    /// arrived during the flush are kept; they occur while a snapshot is loaded. Returns the former
    /// contents.
    fn remove_flushed(&mut self, flushed: &Arc<Changes>) -> Self {
        let old = std::mem::take(self);
        if !Arc::ptr_eq(&old.pending, flushed) {
            let newer_writes = old
                .pending
                .iter()
                .filter(|(key, value)| flushed.get(*key) != Some(*value))
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            self.pending = Arc::new(newer_writes);
        }
        old
    }
}

/// The value log's state that only flushes use: the append offset, size limits and garbage
/// collection progress.
#[derive(Debug)]
struct Writer {
    /// The offset at which the next batch is appended.
    end: ValueLogOffset,
    file_bytes: u32,
    spare_bytes: u64,
    /// True if the last flush found less than `spare_bytes` of free disk space.
    is_low_on_space: bool,
    /// Size of the values that the last flush replaced or deleted.
    garbage_bytes: u64,
    gc: GcPass,
}

impl ValueLog {
    /// Opens or creates the value log in `dir`. Half of `cache_bytes` is used for the index, and
    /// half for values.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        let index = SledIndex::open(dir, cache_bytes / 2)?;
        let files = Files::open(dir)?;

        let indexed_end = match index.get(&END_KEY)? {
            Some(stored) => {
                payload(&END_KEY, &stored).and_then(|end| ValueLogOffset::decode(&mut &*end))
            }
            None => Some(ValueLogOffset::default()),
        };
        let indexed_end = indexed_end.ok_or_else(|| io::Error::other("its index is damaged"))?;
        let (writes, end) = files.replay(indexed_end)?;

        let pending = Arc::new(writes.into_iter().collect());
        let recent = RwLock::new(Recent { pending, cache: Arc::default() });
        let cache_bytes = usize::try_from(cache_bytes / 2).unwrap_or(usize::MAX);
        let writer = Mutex::new(Writer {
            end,
            file_bytes: MAX_FILE_BYTES,
            spare_bytes: SPARE_BYTES,
            is_low_on_space: false,
            garbage_bytes: 0,
            gc: GcPass::default(),
        });
        Ok(Self { index, files, recent, cache_bytes, writer })
    }

    /// Reads the value behind a pointer that the index has just returned. The value may have been
    /// moved or deleted since.
    fn read_pointer(&self, key: &[u8], mut stored: Bytes) -> Result<Option<Bytes>, EngineError> {
        loop {
            let pointer = Pointer::decode(&stored)?;
            if let Some(value) = self.files.read(&[pointer])?.pop() {
                return Ok(Some(value));
            }

            // The value's file has been deleted. If garbage collection has moved the value, the
            // index now has a new pointer. An unchanged pointer means that the file was lost.
            match self.index.get(key)? {
                Some(current) if current == stored => {
                    let missing = format!("file {} is missing", pointer.at.file);
                    return Err(io::Error::other(missing).into());
                }
                Some(current) => stored = current,
                None => return Ok(None),
            }
        }
    }

    /// Like [`Self::read_pointer`], for the keys and pointers of a range.
    fn read_pointers(&self, stored: Vec<(Bytes, Bytes)>) -> Result<Vec<EngineWrite>, EngineError> {
        let pointers = stored
            .iter()
            .map(|(_, pointer)| Pointer::decode(pointer))
            .collect::<io::Result<Vec<_>>>()?;
        let adjacent_runs = || pointers.chunk_by(Pointer::is_followed_by);

        // Values of different flushes are far apart on disk. Without prefetching, each read would
        // wait for the disk in turn.
        for run in adjacent_runs().skip(1) {
            self.files.prefetch(run)?;
        }

        let mut pairs = Vec::with_capacity(stored.len());
        let mut stored = stored.into_iter();
        for run in adjacent_runs() {
            let mut values = self.files.read(run)?.into_iter();
            for (key, pointer) in stored.by_ref().take(run.len()) {
                let value = match values.next() {
                    None => self.read_pointer(&key, pointer)?,
                    value => value,
                };
                pairs.push((key, value));
            }
        }
        Ok(pairs)
    }

    /// Writes a batch to the value log and to the index. Returns false, leaving both unchanged, if
    /// the disk has too little space. With `purge`, the next batch begins a new generation of
    /// files.
    fn commit(
        &self,
        writer: &mut Writer,
        writes: &[EngineWrite],
        purge: bool,
    ) -> Result<bool, EngineError> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        let has_space = self.index.reserve_for(writes)?;
        if !has_space {
            return Ok(false);
        }

        let (mut pointers, end) = match self.files.append(writer.end, writes) {
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => return Ok(false),
            result => result?,
        };

        // If the next batch goes into a new file, record that in the index before the file is
        // created. An open then has to replay only the one file that the index names.
        let is_full = end.offset >= writer.file_bytes;
        let next = if purge {
            ValueLogOffset { file: next_generation(end.file), offset: 0 }
        } else if is_full {
            ValueLogOffset { file: end.file.saturating_add(1), offset: 0 }
        } else {
            end
        };
        pointers.push((END_KEY, Some(add_checksum(&END_KEY, &next.encode()))));

        let old_pointers = self.index.write(&pointers)?;
        // The replaced values include the old value of `END_KEY`, which is not a pointer and is
        // skipped.
        writer.garbage_bytes = old_pointers
            .iter()
            .filter_map(|old| Pointer::decode(old).ok())
            .map(|old| u64::from(old.length))
            .sum();
        writer.end = next;
        Ok(true)
    }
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
        let value = self.read_pointer(key, pointer)?;
        if let Some(value) = &value {
            cache.put(key, value, self.cache_bytes);
        }
        Ok(value)
    }

    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let mut pairs = Vec::new();
        let mut from = from.to_vec();
        let highest = END_KEY;
        let end = end.map_or(&highest[..], |end| end.min(&highest));

        while pairs.len() < limit && *from < *end {
            let remaining = limit - pairs.len();

            // Read the pending writes first: any that are flushed in the meantime are then found in
            // the index.
            let pending: Vec<_> = {
                let pending = &self.recent.read().pending;
                pending
                    .range::<[u8], _>((Bound::Included(&*from), Bound::Excluded(end)))
                    .take(remaining)
                    .map(|(key, value)| (key.clone(), value.clone()))
                    .collect()
            };
            let stored = self.read_pointers(self.index.range(&from, end, remaining)?)?;
            let merged: Changes = stored.into_iter().chain(pending).collect();

            // Each source returned at most `remaining` entries, so only the first `remaining`
            // merged entries are certainly complete. Deletions among them yield no pair, so the
            // loop may continue at the smallest key after the last of them.
            from = match merged.keys().nth(remaining - 1) {
                Some(last_key) => [last_key, &[0][..]].concat(),
                None => end.to_vec(),
            };
            pairs.extend(
                merged.into_iter().take(remaining).filter_map(|(key, value)| Some((key, value?))),
            );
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

        // Advance a copy of the garbage collection state. If the disk is full, the copy is dropped
        // and the next flush repeats the step.
        let mut gc = writer.gc.clone();

        // If the free space cannot be queried, the write itself will reveal the problem.
        let is_low_on_space =
            self.files.available_bytes().is_ok_and(|free| free < writer.spare_bytes);
        let was_low_on_space = std::mem::replace(&mut writer.is_low_on_space, is_low_on_space);
        match (was_low_on_space, is_low_on_space) {
            (false, true) => tracing::warn!(
                needed_bytes = writer.spare_bytes,
                event = "state_store.compaction_paused",
                "too little disk space is left to compact the state store; free some space"
            ),
            (true, false) => {
                tracing::info!("there is enough disk space to compact the state store again")
            }
            _ => {}
        }

        let max_move_bytes = if is_low_on_space { 0 } else { writer.file_bytes / 4 };
        let written_bytes = pending.values().flatten().map(|value| value.len() as u64).sum();
        let mut writes = gc.step(
            self,
            writer.end.file,
            writer.garbage_bytes,
            written_bytes,
            max_move_bytes.into(),
        )?;

        // A pending write is newer than a value that garbage collection moves, so it takes
        // precedence.
        writes.retain(|(key, _)| !pending.contains_key(key));
        writes.extend(pending.iter().map(|(key, value)| (key.clone(), value.clone())));

        let (table, marker) = Table::PURGE_MARKER;
        let purge = pending.contains_key(&engine_key(table, marker));
        let is_committed = self.commit(&mut writer, &writes, purge)?;
        if !is_committed {
            return Ok(false);
        }

        let _freed_after_the_lock = self.recent.write().remove_flushed(&pending);
        writer.gc = gc;
        writer.gc.reap(&self.files)?;
        Ok(true)
    }

    fn close(self: Box<Self>) -> Result<(), EngineError> {
        self.index.close()
    }
}
