//! Queries of the former servers of a restored cluster, and of the keys that only they may have.

use holdfast_core::crypto::FenceFields;
use holdfast_core::domain::{DeviceId, Text, Timestamp};

use crate::query::{SCAN_RECORDS, Source, decode_records, key_successor, keys, read_record};
use crate::records::{KeyRecord, KeyRef};
use crate::{FormerServers, Store, StoreError, Table};

/// A key that was stored after a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewerKey {
    pub at: KeyRef,
    pub device: DeviceId,
    /// The device's host name at the time when the key was stored.
    pub host_name: Text,
    pub escrowed_at: Timestamp,
}

/// Returns the cluster's generation, and the servers of earlier generations.
pub fn former_servers(store: &impl Store) -> Result<FormerServers, StoreError> {
    former_servers_from(store)
}

pub(crate) fn former_servers_from(source: &impl Source) -> Result<FormerServers, StoreError> {
    Ok(read_record(source, Table::Controls, keys::FORMER_SERVERS)?.unwrap_or_default())
}

/// Returns the keys that are newer than the backup which a fence order names, oldest first.
pub fn keys_after_backup(
    store: &impl Store,
    order: &FenceFields,
) -> Result<Vec<NewerKey>, StoreError> {
    let mut newer_keys = Vec::new();
    let mut from = Vec::new();
    loop {
        let records = store.scan(Table::Keys, &[], &from, SCAN_RECORDS)?;
        let Some((last, _)) = records.last() else { break };
        from = key_successor(last);

        for key in decode_records::<KeyRecord>(Table::Keys, &records)? {
            if is_after_backup(&key, order) {
                let KeyRecord { at, device, host_name, escrowed_at, .. } = key;
                newer_keys.push(NewerKey { at, device, host_name, escrowed_at });
            }
        }
    }

    newer_keys.sort_by_key(|key| key.escrowed_at);
    Ok(newer_keys)
}

/// Returns true if the key is newer than the backup which a fence order names.
fn is_after_backup(key: &KeyRecord, order: &FenceFields) -> bool {
    // A key can be newer than the backup without having a higher log index. The backup of one disk
    // may end with entries that a later term has replaced, so the term is compared too. Another
    // restore or a rollback reuses the same positions, so the time is compared as well.
    key.position.index > order.backup_index
        || key.position.term > order.backup_term
        || key.escrowed_at > order.backup_time
}
