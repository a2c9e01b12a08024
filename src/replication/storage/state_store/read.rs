//! The read path: the active overlay, then the frozen overlays, then the engine.
//!
//! The engine is read without holding the lock on the overlays. A scan is still correct as long as
//! no overlay is frozen during it, because the writer then changes only records that the captured
//! overlays shadow. If an overlay is frozen, the scan restarts. Restarts are rare, because each one
//! needs a whole overlay's worth of commits.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_state::{Record, StoreError, Table};

use super::engine::{Engine, successor};
use super::frozen::unpack;
use super::inner::{Inner, stored_block};
use super::overlay::{Changes, Lookup};
use super::record::{engine_key, verify_checksum};
use super::resident::RESIDENT_TABLES;
use super::{TableRecord, pack};

/// Maximum number of key-value pairs that a scan reads from the engine at a time.
const MAX_PAGE_PAIRS: usize = 256;

impl Inner {
    /// Loads the small tables into memory if they are not loaded yet. Only the committing thread
    /// may call this.
    pub(super) fn load_resident(&self) -> Result<(), StoreError> {
        if self.overlays.read().resident.0.len() == RESIDENT_TABLES.len() {
            return Ok(());
        }

        for table in RESIDENT_TABLES {
            let records = self.scan(table, &[], &[], usize::MAX)?.into_iter().collect();
            self.overlays.write().resident.0.insert(table, records);
        }
        Ok(())
    }

    /// Returns a record's value from the overlays or else from the engine; see
    /// [`holdfast_state::Store::get`].
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.control.lock().check()?;
        let lookup = self.overlays.read().get(table, key);
        match lookup {
            Lookup::Found(value) => return Ok(Some(value)),
            Lookup::Absent => return Ok(None),
            Lookup::Unknown => {}
        }

        let slot = self.engine.read();
        let engine = Self::opened(slot.as_deref())?;
        if !table.is_sequential() {
            let key = engine_key(table, key);
            let Some(stored) = engine.get(&key)? else { return Ok(None) };
            return verify_checksum(&key, &stored).map(Some);
        }

        match pack::sequence(key) {
            Some(number) => Ok(stored_block(engine, table, number)?.remove(&number)),
            None => Ok(None),
        }
    }

    /// Scans a table by merging the overlays' changes over the engine's records; see
    /// [`holdfast_state::Store::scan`].
    pub(super) fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.control.lock().check()?;
        let start = prefix.max(from);
        if limit == 0 || !start.starts_with(prefix) {
            return Ok(Vec::new());
        }

        // Capture more changes than `limit`, because deletions yield no records.
        let mut max_changes = limit.saturating_add(64);
        loop {
            let overlays = self.overlays.read();
            if let Some(records) = overlays.resident.scan(table, prefix, start, limit) {
                return Ok(records);
            }
            let captured = overlays.capture(table, prefix, start, max_changes);
            let epoch = overlays.epoch;
            drop(overlays);

            let request = ScanRequest { table, prefix, start, limit };
            let merged = {
                let slot = self.engine.read();
                let engine = Self::opened(slot.as_deref())?;
                request.merge(engine, captured.changes, captured.bound.as_ref())?
            };

            // An overlay was frozen during the scan, so the engine may contain changes that were
            // not captured.
            if self.overlays.read().epoch != epoch {
                continue;
            }
            if merged.is_complete {
                return Ok(merged.records);
            }

            // The captured changes ran out before `limit` records were found, because too many were
            // deletions. Scan again with more changes.
            max_changes = max_changes.saturating_mul(4);
        }
    }
}

/// The parameters of a table scan: the table, key prefix, start key and maximum number of records.
struct ScanRequest<'a> {
    table: Table,
    prefix: &'a [u8],
    start: &'a [u8],
    limit: usize,
}

/// The result of [`ScanRequest::merge`].
struct MergedRecords {
    records: Vec<Record>,
    /// False if records may be missing because too few changes were captured.
    is_complete: bool,
}

