//! The records that have restrictions from a device, and the rule that its deletion ends none.
//!
//! `restrictions.rs` follows the same links in the other direction. Any token holder can add links,
//! so each search is bounded, and an incomplete search prevents the deletion.

use std::collections::BTreeSet;

use holdfast_core::domain::limits::{MAX_EXAMINED_KEYS, MAX_IMPORT_CLAIMANTS, MAX_RELATED_DEVICES};
use holdfast_core::domain::{DeviceId, FirmwareUuid, GroupName, VolumeId};

use crate::bounds::MAX_EXAMINED_LINKS;
use crate::query::controls::restrictions::{Restrictions, is_unplaced};
use crate::query::escrow::ownership::{claimants, claims_from, possible_holders};
use crate::query::{
    Source, all_keys_of, decode_records, device_from, groups_from, groups_without_self_service,
    is_cloned, keys, merge_family, policy_from, read_record, volume_holders, volumes_of_device,
};
use crate::records::{Claim, Device, Extent, Inheritance, KeyRecord};
use crate::{Rejection, StoreError, Table};

/// The result of a bounded search for other devices.
#[derive(Default)]
pub(crate) struct Dependants {
    pub(crate) devices: BTreeSet<DeviceId>,
    pub(crate) is_incomplete: bool,
}

/// Returns why other records prevent the deletion of `records`, whose restrictions are `own`.
pub(in crate::query) fn dependant_blocker(
    source: &impl Source,
    records: &[Device],
    own: &Restrictions,
) -> Result<Option<Rejection>, StoreError> {
    // Only a record's own groups and marks count, because a device can withdraw a claim later.
    let would_lose = |other: &Device, groups: &BTreeSet<GroupName>| {
        Ok::<_, StoreError>(
            !groups.is_subset(&groups_from(source, other.id)?)
                || own.lost.is_some() && other.lost.is_none()
                || own.unplaced && !is_unplaced(source, other.id)?,
        )
    };
    let policy = policy_from(source)?.map(|record| record.policy).unwrap_or_default();
    let mut groups = own.groups.clone();
    groups.retain(|group| policy.requires_dual_control(group));
    let Dependants { devices, mut is_incomplete } = heirs(source, records, &Extent::ALL)?;
    for heir in devices {
        let Some(record) = device_from(source, heir)? else { continue };
        // The keys may open the disk that is now under the hold.
        if merge_family(source, heir)?.iter().any(|one| one.hold.is_some()) {
            return Ok(Some(Rejection::DeletionHeld));
        }
        if would_lose(&record, &groups)? {
            return Ok(Some(Rejection::DeletionInherited(heir)));
        }
    }
    // The deletion copies an exclusion from self-service only to heirs.
    let excluded = groups_without_self_service(source)?;
    groups.extend(excluded.into_iter().filter(|group| own.groups.contains(group)));
    if !groups.is_empty() || own.lost.is_some() || own.unplaced {
        let owners = possible_key_owners(source, records)?;
        is_incomplete |= owners.is_incomplete;
        for owner in owners.devices {
            // A merge moves imported keys to another record.
            for other in merge_family(source, owner)? {
                if would_lose(&other, &groups)? && has_key_claimed_by(source, &other, records)? {
                    return Ok(Some(Rejection::DeletionInherited(other.id)));
                }
            }
        }
    }
    Ok(is_incomplete.then_some(Rejection::DeletionTooManyLinks))
}

/// Returns the other devices that inherit restrictions from these records through a volume or
/// the firmware UUID, to one of these extents.
pub(crate) fn heirs(
    source: &impl Source,
    records: &[Device],
    extents: &[Extent],
) -> Result<Dependants, StoreError> {
    let (mut found, mut left) = (Dependants::default(), MAX_EXAMINED_LINKS);
    for record in records {
        for volume in claimed_volumes(source, record)? {
            if is_cloned(source, volume)? {
                continue;
            }
            let mut others = volume_holders(source, volume.as_bytes(), left + records.len() + 1)?;
            others.retain(|(_, other)| records.iter().all(|own| own.id != *other));
            found.is_incomplete |= others.len() > left;
            others.truncate(left);
            left -= others.len();
            for (_, other) in others {
                for extent in extents.iter().copied() {
                    let key = keys::inheritance(other, extent, volume);
                    let inherited: Option<Inheritance> =
                        read_record(source, Table::Inheritances, &key)?;
                    if inherited.is_some_and(|inherited| inherited.holders.contains(&record.id)) {
                        found.devices.insert(other);
                    }
                }
            }
        }
    }
    Ok(found)
}

