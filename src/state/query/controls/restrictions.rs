//! The restrictions of a key or a device: dual control, exclusion from self-service, lost and
//! legal hold.
//!
//! Restrictions are derived on every read from the device and from the devices that are linked to
//! it, so a mark that is set or removed later takes effect on all of them. They never give access:
//! the scope of a key does not depend on anything in this file.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_core::domain::{Actor, DeviceId, GroupName, Text, limits};

use crate::query::devices::links::{Link, Related, malformed_key};
use crate::query::{
    DeviceCache, Source, all_keys_of, codec, corruption_error, device_from, device_groups_from,
    keys, policy_from, referenced_key,
};
use crate::records::{Device, KeyRecord, KeyRef, Mark, MarkKind};
use crate::{Store, StoreError, Table};

/// The reason in a mark that is assumed because not all linked devices could be examined.
const ASSUMED_REASON: &str =
    "assumed, because too many devices are linked to this one to rule it out";

/// The reason in a lost mark that is inherited through a disk.
const INHERITED_REASON: &str = "this device reports a disk or the firmware UUID of a lost device";

/// The reason in a lost mark that a key has from another holder.
const HOLDER_REASON: &str = "a lost device may have a disk that this key opens";

/// The operator name that stands for the author of another device's mark.
const WITHHELD_AUTHOR: &str = "withheld";

/// The restrictions that apply to a key or a device, from all devices that are linked to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restrictions {
    /// The groups whose dual control and exclusion from self-service apply. They give no access.
    pub groups: BTreeSet<GroupName>,
    /// The lost mark of the nearest device that has one. A mark that is inherited through a disk
    /// or a key keeps only its date.
    pub lost: Option<Mark>,
    /// The legal hold of the nearest device that is under one.
    pub hold: Option<Mark>,
    /// Whether a restore has lost the groups of one of the devices, so that any may apply.
    pub unplaced: bool,
    /// Whether too many devices are linked to examine them all. The other fields then contain every
    /// restriction that is in use in the cluster.
    pub truncated: bool,
}

impl Restrictions {
    /// Returns true if a hold, the need for an approval or an excluded group blocks self-service.
    pub(crate) fn blocks_self_service(
        &self,
        source: &impl Source,
        excluded_groups: &[GroupName],
    ) -> Result<bool, StoreError> {
        Ok(self.excludes_self_service(excluded_groups)
            || self.hold.is_some()
            || needs_approval(source, self)?)
    }

    /// Returns true if one of the groups that have no self-service applies, or may apply.
    pub(crate) fn excludes_self_service(&self, excluded_groups: &[GroupName]) -> bool {
        excluded_groups.iter().any(|group| self.truncated || self.groups.contains(group))
    }
}

/// Returns the restrictions of a key: those of its holders, and of the devices that had its volume
/// earlier.
pub(crate) fn restrictions(
    source: &impl Source,
    key: &KeyRecord,
) -> Result<Restrictions, StoreError> {
    let related = Related::of_key(source, key)?.with_removable(source, key)?;
    combine(source, related, Some(key).filter(|key| !key.is_imported()))
}

/// Returns true if disclosing a key with these restrictions needs a second person's approval,
/// because the key is under dual control, or a device is lost or unplaced.
pub(crate) fn needs_approval(
    source: &impl Source,
    restrictions: &Restrictions,
) -> Result<bool, StoreError> {
    let policy = policy_from(source)?.map(|record| record.policy).unwrap_or_default();
    let is_marked = |group| policy.requires_dual_control(group);
    Ok(restrictions.lost.is_some()
        || restrictions.unplaced
        || restrictions.groups.iter().any(is_marked))
}

/// Returns true if a restore has lost the device's enrolment, and no administrator has added the
/// device to a group since.
pub(crate) fn is_unplaced(source: &impl Source, device: DeviceId) -> Result<bool, StoreError> {
    Ok(unplaced_since(source, device)?.is_some())
}

