//! Reads of groups of devices.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, GroupName, is_called};

use super::{SCAN_RECORDS, Source, after, codec, corrupt, enrolment_from, keys, record};
use crate::records::{Device, Enrolment};
use crate::{Store, StoreError, Table};

/// The groups that a device is in: those of its enrolments, and those that administrators have put it into. A device that
/// nobody knows is in none.
///
/// # Errors
/// A local fault of the store.
pub fn groups_of(store: &impl Store, device: DeviceId) -> Result<BTreeSet<GroupName>, StoreError> {
    groups_from(store, device)
}

/// The same, for the rules.
pub(crate) fn groups_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<BTreeSet<GroupName>, StoreError> {
    let mut groups = assigned_groups_from(source, device)?;
    groups.extend(enrolment_from(source, device)?.iter().flat_map(Enrolment::groups));
    Ok(groups)
}

/// Those that are kept beside the enrolment.
pub(crate) fn assigned_groups_from(
    source: &impl Source,
    device: DeviceId,
) -> Result<BTreeSet<GroupName>, StoreError> {
    record(source, Table::DeviceGroups, &keys::device(device)).map(Option::unwrap_or_default)
}

/// A device and the groups that it is in.
type Grouped = (Device, BTreeSet<GroupName>);

/// Devices with their groups, in the order of their ids, after `after_device` (or from the first): those of this host name, and whose groups are wanted. At most
/// the first of two numbers are found, and at most the second are looked at. If that many were looked at without finding enough,
/// and there may be more, the last one of them.
///
/// # Errors
/// A local fault of the store.
pub fn devices_in(
    store: &impl Store,
    after_device: Option<DeviceId>,
    (limit, most): (usize, usize),
    host_name: Option<&str>,
    wanted: impl Fn(&BTreeSet<GroupName>) -> bool,
) -> Result<(Vec<Grouped>, Option<DeviceId>), StoreError> {
    let mut start = after_device.map(|id| after(id.as_bytes())).unwrap_or_default();
    let (mut found, mut looked_at, mut last) = (Vec::new(), 0_usize, None);
    loop {
        let more = most.saturating_sub(looked_at).min(SCAN_RECORDS);
        let records = store.scan(Table::Devices, &[], &start, more)?;
        for (key, value) in &records {
            let device: Device = codec::decode(key, value).map_err(corrupt(Table::Devices))?;
            last = Some(device.id);
            // One that has turned out to be another is listed as that.
            if device.joined.is_some()
                || host_name.is_some_and(|name| !is_called(device.host_name.as_str(), name))
            {
                continue;
            }
            let groups = groups_of(store, device.id)?;
            if wanted(&groups) {
                found.push((device, groups));
            }
            if found.len() >= limit {
                return Ok((found, None));
            }
        }
        looked_at = looked_at.saturating_add(records.len());
        match records.last() {
            Some((key, _)) if records.len() == more => start = after(key),
            _ => return Ok((found, None)),
        }
        if looked_at >= most {
            return Ok((found, last));
        }
    }
}
