//! The links between device records: merges, and volumes and keys that several devices have had.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use holdfast_core::domain::limits::{MAX_MERGED_DEVICES, MAX_RELATED_DEVICES};
use holdfast_core::domain::{DeviceId, FieldError, ProtectorId, VolumeId};

use crate::query::{
    Source, codec, corruption_error, device_from, key_holders, keys_with_id, read_record,
};
use crate::records::{Device, Extent, Inheritance, KeyRecord, keys};
use crate::{CodecError, Store, StoreError, Table};

/// The connection through which a device or a key is subject to another device's restrictions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    /// The records are merged.
    Merge,
    /// The other device had this built-in volume earlier.
    Disk(VolumeId),
    /// The other device had this firmware UUID earlier.
    Firmware(VolumeId),
    /// The other device had this removable volume earlier. Only that volume's keys are restricted.
    RemovableDrive(VolumeId),
    /// The other device holds this key, or passes its restrictions on to a device that does. Only
    /// that key is restricted.
    Key { id: ProtectorId, holder: DeviceId },
}

/// Returns a function that reports a malformed id in a record key of `table`.
pub(in crate::query) fn malformed_key(table: Table) -> impl Fn(FieldError) -> StoreError {
    move |error| corruption_error(table)(CodecError::Invalid(error))
}

/// Returns at most `limit` pairs of a volume whose id starts with `prefix` and a device that has
/// reported or escrowed it, ordered by volume id and then by device id.
pub(crate) fn volume_holders(
    source: &impl Source,
    prefix: &[u8],
    limit: usize,
) -> Result<Vec<(VolumeId, DeviceId)>, StoreError> {
    let parse_key = |key: &[u8]| {
        // A key that is too short yields empty slices, which `from_slice` rejects.
        let (volume, device) = key.split_at_checked(16).unwrap_or_default();
        Ok((VolumeId::from_slice(volume)?, DeviceId::from_slice(device)?))
    };

    let records = source.range(Table::VolumeHolders, prefix, &[], limit)?;
    records
        .iter()
        .map(|(key, _)| parse_key(key).map_err(malformed_key(Table::VolumeHolders)))
        .collect()
}

/// Returns true if an administrator has declared that the volume id is that of a cloned image.
pub(crate) fn is_cloned(source: &impl Source, volume: VolumeId) -> Result<bool, StoreError> {
    Ok(source.value(Table::ClonedVolumes, &keys::cloned_volume(volume))?.is_some())
}

/// Returns a device followed by all records that were merged into it, directly or indirectly.
pub(crate) fn with_merged(source: &impl Source, device: Device) -> Result<Vec<Device>, StoreError> {
    let mut next: VecDeque<_> = device.merged_from.iter().copied().collect();
    let mut records = vec![device];
    while records.len() < MAX_MERGED_DEVICES
        && let Some(id) = next.pop_front()
    {
        let Some(merged) = device_from(source, id)? else { continue };
        next.extend(&merged.merged_from);
        records.push(merged);
    }

    Ok(records)
}

/// Returns all records of the machine that a record belongs to, beginning with the one into which
/// the others are merged. The result is empty if the device is unknown.
pub(crate) fn merge_family(source: &impl Source, id: DeviceId) -> Result<Vec<Device>, StoreError> {
    let Some(device) = device_from(source, id)? else { return Ok(Vec::new()) };
    let last_target = merge_targets_from(source, &device)?.pop();
    with_merged(source, last_target.unwrap_or(device))
}

/// Returns the record into which a device was merged, then the record into which that one was
/// merged, and so on. The result is empty if the device is not merged.
pub fn merge_targets(store: &impl Store, device: &Device) -> Result<Vec<Device>, StoreError> {
    merge_targets_from(store, device)
}

pub(crate) fn merge_targets_from(
    source: &impl Source,
    device: &Device,
) -> Result<Vec<Device>, StoreError> {
    let mut targets = Vec::new();
    let mut next = device.merged_into;
    while targets.len() < MAX_MERGED_DEVICES
        && let Some(id) = next
    {
        let Some(target) = device_from(source, id)? else { break };
        next = target.merged_into;
        targets.push(target);
    }

    Ok(targets)
}

/// A device whose restrictions apply to the subject of a [`Related`] search.
pub(in crate::query) struct RelatedDevice {
    pub(in crate::query) id: DeviceId,
    /// The first link on the way to this device; `None` for a device at which the search started.
    pub(in crate::query) link: Option<Link>,
    /// The device's record; `None` if it was deleted.
    pub(in crate::query) record: Option<Arc<Device>>,
}

/// A breadth-first search for the devices whose restrictions apply to a key or a device. It visits
/// at most [`MAX_RELATED_DEVICES`] devices besides the first.
#[derive(Default)]
pub(in crate::query) struct Related {
    /// The visited devices, nearest first.
    pub(in crate::query) devices: Vec<RelatedDevice>,
    /// Whether more devices are related than the search may visit.
    pub(in crate::query) truncated: bool,
    /// The first link beyond which the search was truncated, if it is known.
    pub(in crate::query) truncated_at: Option<Link>,
    queue: VecDeque<(DeviceId, Option<Link>)>,
    seen: BTreeSet<DeviceId>,
}