/// Returns the log index at which a device became unplaced; `None` if it is not unplaced.
fn unplaced_since(source: &impl Source, device: DeviceId) -> Result<Option<u64>, StoreError> {
    let value = source.value(Table::MarkedDevices, &keys::unplaced_device(device))?;
    let since = value.map(|value| codec::sequence_from(&value)).transpose();
    since.map_err(corruption_error(Table::MarkedDevices))
}

/// Returns the latest lost mark that applies to one of the stored key versions, if any.
pub fn lost_mark(
    store: &impl Store,
    versions: impl IntoIterator<Item = KeyRef>,
) -> Result<Option<Mark>, StoreError> {
    latest_lost_mark(store, versions)
}

pub(crate) fn latest_lost_mark(
    source: &impl Source,
    versions: impl IntoIterator<Item = KeyRef>,
) -> Result<Option<Mark>, StoreError> {
    let mut marks = Vec::new();
    for key_ref in versions {
        marks.extend(restrictions(source, &referenced_key(source, key_ref)?)?.lost);
    }
    Ok(marks.into_iter().max_by_key(|mark| mark.at))
}

/// Returns the restrictions of a device: its own, and those of the devices that are merged with it
/// or whose built-in disk or firmware UUID it has.
pub(crate) fn device_restrictions(
    source: &impl Source,
    device: DeviceId,
) -> Result<Restrictions, StoreError> {
    combine(source, Related::of_device(source, device)?, None)
}

fn restricting_groups(
    source: &impl Source,
    device: DeviceId,
) -> Result<BTreeSet<GroupName>, StoreError> {
    let stored = device_groups_from(source, device)?;
    Ok(&stored.groups | &stored.restricting)
}

fn combine(
    source: &impl Source,
    related: Related,
    escrowed: Option<&KeyRecord>,
) -> Result<Restrictions, StoreError> {
    let mut combined = Restrictions { truncated: related.truncated, ..Restrictions::default() };
    // A link is only the first step to a device, so it cannot show that all steps are merges.
    let mut merged = BTreeSet::<DeviceId>::new();
    for device in related.devices {
        combined.groups.extend(restricting_groups(source, device.id)?);

        // A group that a restore has lost does not restrict the keys that were in the backup.
        let own_key = escrowed.filter(|key| key.device == device.id);
        combined.unplaced |= unplaced_since(source, device.id)?
            .is_some_and(|since| own_key.is_none_or(|key| since <= key.position.index));

        let Some(record) = device.record else { continue };
        let mut lost = record.lost.clone();
        let hold = record.hold.clone();
        if device.link.is_none() || merged.contains(&device.id) {
            merged.extend(record.merged_into.iter().chain(&record.merged_from));
        } else if matches!(device.link, Some(Link::Key { .. })) {
            lost = lost.map(|mark| withheld(&mark, HOLDER_REASON)).transpose()?;
        } else {
            lost = lost.map(|mark| withheld(&mark, INHERITED_REASON)).transpose()?;
        }

        combined.lost = combined.lost.or(lost);
        combined.hold = combined.hold.or(hold);
    }

    if combined.truncated {
        if let Some(record) = policy_from(source)? {
            combined.groups.extend(record.policy.parts().dual_control.iter().cloned());
        }
        combined.unplaced |=
            !source.range(Table::MarkedDevices, keys::UNPLACED_PREFIX, &[], 1)?.is_empty();
        combined.lost = combined.lost.or(assumed_mark(source, MarkKind::Lost)?);
        combined.hold = combined.hold.or(assumed_mark(source, MarkKind::Hold)?);
    }

    Ok(combined)
}

/// Returns a mark with only the date of `mark`, whose device may be outside the reader's scope.
fn withheld(mark: &Mark, reason: &str) -> Result<Mark, StoreError> {
    let malformed = malformed_key(Table::MarkedDevices);
    let by = Actor::Operator(WITHHELD_AUTHOR.parse().map_err(&malformed)?);
    Ok(Mark { by, at: mark.at, reason: Text::free("reason", reason).map_err(&malformed)? })
}

