//! The in-memory index of the WAL: the location of every entry, and a cache of the newest entries.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_state::Position;

use super::segment::{EntryLocation, EntrySource};
use super::types::{LogEntry, Vote, WalError};

/// The in-memory record of one WAL entry: its term, serial number and location on disk.
struct Slot {
    term: u64,
    /// Distinguishes this entry from a later entry with the same log index.
    serial: u64,
    /// The location on disk, or `None` until the entry is written.
    stored: Option<EntryLocation>,
}

/// The vote, committed position and purged position with which a new segment starts.
pub(super) struct Checkpoint {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<Position>,
    pub(super) purged: Option<Position>,
}

/// The in-memory state of the WAL: a slot for each entry, and the payloads of the newest entries.
pub(super) struct WalIndex {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<Position>,
    purged: Option<Position>,
    /// The log index of the first slot.
    first: u64,
    slots: VecDeque<Slot>,
    /// Cache of the newest log entries. The last of them belongs to the last slot.
    cache: VecDeque<LogEntry>,
    cache_bytes: usize,
    cache_limit: usize,
    serial: u64,
    /// All entries before this index are on disk.
    durable_to: u64,
}

impl WalIndex {
    pub(super) fn new(cache_limit: usize) -> Self {
        Self {
            vote: None,
            committed: None,
            purged: None,
            first: 0,
            slots: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_limit,
            serial: 0,
            durable_to: 0,
        }
    }

    pub(super) fn purged(&self) -> Option<Position> {
        self.purged
    }

    /// Returns the index that the next entry must have.
    fn next(&self) -> u64 {
        self.first.saturating_add(self.slots.len() as u64)
    }

    pub(super) fn last(&self) -> Option<Position> {
        match self.slots.back() {
            Some(slot) => Some(Position { term: slot.term, index: self.next().saturating_sub(1) }),
            None => self.purged,
        }
    }

    /// Returns the index of the last durable entry, or of the last purged entry if there is none.
    /// Only the current entries count: the index of a replaced entry is durable again only once its
    /// replacement is.
    pub(super) fn durable(&self) -> Option<u64> {
        self.durable_to.checked_sub(1)
    }

    /// Returns true if the entry with this term and index is in the log, or if the index has been
    /// purged.
    pub(super) fn contains(&self, position: Position) -> bool {
        if self.purged.is_some_and(|purged| position.index <= purged.index) {
            return true;
        }
        let slot = self.slot_of(position.index).and_then(|slot| self.slots.get(slot));
        slot.is_some_and(|slot| slot.term == position.term)
    }

