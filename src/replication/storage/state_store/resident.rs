//! Small tables that almost every request reads are kept entirely in memory. An engine lookup would
//! cost as much as the rest of a state machine rule.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_state::{Record, Table, WriteSet};

use super::overlay::Lookup;

/// The memory-resident tables. They grow only through administrators' actions.
pub(super) const RESIDENT_TABLES: [Table; 3] = [Table::Grants, Table::Keyring, Table::Controls];

/// The records of the resident tables as of the last commit. Empty before the first commit, because
/// only the committing thread can load them without concurrent changes.
#[derive(Debug, Default)]
pub(super) struct ResidentTables(pub(super) BTreeMap<Table, BTreeMap<Bytes, Bytes>>);

impl ResidentTables {
    /// Applies a commit's changes to the memory-resident tables, ignoring changes to other tables.
    pub(super) fn apply(&mut self, changes: &WriteSet) {
        for ((table, key), value) in &changes.0 {
            match (self.0.get_mut(table), value) {
                (Some(records), Some(value)) => records.insert(key.clone(), value.clone()),
                (Some(records), None) => records.remove(key),
                (None, _) => None,
            };
        }
    }

    /// Looks up a record. Returns [`Lookup::Unknown`] if the table is not resident.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Lookup {
        let Some(records) = self.0.get(&table) else { return Lookup::Unknown };
        match records.get(key) {
            Some(value) => Lookup::Found(value.clone()),
            None => Lookup::Absent,
        }
    }

    /// Returns the first `limit` records whose keys start with `prefix`, beginning at `start`, or
    /// `None` if the table is not resident.
    pub(super) fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        start: &[u8],
        limit: usize,
    ) -> Option<Vec<Record>> {
        let records = self
            .0
            .get(&table)?
            .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        Some(records)
    }
}