impl Related {
    /// Returns the devices whose restrictions apply to a whole device.
    pub(in crate::query) fn of_device(
        source: &impl Source,
        id: DeviceId,
    ) -> Result<Self, StoreError> {
        let mut related = Self::default();
        related.enqueue(id, None);
        related.search(source)?;
        Ok(related)
    }

    /// Returns the holders of a key, and the devices whose restrictions apply to one of them.
    pub(in crate::query) fn of_key(
        source: &impl Source,
        key: &KeyRecord,
    ) -> Result<Self, StoreError> {
        let mut related = Self::of_device(source, key.device)?;
        let holders = key_holders(source, key, MAX_RELATED_DEVICES)?;
        let link_to = |holder| Some(Link::Key { id: key.at.protector, holder });

        // Add the direct holders first, so that a false claim is still shown if the search reaches
        // its limit.
        for holder in holders.devices.iter().filter(|id| !holders.through.contains_key(id)) {
            related.enqueue(*holder, link_to(*holder));
        }

        // Then add the records that restrict the key through a holder. Their link names the device
        // whose claim an administrator would have to end: that holder, or the record itself if the
        // holder is the key's own device.
        for (record, holder) in holders.through {
            related.enqueue(record, link_to(if holder == key.device { record } else { holder }));
        }

        related.search(source)?;

        // If the number of holders was the cause, `enqueue` has already recorded the link above.
        // Any other cause of an incomplete list is a claimant or, failing that, the key's volume.
        if holders.is_incomplete {
            let claimant = holders.incomplete_at.filter(|holder| *holder != key.device);
            related.truncate(claimant.map_or(Some(Link::Disk(key.volume)), link_to));
        }
        Ok(related)
    }

    /// Adds a device to those that [`Self::search`] visits.
    fn enqueue(&mut self, id: DeviceId, link: Option<Link>) {
        if self.seen.contains(&id) {
            return;
        }
        if self.seen.len() > MAX_RELATED_DEVICES {
            return self.truncate(link);
        }

        self.seen.insert(id);
        self.queue.push_back((id, link));
    }

    /// Extends the search to the earlier holders of a removable volume: the devices that had the
    /// volume before the key's device, or before a device with a copy of the key.
    pub(in crate::query) fn with_removable(
        mut self,
        source: &impl Source,
        key: &KeyRecord,
    ) -> Result<Self, StoreError> {
        // Keep only the copies whose devices the search has seen. This omits the copies whose
        // claims were ended.
        let mut copies = keys_with_id(source, key.at.protector, MAX_RELATED_DEVICES)?;
        copies.retain(|copy| copy.at != key.at && self.seen.contains(&copy.device));

        for copy in std::iter::once(key).chain(&copies) {
            let entry = keys::inheritance(copy.device, Extent::Volume, copy.volume);
            if let Some(inheritance) = read_record(source, Table::Inheritances, &entry)?
                && !is_cloned(source, copy.volume)?
            {
                // The link names the holder, so that an administrator can end its claim.
                let link = if copy.device == key.device {
                    Link::RemovableDrive(copy.volume)
                } else {
                    Link::Key { id: key.at.protector, holder: copy.device }
                };
                self.add_holders(inheritance, link);
            }
        }

        self.search(source)?;
        Ok(self)
    }

    /// Visits the added devices, the devices merged with them and the earlier holders of their
    /// built-in volumes, recursively.
    fn search(&mut self, source: &impl Source) -> Result<(), StoreError> {
        while let Some((id, link)) = self.queue.pop_front() {
            let record = source.device(id)?;
            if let Some(device) = &record {
                for merged in device.merged_into.iter().chain(&device.merged_from) {
                    self.enqueue(*merged, link.or(Some(Link::Merge)));
                }
            }

            let prefix = keys::inheritances_of(id, Extent::Device);
            let disks = source.range(Table::Inheritances, &prefix, &[], MAX_RELATED_DEVICES + 1)?;
            if disks.len() > MAX_RELATED_DEVICES {
                self.truncate(link);
            }

            for (key, value) in &disks {
                // The key is never too short, because `range` returns only keys with the prefix.
                let volume = VolumeId::from_slice(key.get(prefix.len()..).unwrap_or_default())
                    .map_err(malformed_key(Table::Inheritances))?;
                if !is_cloned(source, volume)? {
                    let inheritance =
                        codec::decode(key, value).map_err(corruption_error(Table::Inheritances))?;

                    let firmware = record.as_ref().and_then(|device| device.firmware_uuid);
                    let is_firmware = firmware.is_some_and(|uuid| uuid.as_volume() == volume);
                    let direct_link =
                        if is_firmware { Link::Firmware(volume) } else { Link::Disk(volume) };
                    self.add_holders(inheritance, link.unwrap_or(direct_link));
                }
            }

            self.devices.push(RelatedDevice { id, link, record });
        }
        Ok(())
    }

    fn add_holders(&mut self, inheritance: Inheritance, link: Link) {
        // An empty list means that the volume had too many earlier holders to store them.
        if inheritance.holders.is_empty() {
            self.truncate(Some(link));
        }
        for holder in inheritance.holders {
            self.enqueue(holder, Some(link));
        }
    }

    fn truncate(&mut self, link: Option<Link>) {
        self.truncated = true;
        self.truncated_at = self.truncated_at.or(link);
    }
}