    fn slot_of(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.first)?).ok().filter(|slot| *slot < self.slots.len())
    }

    /// Adds entries to the in-memory WAL index before they are written, and returns the serial
    /// number of the first. Fails unless they follow the last entry without a gap.
    pub(super) fn append(&mut self, entries: &[LogEntry]) -> Result<u64, WalError> {
        // Refuse the maximum index too, because it has no successor. No real log reaches that
        // index, but a damaged log may claim to.
        for (offset, entry) in entries.iter().enumerate() {
            let index = entry.id.index;
            let expected = self.next().saturating_add(offset as u64);
            if index != expected || expected == u64::MAX {
                let problem =
                    format!("entry {index} is appended, but entry {expected} is expected");
                return Err(WalError::Invalid { problem });
            }
        }

        let serial = self.serial;
        for entry in entries {
            self.push(entry.clone(), None);
        }
        Ok(serial)
    }

    /// Adds an entry that was read from disk during recovery.
    pub(super) fn restore(&mut self, entry: LogEntry, stored: EntryLocation) -> Result<(), String> {
        if entry.id.index != self.next() || entry.id.index == u64::MAX {
            return Err(format!("found entry {} instead of entry {}", entry.id.index, self.next()));
        }

        self.push(entry, Some(stored));
        self.durable_to = self.next();
        Ok(())
    }

    fn push(&mut self, entry: LogEntry, stored: Option<EntryLocation>) {
        self.slots.push_back(Slot { term: entry.id.term, serial: self.serial, stored });
        self.serial += 1;
        self.cache_bytes += entry.payload.bytes().len();
        self.cache.push_back(entry);
        self.evict();
    }

    /// Evicts the oldest cached entries while the cache exceeds its limit. Entries that are not yet
    /// on disk are never evicted.
    fn evict(&mut self) {
        while self.cache_bytes > self.cache_limit && self.cache.len() > 1 {
            let oldest = self.slots.len() - self.cache.len();
            if self.slots.get(oldest).is_none_or(|slot| slot.stored.is_none()) {
                return;
            }
            if let Some(entry) = self.cache.pop_front() {
                self.cache_bytes -= entry.payload.bytes().len();
            }
        }
    }

    /// Records where an entry was written, unless it has been removed or replaced in the meantime.
    pub(super) fn mark_written(&mut self, index: u64, serial: u64, stored: EntryLocation) {
        if let Some(slot) = self.slot_of(index).and_then(|slot| self.slots.get_mut(slot))
            && slot.serial == serial
        {
            slot.stored = Some(stored);
            // Entries are written in order, so all before this one are on disk too.
            self.durable_to = self.durable_to.max(index.saturating_add(1));
        }
        self.evict();
    }

    pub(super) fn truncate_after(&mut self, last: Option<Position>) -> Result<(), WalError> {
        let keep_next = last.map_or(0, |last| last.index.saturating_add(1));
        if self.purged.is_some_and(|purged| keep_next <= purged.index) {
            let problem = "entries that were purged can't be truncated".to_owned();
            return Err(WalError::Invalid { problem });
        }

        while self.next() > keep_next && !self.slots.is_empty() {
            self.slots.pop_back();
            if let Some(entry) = self.cache.pop_back() {
                self.cache_bytes -= entry.payload.bytes().len();
            }
        }

        if self.slots.is_empty() {
            // Normally `first` is not after the truncation point, so this changes nothing. During
            // recovery it can be, because `begin_after` has moved it past the entries of deleted
            // segments.
            self.first = self.first.min(keep_next);
        }
        self.durable_to = self.durable_to.min(keep_next);
        Ok(())
    }

    pub(super) fn purge(&mut self, upto: Position) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }

        self.purged = Some(upto);
        while self.first <= upto.index && !self.slots.is_empty() {
            self.slots.pop_front();
            self.first += 1;

            // The cache holds the newest entries. If it now has more entries than there are slots,
            // its oldest entry is the one that was just purged.
            if self.cache.len() > self.slots.len()
                && let Some(entry) = self.cache.pop_front()
            {
                self.cache_bytes -= entry.payload.bytes().len();
            }
        }

        self.first = self.first.max(upto.index.saturating_add(1));
        // Purged entries are in a snapshot, which is durable without the log.
        self.durable_to = self.durable_to.max(upto.index.saturating_add(1));
    }

    /// Makes an empty index start after `last`, because the earlier entries were in segments that
    /// have been deleted.
    pub(super) fn begin_after(&mut self, last: Position) {
        self.first = last.index.saturating_add(1);
    }

    /// Returns the entries in `from..to`, each either from the cache or as a location on disk, up
    /// to `max_bytes` of payload but at least one.
    pub(super) fn find(&self, from: u64, to: u64, max_bytes: usize) -> Vec<EntrySource> {
        let mut sources = Vec::new();
        let mut bytes = 0usize;
        let from = from.max(self.first);
        let cached_from = self.slots.len() - self.cache.len();

        for index in from..to.min(self.next()) {
            let Some(slot) = self.slot_of(index) else { break };
            let source = match slot.checked_sub(cached_from).and_then(|slot| self.cache.get(slot)) {
                Some(entry) => EntrySource::Memory(entry.clone()),
                None => match self.slots.get(slot) {
                    Some(Slot { term, stored: Some(stored), .. }) => {
                        EntrySource::Disk(stored.clone(), Position { term: *term, index })
                    }
                    _ => break,
                },
            };

            bytes = bytes.saturating_add(source.bytes());
            if !sources.is_empty() && bytes > max_bytes {
                break;
            }
            sources.push(source);
        }
        sources
    }

    /// Returns the size in bytes of the payloads on disk from index `from` on.
    pub(super) fn payload_bytes(&self, from: u64) -> u64 {
        let first_slot = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.slots
            .iter()
            .skip(first_slot)
            .filter_map(|slot| slot.stored.as_ref())
            .map(|location| u64::from(location.length))
            .sum()
    }

    /// Returns the checkpoint for a segment that starts now.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint { vote: self.vote, committed: self.committed, purged: self.purged }
    }
}

/// The index as shared by the appender, the readers and the writer. The lock is held only briefly,
/// and never across I/O.
pub(super) type SharedIndex = Arc<parking_lot::Mutex<WalIndex>>;
