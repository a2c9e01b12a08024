//! What apply would say to entries, found out without keeping what they change.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_state::{
    Applied, Entry, Machine, Position, Record, Store, StoreError, Table, WriteSet,
};

use crate::storage::view::View;

/// The state, to try something on.
struct Scratch(Arc<View>);

impl Store for Scratch {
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

/// The answer to the last of the entries that follow the state.
pub(super) fn foretell(
    view: &Arc<View>,
    entries: impl IntoIterator<Item = (Position, Entry)>,
) -> Option<Applied> {
    let mut machine = Machine::open(Arc::new(Scratch(Arc::clone(view)))).ok()?;
    machine.apply(entries).ok()?.pop()
}