impl ScanRequest<'_> {
    /// Merges the captured changes, which are known only up to `bound`, over the engine's records.
    fn merge(
        &self,
        engine: &dyn Engine,
        captured: Changes,
        bound: Option<&Bytes>,
    ) -> Result<MergedRecords, StoreError> {
        let mut records = Vec::new();
        let mut cursor = Cursor::new(engine, self);
        let mut next_stored = cursor.next()?;
        let mut captured = captured.into_iter().peekable();

        while records.len() < self.limit {
            let change_first = match (captured.peek(), &next_stored) {
                (None, None) => return Ok(MergedRecords { records, is_complete: bound.is_none() }),
                (Some((change_key, _)), Some((key, _))) => change_key <= key,
                (change_key, _) => change_key.is_some(),
            };

            let key = if change_first {
                captured.peek().map(|(key, _)| key.clone())
            } else {
                next_stored.as_ref().map(|(key, _)| key.clone())
            };
            if bound.zip(key.as_ref()).is_some_and(|(bound, key)| key > bound) {
                return Ok(MergedRecords { records, is_complete: false });
            }

            if !change_first {
                records.extend(next_stored.take());
                next_stored = cursor.next()?;
                continue;
            }

            if let Some((key, value)) = captured.next() {
                if next_stored.as_ref().is_some_and(|(stored_key, _)| *stored_key == key) {
                    next_stored = cursor.next()?;
                }
                if let Some(value) = value {
                    records.push((key, value));
                }
            }
        }
        Ok(MergedRecords { records, is_complete: true })
    }
}

/// A cursor over the engine's records that match a scan, in ascending order.
struct Cursor<'a> {
    engine: &'a dyn Engine,
    request: &'a ScanRequest<'a>,
    /// The engine key at which the next page starts, or `None` at the end of the scan.
    next: Option<Bytes>,
    /// The exclusive upper bound on engine keys, which keeps the engine from copying records
    /// outside the scan. `None` means unbounded.
    end: Option<Bytes>,
    page: usize,
    ready: VecDeque<Record>,
}

impl<'a> Cursor<'a> {
    fn new(engine: &'a dyn Engine, request: &'a ScanRequest<'a>) -> Self {
        let table = request.table;
        let start = request.start;
        let next = if table.is_sequential() {
            pack::sequence_at_or_after(start).map(|number| pack::block_key(table, number))
        } else {
            Some(engine_key(table, start))
        };

        // Size the first page so that it usually suffices. A scan of a sequential table can start
        // and end within a block, which needs up to two more blocks. In other tables, a few stored
        // records may have been deleted in the overlays.
        let first_page = if table.is_sequential() {
            usize::try_from(request.limit as u64 / pack::BLOCK_RECORDS + 2)
                .unwrap_or(MAX_PAGE_PAIRS)
        } else {
            request.limit.saturating_add(8)
        };

        // In a sequential table, scan to the end of the table instead of the end of the prefix. A
        // block is stored under its first record's key, which need not match the prefix even if
        // later records of the block do.
        let prefix = if table.is_sequential() { &[] } else { request.prefix };
        let end = successor(&engine_key(table, prefix));

        Self {
            engine,
            request,
            next,
            end,
            page: first_page.clamp(1, MAX_PAGE_PAIRS),
            ready: VecDeque::new(),
        }
    }

    fn next(&mut self) -> Result<Option<Record>, StoreError> {
        while self.ready.is_empty() {
            let Some(from) = self.next.take() else { return Ok(None) };
            let pairs = self.engine.range(&from, self.end.as_deref(), self.page)?;
            if pairs.len() == self.page {
                self.next = pairs.last().map(|(key, _)| [key, &[0][..]].concat().into());
            }
            self.page = MAX_PAGE_PAIRS;

            for (key, stored) in pairs {
                if key.first() != Some(&self.request.table.tag()) {
                    self.next = None;
                    break;
                }
                let records = unpack(key, &stored)?;
                self.enqueue(records);
            }
        }
        Ok(self.ready.pop_front())
    }

    fn enqueue(&mut self, records: impl Iterator<Item = TableRecord>) {
        for (_, (key, value)) in records {
            if *key < *self.request.start {
                continue;
            }
            if key.starts_with(self.request.prefix) {
                self.ready.push_back((key, value));
            } else {
                self.next = None;
                return;
            }
        }
    }
}