/// Returns a mark of this kind if any device has one. Its author and reason are replaced, because
/// that device may be unrelated.
fn assumed_mark(source: &impl Source, kind: MarkKind) -> Result<Option<Mark>, StoreError> {
    let first = source.range(Table::MarkedDevices, &[kind as u8], &[], 1)?.pop();
    let Some((key, _)) = first else { return Ok(None) };

    let malformed = malformed_key(Table::MarkedDevices);
    let id = DeviceId::from_slice(key.get(1..).unwrap_or_default()).map_err(malformed)?;
    let mark = device_from(source, id)?.and_then(|device| match kind {
        MarkKind::Lost => device.lost,
        MarkKind::Hold => device.hold,
    });

    // A query is not a transaction, so the mark may have been removed since the index was read.
    if mark.is_none() && source.value(Table::MarkedDevices, &key)?.is_none() {
        return assumed_mark(source, kind);
    }

    let problem = format!("device {id} does not have the mark that the index lists");
    let mark = mark.ok_or(StoreError::Corrupt { table: Table::MarkedDevices, problem })?;
    withheld(&mark, ASSUMED_REASON).map(Some)
}

/// Another device whose restrictions apply to a device, or to some of its keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestrictionSource {
    /// The other device.
    pub device: Device,
    /// The groups of the other device.
    pub groups: BTreeSet<GroupName>,
    /// Whether one of those groups is under dual control.
    pub dual_control: bool,
    /// The first link on the way to the other device.
    pub link: Link,
}

/// The origins of the restrictions that a device has from other devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestrictionSources {
    /// At most [`limits::MAX_RELATED_DEVICES`] linked devices: restricted ones first, then the
    /// nearest.
    pub devices: Vec<RestrictionSource>,
    /// Whether too many devices are linked, so that every restriction in use applies.
    pub truncated: bool,
    /// The link behind which there are too many devices, if it is known.
    pub truncated_at: Option<Link>,
}

/// Returns the other devices whose restrictions apply to a device or to one of its keys.
pub fn restriction_sources(
    store: &impl Store,
    device: &Device,
) -> Result<RestrictionSources, StoreError> {
    let store = &DeviceCache::new(store);
    let policy = policy_from(store)?.map(|record| record.policy).unwrap_or_default();
    let stored = all_keys_of(store, device, limits::MAX_EXAMINED_KEYS)?;
    let of_keys = stored.iter().map(|key| Related::of_key(store, key)?.with_removable(store, key));

    let mut sources = RestrictionSources::default();
    let mut seen = BTreeSet::new();
    // The links that restrict the whole device come first, so that they are the ones shown.
    for related in std::iter::once(Related::of_device(store, device.id)).chain(of_keys) {
        let related = related?;
        if !sources.truncated {
            sources.truncated = related.truncated;
            sources.truncated_at = related.truncated_at;
        }

        for other in related.devices.into_iter().filter(|other| seen.insert(other.id)) {
            let Some((record, link)) = other.record.zip(other.link) else { continue };
            let groups = restricting_groups(store, other.id)?;
            let dual_control = groups.iter().any(|group| policy.requires_dual_control(group));
            let device = Arc::unwrap_or_clone(record);
            sources.devices.push(RestrictionSource { device, groups, dual_control, link });
        }
    }

    sources.devices.sort_by_key(|source| {
        !source.dual_control && source.device.lost.is_none() && source.device.hold.is_none()
    });
    sources.devices.truncate(limits::MAX_RELATED_DEVICES);
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::Bytes;

    use super::*;
    use crate::Record;

    /// A state that is empty once its only index entry has been read.
    struct Overtaken(Cell<Option<Record>>);

    impl Source for Overtaken {
        fn value(&self, _: Table, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
            Ok(None)
        }

        fn range(&self, _: Table, _: &[u8], _: &[u8], _: usize) -> Result<Vec<Record>, StoreError> {
            Ok(self.0.take().into_iter().collect())
        }
    }

    #[test]
    fn a_mark_that_is_removed_during_a_query_is_not_a_fault() {
        let id = DeviceId::from_slice(&[7; 16]).unwrap();
        let key = crate::records::keys::marked_device(MarkKind::Lost, id);
        let source = Overtaken(Cell::new(Some((key, Bytes::new()))));

        assert_eq!(assumed_mark(&source, MarkKind::Lost).unwrap(), None);
    }
}