/// Returns the devices, in any state, that have last reported a key of these records on a volume.
/// A reinstalled machine relies on such a key until it has replaced it.
pub(crate) fn key_holders(
    source: &impl Source,
    records: &[Device],
) -> Result<Dependants, StoreError> {
    let mut stored = Vec::new();
    for record in records {
        stored.extend(all_keys_of(source, record, usize::MAX)?);
    }
    let (mut found, mut candidates) = (Dependants::default(), BTreeSet::new());
    for key in &stored {
        // All devices from one image may have its key, and must not keep each other permanently.
        // Once an administrator has declared the image, all claims are therefore examined.
        let is_image = is_cloned(source, key.volume)?;
        let limit = if is_image { usize::MAX } else { MAX_EXAMINED_LINKS + 1 };
        let claimed = claimants(source, Claim::key(key.at.protector), limit)?;
        found.is_incomplete |= claimed.len() > MAX_EXAMINED_LINKS && !is_image;
        // The claims omit the keys of a drive that is disconnected.
        let limit = if is_image { MAX_RELATED_DEVICES } else { MAX_EXAMINED_LINKS };
        let holders = volume_holders(source, key.volume.as_bytes(), limit + records.len())?;
        candidates.extend(holders.into_iter().map(|(_, holder)| holder).chain(claimed));
    }
    for id in candidates {
        if let Some(other) = source.device(id)?
            && stored.iter().any(|key| other.volume_with(key.at.protector).is_some())
        {
            found.devices.insert(id);
        }
    }
    Ok(found)
}

/// Returns the ids of a record's firmware and of its volumes, including archived ones.
fn claimed_volumes(
    source: &impl Source,
    record: &Device,
) -> Result<BTreeSet<VolumeId>, StoreError> {
    let first = volumes_of_device(source, record, None, MAX_EXAMINED_KEYS)?;
    let ids = first.iter().chain(&record.volumes).map(|volume| volume.id);
    Ok(ids.chain(record.firmware().map(FirmwareUuid::as_volume)).collect())
}

/// Returns the other records that have a name, the firmware UUID or a key id of these records.
fn possible_key_owners(source: &impl Source, records: &[Device]) -> Result<Dependants, StoreError> {
    let (mut found, limit) = (Dependants::default(), MAX_EXAMINED_LINKS + 1);
    for record in records {
        for name in record.former_host_names.iter().chain([&record.host_name]) {
            let named = claimants(source, Claim::search(name.as_str()), limit)?;
            found.is_incomplete |= named.len() == limit;
            found.devices.extend(named);
        }
        found.devices.extend(record.firmware().map(|uuid| DeviceId::new(uuid.uuid())));
        let mut claims = claims_from(source, record.id)?.claims();
        let stored = all_keys_of(source, record, usize::MAX)?;
        claims.extend(stored.iter().map(|key| Claim::key(key.at.protector)));
        // The claim of a key begins with the first four bytes of the key's id.
        for prefix in claims.iter().filter_map(|claim| claim.0.get(..4)) {
            let page = source.range(Table::Keys, prefix, &[], limit)?;
            found.is_incomplete |= page.len() == limit;
            let page: Vec<KeyRecord> = decode_records(Table::Keys, &page)?;
            found.devices.extend(page.iter().map(|key| key.device));
        }
    }
    found.devices.retain(|other| records.iter().all(|own| own.id != *other));
    if found.devices.len() > MAX_EXAMINED_LINKS {
        return Ok(Dependants { devices: BTreeSet::new(), is_incomplete: true });
    }
    Ok(found)
}

/// Returns whether an imported or foreign key of `owner` has, or may have, the restrictions of one
/// of `records`.
fn has_key_claimed_by(
    source: &impl Source,
    owner: &Device,
    records: &[Device],
) -> Result<bool, StoreError> {
    let stored = all_keys_of(source, owner, MAX_EXAMINED_KEYS + 1)?;
    for key in stored.iter().filter(|key| key.is_imported() || key.at.version.is_foreign()) {
        let holders = possible_holders(source, key)?;
        if holders.len() > MAX_IMPORT_CLAIMANTS
            || records.iter().any(|one| holders.contains(&one.id))
        {
            return Ok(true);
        }
    }
    Ok(stored.len() > MAX_EXAMINED_KEYS)
}
