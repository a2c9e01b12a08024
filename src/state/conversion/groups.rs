//! Creates the groups that the state uses. In 0.1.0, a group needed no record.

use super::for_each_record;
use crate::query::{corruption_error, groups_of_rules};
use crate::records::{DeviceGroups, keys};
use crate::txn::Txn;
use crate::{StateMeta, Store, StoreError, Table, codec};

/// Creates the groups, including names that differ only in case: merging those would give access.
/// The other records must have been converted already.
pub(super) fn convert(store: &impl Store) -> Result<(), StoreError> {
    let mut used = groups_of_rules(store)?;
    for_each_record(store, Table::DeviceGroups, |_, _, (key, value)| {
        let own: DeviceGroups =
            codec::decode(key, value).map_err(corruption_error(Table::DeviceGroups))?;
        used.extend(own.groups.into_iter().chain(own.restricting));
        Ok(())
    })?;
    let mut txn = Txn::new(store);
    for group in &used {
        txn.put(Table::Controls, &keys::group(group), Default::default())?;
    }
    txn.commit(&mut StateMeta::load(store)?)
}
