//! Converts the records in a backup of 0.1.0 while it is restored, verified or rehearsed.
//!
//! This is the only way in which state of 0.1.0 reaches a server, so no rule needs to know its
//! format. The conversion changes no ciphertext and no audit record. `tests/formats/upgrade.py`
//! restores backups that 0.1.0 has written.

mod devices;
mod groups;
mod modes;

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, GroupName, Text};

pub use modes::UnconfirmedGrant;

use crate::query::{SCAN_RECORDS, key_successor};
use crate::txn::Txn;
use crate::{Record, StateMeta, Store, StoreError, Table};

/// The results of a conversion that an administrator has to act on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conversion {
    /// The records that had several installations. Their machines have to enrol again.
    pub shared_devices: Vec<SharedDevice>,
    /// The grants that were dropped, narrowed or made fully effective.
    pub unconfirmed_grants: Vec<UnconfirmedGrant>,
}

/// A record that had several installations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedDevice {
    pub id: DeviceId,
    /// The host names that the installations last reported.
    pub host_names: Vec<Text>,
    /// The groups of their tokens, which no longer give access to the record's keys.
    pub lost_groups: BTreeSet<GroupName>,
}

/// Converts a store that holds the state of 0.1.0. No state machine may be open on it.
///
/// # Errors
/// Fails if the store fails or a record is corrupt. The store is then unusable.
pub fn convert(store: &impl Store) -> Result<Conversion, StoreError> {
    let shared_devices = devices::convert(store)?;
    groups::convert(store)?;
    Ok(Conversion { shared_devices, unconfirmed_grants: modes::convert(store)? })
}

/// Calls `change` for each record of a table. The changes are committed page by page, so that the
/// memory does not grow with the table.
fn for_each_record<S: Store>(
    store: &S,
    table: Table,
    mut change: impl FnMut(&mut Txn<'_>, &mut StateMeta, &Record) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (mut meta, mut from) = (StateMeta::load(store)?, Vec::new());
    loop {
        let records = store.scan(table, &[], &from, SCAN_RECORDS)?;
        let Some((last, _)) = records.last() else { return Ok(()) };
        from = key_successor(last);
        let mut txn = Txn::new(store);
        records.iter().try_for_each(|record| change(&mut txn, &mut meta, record))?;
        txn.commit(&mut meta)?;
    }
}
