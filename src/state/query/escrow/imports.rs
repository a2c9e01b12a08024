//! Queries of keys imported from other systems.

use holdfast_core::domain::{DeviceId, DeviceScope, KeyVersion, ProtectorId, VolumeId};

use crate::query::{
    SCAN_RECORDS, Source, deleted_key_from, device_from, is_in_scope, key_record, key_successor,
    newest_key_record, read_record, referenced_key, summary_of,
};
use crate::records::{Device, KeyRef, Syncs, keys, moves_imports};
use crate::{KeySummary, Store, StoreError, SyncStatus, Table};

/// Returns at most `limit` ids of a device's imported keys in id order, starting after `after_key`
/// if given.
pub(crate) fn imports_from(
    source: &impl Source,
    device: DeviceId,
    after_key: Option<ProtectorId>,
    limit: usize,
) -> Result<Vec<ProtectorId>, StoreError> {
    let start = after_key.map(|key| key_successor(&keys::import(device, key))).unwrap_or_default();
    let records = source.range(Table::Imports, device.as_bytes(), &start, limit)?;
    records.iter().map(|(key, _)| imported_key_id(key)).collect()
}

/// Returns the key id in a record key of [`Table::Imports`].
pub(crate) fn imported_key_id(record_key: &[u8]) -> Result<ProtectorId, StoreError> {
    // A key that is too short yields an empty slice, which `from_slice` rejects.
    ProtectorId::from_slice(record_key.get(16..).unwrap_or_default()).map_err(|_| {
        StoreError::Corrupt { table: Table::Imports, problem: "a key is not two ids".to_owned() }
    })
}

/// Returns at most `limit` imported keys of the selected volumes of a device in id order, starting
/// after `after_key` if given.
pub(crate) fn summaries_of_imports(
    source: &impl Source,
    device: &Device,
    matches_volume: impl Fn(VolumeId) -> bool,
    mut after_key: Option<ProtectorId>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<KeySummary>, StoreError> {
    let mut summaries = Vec::new();
    while summaries.len() < limit {
        let page = imports_from(source, device.id, after_key, SCAN_RECORDS.min(limit))?;
        let Some(last) = page.last() else { break };
        after_key = Some(*last);

        for protector in page {
            let key = referenced_key(source, KeyRef { protector, version: KeyVersion::IMPORTED })?;
            if matches_volume(key.volume)
                && summaries.len() < limit
                && is_in_scope(source, &key, scope)?
            {
                summaries.push(summary_of(source, &key, device)?);
            }
        }
    }
    Ok(summaries)
}

/// Returns true if `device` reports a recovery password that was imported for the device
/// `imported`.
pub fn reports_import(
    store: &impl Store,
    device: DeviceId,
    imported: DeviceId,
) -> Result<bool, StoreError> {
    let Some(device) = device_from(store, device)? else { return Ok(false) };
    let keys = imports_from(store, imported, None, SCAN_RECORDS)?;
    Ok(keys.into_iter().any(|key| device.volume_with(key).is_some()))
}

/// Returns the known keys of a device, or of the device into which it was merged: the newest key of
/// each volume, and at most `limit` imported keys.
pub fn keys_of_device(
    store: &impl Store,
    device: DeviceId,
    limit: usize,
) -> Result<Vec<KeyRef>, StoreError> {
    let device = match device_from(store, device)? {
        Some(Device { id, merged_into: Some(new), .. }) if moves_imports(id, new) => {
            device_from(store, new)?
        }
        device => device,
    };
    let Some(device) = device else { return Ok(Vec::new()) };

    let mut key_refs: Vec<_> = device.volumes.iter().filter_map(|volume| volume.key).collect();
    for protector in imports_from(store, device.id, None, limit)? {
        key_refs.push(KeyRef { protector, version: KeyVersion::IMPORTED });
    }
    Ok(key_refs)
}

/// The ids under which no imported key is stored.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MissingImports {
    /// The ids under which no key is stored, and none was deleted.
    pub unknown: Vec<ProtectorId>,
    /// The ids under which a device has escrowed a key, which may differ from the source's.
    pub escrowed: Vec<ProtectorId>,
    /// The ids of keys that were deleted deliberately. A continuous import must not read them,
    /// because every full comparison would otherwise undo their deletion.
    pub deleted: Vec<ProtectorId>,
}

/// Returns those of `ids` under which no imported key is stored.
pub fn missing_imports(
    store: &impl Store,
    ids: &[ProtectorId],
) -> Result<MissingImports, StoreError> {
    let mut missing = MissingImports::default();
    for &id in ids {
        if key_record(store, id, KeyVersion::IMPORTED)?.is_some() {
            continue;
        }

        if deleted_key_from(store, id)?.is_some() {
            missing.deleted.push(id);
            continue;
        }

        if newest_key_record(store, id)?.is_some() {
            missing.escrowed.push(id);
        } else {
            missing.unknown.push(id);
        }
    }

    Ok(missing)
}

/// Returns the statuses of the sync services, ordered by source and service.
pub fn syncs(store: &impl Store) -> Result<Vec<SyncStatus>, StoreError> {
    syncs_from(store)
}

pub(crate) fn syncs_from(source: &impl Source) -> Result<Vec<SyncStatus>, StoreError> {
    let syncs: Option<Syncs> = read_record(source, Table::Controls, keys::SYNCS)?;
    Ok(syncs.unwrap_or_default().statuses)
}
