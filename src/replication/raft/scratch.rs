//! Dry run of the state machine: computes the result of applying entries without storing their
//! changes.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_state::{
    Applied, Entry, Machine, Position, Record, Store, StoreError, Table, WriteSet,
};

use crate::storage::state_store::StateStore;

/// A wrapper around the state store that discards all writes.
struct DryRunStore(Arc<StateStore>);

impl Store for DryRunStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.0.scan(table, prefix, from, limit)
    }

    fn commit(&self, _changes: WriteSet) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Applies `entries` on top of the current state without storing the changes, and returns the
/// result of the last entry.
pub(super) fn dry_run(
    view: &Arc<StateStore>,
    entries: impl IntoIterator<Item = (Position, Entry)>,
) -> Option<Applied> {
    let mut machine = Machine::open(Arc::new(DryRunStore(Arc::clone(view)))).ok()?;
    machine.apply(entries).ok()?.pop()
}
