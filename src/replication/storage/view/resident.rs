//! Small tables that nearly every call reads are in memory as a whole. A look at the engine would cost as much as the rest of a rule.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_state::{Record, Table, WriteSet};

/// They grow with administrators' acts only.
pub(super) const RESIDENT: [Table; 3] = [Table::Grants, Table::Keyring, Table::Controls];

/// Their records as of the last commit. Empty before the first one: only who commits can read them while nothing changes.
#[derive(Debug, Default)]
pub(super) struct Resident(pub(super) BTreeMap<Table, BTreeMap<Bytes, Bytes>>);

impl Resident {
    /// Takes up a commit.
    pub(super) fn note(&mut self, changes: &WriteSet) {
        for ((table, key), value) in &changes.0 {
            match (self.0.get_mut(table), value) {
                (Some(records), Some(value)) => records.insert(key.clone(), value.clone()),
                (Some(records), None) => records.remove(key),
                (None, _) => None,
            };
        }
    }

    /// As [`holdfast_state::Store::get`]; `None` if the table is not here.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<Option<Bytes>> {
        self.0.get(&table).map(|records| records.get(key).cloned())
    }

    /// The first `limit` records that begin with `prefix`, from `start` on; `None` if the table is not here.
    pub(super) fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        start: &[u8],
        limit: usize,
    ) -> Option<Vec<Record>> {
        let records =
            self.0.get(&table)?.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let records = records.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        Some(records.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}
