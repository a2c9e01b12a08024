//! Queries of device groups.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, GroupName, host_name_matches};

use super::{
    SCAN_RECORDS, Source, codec, corruption_error, enrolment_from, key_successor, keys, read_record,
};
use crate::records::{Device, Enrolment};
use crate::{Store, StoreError, Table};

/// Returns a device's groups: those from its enrolments and those that administrators assigned. An
/// unknown device has no groups.
///
/// # Errors
/// Returns an error if the store cannot be read.
pub fn groups_of(store: &impl Store, device: DeviceId) -> Result<BTreeSet<GroupName>, StoreError> {
    groups_from(store, device)
}

/// Like [`groups_of`], but reads from any source, for use by the rules.
pub(crate) fn groups_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<BTreeSet<GroupName>, StoreError> {
    let mut groups = assigned_groups_from(source, device)?;
    groups.extend(enrolment_from(source, device)?.iter().flat_map(Enrolment::groups));
    Ok(groups)
}

/// Returns the groups that administrators assigned to a device, which are stored separately from
/// the groups of its enrolment tokens.
pub(crate) fn assigned_groups_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<BTreeSet<GroupName>, StoreError> {
    read_record(source, Table::DeviceGroups, &keys::device(device)).map(Option::unwrap_or_default)
}

/// A device and its groups.
type DeviceWithGroups = (Device, BTreeSet<GroupName>);

/// Returns devices with their groups in id order, starting after `after_device` if given. A device
/// is included if it matches `host_name` and its groups pass the filter.
///
/// Returns at most `limit` devices and scans at most `max_scanned`. If the scan limit is reached
/// first and more devices may exist, the id of the last scanned device is also returned.
///
/// # Errors
/// Returns an error if the store cannot be read.
pub fn devices_in(
    store: &impl Store,
    after_device: Option<DeviceId>,
    (limit, max_scanned): (usize, usize),
    host_name: Option<&str>,
    matches_groups: impl Fn(&BTreeSet<GroupName>) -> bool,
) -> Result<(Vec<DeviceWithGroups>, Option<DeviceId>), StoreError> {
    let mut start = after_device.map(|id| key_successor(id.as_bytes())).unwrap_or_default();
    let (mut found, mut scanned, mut last) = (Vec::new(), 0_usize, None);
    loop {
        let more = max_scanned.saturating_sub(scanned).min(SCAN_RECORDS);
        let records = store.scan(Table::Devices, &[], &start, more)?;
        for (key, value) in &records {
            let device: Device =
                codec::decode(key, value).map_err(corruption_error(Table::Devices))?;
            last = Some(device.id);
            // A merged device is listed as the device into which it was merged.
            if device.joined.is_some()
                || host_name.is_some_and(|name| !host_name_matches(device.host_name.as_str(), name))
            {
                continue;
            }
            let groups = groups_of(store, device.id)?;
            if matches_groups(&groups) {
                found.push((device, groups));
            }
            if found.len() >= limit {
                return Ok((found, None));
            }
        }
        scanned = scanned.saturating_add(records.len());
        match records.last() {
            Some((key, _)) if records.len() == more => start = key_successor(key),
            _ => return Ok((found, None)),
        }
        if scanned >= max_scanned {
            return Ok((found, last));
        }
    }
}
