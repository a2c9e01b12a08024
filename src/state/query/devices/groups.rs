//! Queries of device groups.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, GroupName, SearchTerm};

use super::links::malformed_key;
use crate::query::recovery::search::Candidates;
use crate::query::{
    SCAN_RECORDS, Source, decode_records, is_unplaced, key_successor, keys, read_record,
};
use crate::records::{Device, DeviceGroups, DeviceState};
use crate::{Store, StoreError, Table};

/// Returns a device's groups: those from its enrolment and those that administrators assigned. An
/// unknown device has no groups.
pub fn groups_of(store: &impl Store, device: DeviceId) -> Result<BTreeSet<GroupName>, StoreError> {
    groups_from(store, device)
}

/// Like [`groups_of`], but reads from any source, for use by the rules.
pub(crate) fn groups_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<BTreeSet<GroupName>, StoreError> {
    Ok(device_groups_from(source, device)?.groups)
}

/// Returns the record of a device's groups.
pub(crate) fn device_groups_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<DeviceGroups, StoreError> {
    read_record(source, Table::DeviceGroups, &keys::device(device)).map(Option::unwrap_or_default)
}

/// Returns all groups.
pub fn created_groups(store: &impl Store) -> Result<BTreeSet<GroupName>, StoreError> {
    created_groups_from(store)
}

/// Like [`created_groups`], but reads from any source, for use by the rules.
pub(crate) fn created_groups_from(source: &impl Source) -> Result<BTreeSet<GroupName>, StoreError> {
    source
        .range(Table::Controls, keys::GROUP_PREFIX, &[], usize::MAX)?
        .iter()
        .filter_map(|(key, _)| key.strip_prefix(keys::GROUP_PREFIX))
        .map(|name| String::from_utf8_lossy(name).parse().map_err(malformed_key(Table::Controls)))
        .collect()
}

/// A device and its groups.
type DeviceWithGroups = (Device, BTreeSet<GroupName>);

/// The result of [`devices_in`].
#[derive(Debug)]
pub struct ScannedDevices {
    pub devices: Vec<DeviceWithGroups>,
    /// The last scanned device, if the scan limit was reached first and more devices may exist.
    pub last_scanned: Option<DeviceId>,
}

/// Returns devices with their groups in id order, starting after `after_device` if given. A device
/// is included if it matches `search` and `state`, and its groups pass the filter.
///
/// Returns at most `limit` devices and scans at most `max_scanned`.
pub fn devices_in(
    store: &impl Store,
    after_device: Option<DeviceId>,
    limit: usize,
    max_scanned: usize,
    search: Option<&SearchTerm>,
    state: Option<DeviceState>,
    matches_groups: impl Fn(&BTreeSet<GroupName>) -> bool,
) -> Result<ScannedDevices, StoreError> {
    // Read all index entries without a limit. Otherwise a large number of matching devices could
    // hide another device from the search.
    let search = search.map(|term| Candidates::read(store, term, usize::MAX)).transpose()?;

    let mut devices = Vec::new();
    let mut scanned_count = 0_usize;
    let mut last_scanned_id = after_device;
    loop {
        let page_size = max_scanned.saturating_sub(scanned_count).min(SCAN_RECORDS);
        let candidates = match &search {
            Some(search) => search.records(store, last_scanned_id, page_size)?,
            None => {
                let start =
                    last_scanned_id.map(|id| key_successor(id.as_bytes())).unwrap_or_default();
                decode_records(
                    Table::Devices,
                    &store.scan(Table::Devices, &[], &start, page_size)?,
                )?
            }
        };
        let is_last_page = candidates.is_empty() || candidates.len() < page_size;
        scanned_count = scanned_count.saturating_add(candidates.len());

        for device in candidates {
            last_scanned_id = Some(device.id);
            let is_listed = match &search {
                // A merged device keeps its keys, so its name and serial number still find it.
                Some(search) => search.is_listed(store, &device, &matches_groups)?,
                // A merged device is listed as the device into which it was merged.
                None => state.is_some() || !device.is_replaced_by_merge(),
            };
            let is_in_state = if state == Some(DeviceState::Unplaced) {
                is_unplaced(store, device.id)?
            } else {
                state.is_none_or(|state| device.is_in(state))
            };
            if !is_listed || !is_in_state || device.id == DeviceId::SETUP_CHECK {
                continue;
            }

            let groups = groups_of(store, device.id)?;
            if matches_groups(&groups) {
                devices.push((device, groups));
            }
            if devices.len() >= limit {
                return Ok(ScannedDevices { devices, last_scanned: None });
            }
        }

        if is_last_page {
            return Ok(ScannedDevices { devices, last_scanned: None });
        }
        if scanned_count >= max_scanned {
            return Ok(ScannedDevices { devices, last_scanned: last_scanned_id });
        }
    }
}
