//! Keys from other systems.

use holdfast_core::domain::{DeviceId, KeyVersion, ProtectorId, Reach, VolumeId};

use super::{SCAN_RECORDS, Source, after, device_from, is_in_scope, linked, summary_of};
use crate::records::{Device, KeyRef, keys};
use crate::{KeySummary, Store, StoreError, Table};

/// At most `limit` ids of keys from other systems that a device has, in their order; the first, or those after one.
pub(crate) fn imports_from(
    source: &impl Source,
    device: DeviceId,
    after_key: Option<ProtectorId>,
    limit: usize,
) -> Result<Vec<ProtectorId>, StoreError> {
    let start = after_key.map(|key| after(&keys::import(device, key))).unwrap_or_default();
    let records = source.range(Table::Imports, device.as_bytes(), &start, limit)?;
    let damaged =
        |_| StoreError::Corrupt { table: Table::Imports, what: "a key is not two ids".to_owned() };
    let id = |key: &[u8]| ProtectorId::from_slice(key.get(16..).unwrap_or_default());
    records.iter().map(|(key, _)| id(key).map_err(damaged)).collect()
}

/// At most `limit` keys from other systems that a device has of some volumes, in the order of their ids; the first, or those after one.
pub(crate) fn summaries_of_imports(
    source: &impl Source,
    device: &Device,
    wanted: impl Fn(VolumeId) -> bool,
    mut after_key: Option<ProtectorId>,
    limit: usize,
    scope: &Reach,
) -> Result<Vec<KeySummary>, StoreError> {
    let mut found = Vec::new();
    while found.len() < limit {
        let page = imports_from(source, device.id, after_key, SCAN_RECORDS.min(limit))?;
        let Some(last) = page.last() else { break };
        after_key = Some(*last);
        for protector in page {
            let key = linked(source, KeyRef { protector, version: KeyVersion::IMPORTED })?;
            if wanted(key.volume) && found.len() < limit && is_in_scope(source, &key, scope)? {
                found.push(summary_of(source, &key, device)?);
            }
        }
    }
    Ok(found)
}

/// Whether a device reports a recovery password that was imported for another one.
///
/// # Errors
/// A local fault of the store.
pub fn reports_import(
    store: &impl Store,
    device: DeviceId,
    imported: DeviceId,
) -> Result<bool, StoreError> {
    let Some(device) = device_from(store, device)? else { return Ok(false) };
    let keys = imports_from(store, imported, None, SCAN_RECORDS)?;
    Ok(keys.into_iter().any(|key| device.volume_with(key).is_some()))
}

/// The keys that a device is known to have, or the one that it was joined to: the newest of each volume, and at most `limit` from other systems.
///
/// # Errors
/// A local fault of the store.
pub fn keys_at(
    store: &impl Store,
    device: DeviceId,
    limit: usize,
) -> Result<Vec<KeyRef>, StoreError> {
    let device = match device_from(store, device)? {
        Some(Device { joined: Some(joined), .. }) => device_from(store, joined)?,
        device => device,
    };
    let Some(device) = device else { return Ok(Vec::new()) };
    let imported = imports_from(store, device.id, None, limit)?.into_iter();
    let imported = imported.map(|protector| KeyRef { protector, version: KeyVersion::IMPORTED });
    Ok(device.volumes.iter().filter_map(|volume| volume.key).chain(imported).collect())
}
