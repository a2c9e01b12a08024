//! Queries for the keys of a device together with those of the records that were merged into it.
//! Each key is still subject to its own scope.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, DeviceScope, KeyVersion, SearchTerm, VolumeId};

use super::links::with_merged;
use crate::query::recovery::search::Candidates;
use crate::query::{
    SCAN_RECORDS, SearchResults, Source, claims_from, device_from, has_claim, is_in_scope,
    key_record, keys_of_volumes, own_key_history,
};
use crate::records::{Claim, Device, KeyRecord, KeyRef};
use crate::{KeySummary, Store, StoreError};

/// Returns at most `limit` key versions of a device, followed by those of the records that were
/// merged into it, for one volume or for all. Within a record, escrowed keys come first, volume by
/// volume and newest first, followed by imported keys in id order. The list starts after
/// `after_key`, if given. Keys outside `scope` are omitted. The result is empty if the device or
/// volume does not exist.
pub fn key_history(
    store: &impl Store,
    device: DeviceId,
    volume: Option<VolumeId>,
    mut after_key: Option<KeyRef>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<KeySummary>, StoreError> {
    let Some(device) = device_from(store, device)? else { return Ok(Vec::new()) };
    let first_device = match after_key {
        Some(key_ref) => {
            key_record(store, key_ref.protector, key_ref.version)?.map(|key| key.device)
        }
        None => Some(device.id),
    };

    let mut history = Vec::new();
    for record in
        with_merged(store, device)?.iter().skip_while(|record| Some(record.id) != first_device)
    {
        let remaining = limit.saturating_sub(history.len());

        // Only the first record resumes after `after_key`. All later records are listed from their
        // start.
        let start = after_key.take();
        history.extend(own_key_history(store, record.id, volume, start, remaining, scope)?);
    }

    Ok(history)
}

/// Returns at most `limit` key versions of the selected volumes of merged records, and whether
/// there are more. The keys of the first record come first. Last come the imported keys of other
/// records that a source lists under these too.
pub(crate) fn keys_of_records(
    source: &impl Source,
    records: &[Device],
    volume: Option<VolumeId>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<SearchResults<KeyRecord>, StoreError> {
    let mut keys = Vec::new();
    let mut truncated = false;
    for record in records {
        let remaining = limit.saturating_sub(keys.len());
        let found = keys_of_volumes(source, record, volume, remaining, scope)?;
        keys.extend(found.items);
        truncated |= found.truncated;
    }

    for record in records {
        let listed = claims_from(source, record.id)?.listed_keys;
        truncated |= listed.len() > limit;
        for id in listed.into_iter().take(limit) {
            if let Some(key) = key_record(source, id, KeyVersion::IMPORTED)?
                && volume.is_none_or(|volume| volume == key.volume)
                && !key.is_among(&keys)
                && !has_claim(source, record.id, Claim::ended(key.at))?
                && is_in_scope(source, &key, scope)?
            {
                if keys.len() == limit {
                    return Ok(SearchResults { items: keys, truncated: true });
                }
                keys.push(key);
            }
        }
    }

    Ok(SearchResults { items: keys, truncated })
}

/// The result of [`devices_named`].
#[derive(Debug, Default)]
pub struct NamedDevices {
    /// The devices that have or had the name.
    pub named: BTreeSet<DeviceId>,
    /// The records that were merged into them.
    pub merged: BTreeSet<DeviceId>,
}

/// Returns the devices that have or had the host name `name` or whose id it is, and the records
/// that were merged into them.
pub fn devices_named(store: &impl Store, name: &SearchTerm) -> Result<NamedDevices, StoreError> {
    let candidates = Candidates::read(store, name, SCAN_RECORDS)?;
    let mut devices = candidates.records(store, None, SCAN_RECORDS)?;
    devices.retain(|device| {
        let mut names = std::iter::once(&device.host_name).chain(&device.former_host_names);
        names.any(|host_name| name.matches_host_name(host_name))
    });
    if let Ok(id) = name.as_str().parse::<DeviceId>() {
        devices.extend(device_from(store, id)?);
    }

    let mut named = BTreeSet::new();
    let mut merged = BTreeSet::new();
    for device in devices {
        named.insert(device.id);
        merged.extend(with_merged(store, device)?.iter().skip(1).map(|record| record.id));
    }

    Ok(NamedDevices { named, merged })
}
