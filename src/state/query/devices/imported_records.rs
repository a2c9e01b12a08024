//! The link between an imported record and the other records of its machine.
//!
//! An imported record never reports, so it is matched to machines by its data. It stands for every
//! record that has one of its names, its firmware UUID, or one of its volumes or key ids on a
//! built-in disk. The imported record restricts every key that a matching record would restrict.

use std::collections::BTreeSet;

use holdfast_core::domain::limits::MAX_RELATED_DEVICES;
use holdfast_core::domain::{DeviceId, KeyVersion, ProtectorId, VolumeId, VolumeKind};

use crate::StoreError;
use crate::query::devices::links::Related;
use crate::query::escrow::holders::{devices_with_firmware_of, devices_with_name, keys_with_id};
use crate::query::escrow::ownership::{claimants, claims_from};
use crate::query::{Source, imports_from, is_cloned, key_record, referenced_key, volume_holders};
use crate::records::{Claim, Device, KeyRecord, KeyRef};

/// The number of records that one lookup reads. It is one more than the limit, so that a full page
/// shows that the limit was exceeded.
const PAGE_SIZE: usize = MAX_RELATED_DEVICES + 1;

/// The imported records that stand for a device, or for a record whose restrictions it has.
#[derive(Debug, Default)]
pub(crate) struct ImportedRecords {
    /// The records, without the device itself.
    pub(crate) records: BTreeSet<DeviceId>,
    /// Whether there are more than [`MAX_RELATED_DEVICES`] related devices or imported records.
    /// `records` is then empty, so that a device that claims thousands of imports does not add work
    /// for each of its keys.
    pub(crate) is_incomplete: bool,
}

/// Searches for the imported records of a device. The cost grows with the device's claims, so call
/// [`Source::imported_records`], which may cache the result.
pub(in crate::query) fn imported_records_of(
    source: &impl Source,
    id: DeviceId,
) -> Result<ImportedRecords, StoreError> {
    let incomplete = ImportedRecords { records: BTreeSet::new(), is_incomplete: true };
    let related = Related::of_device(source, id)?;
    if related.truncated {
        return Ok(incomplete);
    }

    let mut records = BTreeSet::new();
    for device in related.devices.iter().filter_map(|device| device.record.as_ref()) {
        records.extend(imported_records_on(source, device, built_in_volumes(source, device)?)?);
        records.extend(imported_records_by_name(source, device)?);
        if records.len() > MAX_RELATED_DEVICES {
            return Ok(incomplete);
        }
    }

    records.remove(&id);
    Ok(ImportedRecords { records, is_incomplete: false })
}

/// Returns the imported records that restrict keys through a device, without those whose claims to
/// the device's keys an administrator has ended.
pub(crate) fn restricting_imports(
    source: &impl Source,
    id: DeviceId,
) -> Result<ImportedRecords, StoreError> {
    let imports = source.imported_records(id)?;
    let unrelated = BTreeSet::from_iter(claimants(source, Claim::unrelated_to(id), usize::MAX)?);
    let records = &imports.records - &unrelated;
    Ok(ImportedRecords { records, is_incomplete: imports.is_incomplete })
}

/// Returns the records under which keys were imported with a name or the firmware UUID of a device.
/// The search stops beyond [`MAX_RELATED_DEVICES`] records.
fn imported_records_by_name(
    source: &impl Source,
    device: &Device,
) -> Result<BTreeSet<DeviceId>, StoreError> {
    let mut origins = name_origins(source, device)?;

    let mut records = BTreeSet::new();
    if let Some(firmware) = device.firmware_uuid
        && !is_cloned(source, firmware.as_volume())?
    {
        let record = DeviceId::new(firmware.uuid());
        origins.insert(Claim::import_of_device(record));
        if !imports_from(source, record, None, 1)?.is_empty() {
            records.insert(record);
        }
    }

    for origin in origins {
        if records.len() > MAX_RELATED_DEVICES {
            break;
        }
        records.extend(claimants(source, origin, PAGE_SIZE)?);
    }
    Ok(records)
}

/// Returns the index hashes of the records whose imported keys have a name that a device has or had.
pub(in crate::query) fn name_origins(
    source: &impl Source,
    device: &Device,
) -> Result<BTreeSet<Claim>, StoreError> {
    let mut origins: BTreeSet<_> = device.host_names().filter_map(Claim::import_of_name).collect();

    // The device record lists only the latest names. Earlier names are taken from the kept claims,
    // so that a device cannot end the connection by renaming itself.
    let kept_claims = claims_from(source, device.id)?.kept_claims;
    origins.extend(kept_claims.into_iter().map(Claim::import_of_claimed_name));
    Ok(origins)
}

/// Returns the records under which keys were imported for one of `volumes`, or with a key id that
/// `device` has on one of these volumes. Volumes that are declared as cloned images identify no
/// machine, and are skipped. The search stops beyond [`MAX_RELATED_DEVICES`] records.
pub(in crate::query) fn imported_records_on(
    source: &impl Source,
    device: &Device,
    volumes: BTreeSet<VolumeId>,
) -> Result<BTreeSet<DeviceId>, StoreError> {
    let foreign_keys = foreign_keys_of(source, device)?;

    let mut records = BTreeSet::new();
    for volume in volumes {
        if records.len() > MAX_RELATED_DEVICES {
            break;
        }
        if is_cloned(source, volume)? {
            continue;
        }

        records.extend(claimants(source, Claim::import_of_volume(volume), PAGE_SIZE)?);

        // Also use the ids of the foreign keys. The agent escrows another tool's password before it
        // removes that password, so a foreign key preserves an id that the volume no longer lists.
        let mut ids: BTreeSet<ProtectorId> = device.listed_key_ids_of(volume).collect();
        ids.extend(
            foreign_keys.iter().filter(|key| key.volume == volume).map(|key| key.at.protector),
        );
        for id in ids {
            if let Some(import) = key_record(source, id, KeyVersion::IMPORTED)? {
                records.extend(import.records());
            }
        }
    }
    Ok(records)
}

/// Returns the records for which a record with these imported keys may stand. The result contains
/// all of them, unless one of the keys' names, ids or volumes has more than `limit` devices.
pub(in crate::query) fn records_matching(
    source: &impl Source,
    record: &Device,
    imports: &[KeyRecord],
    limit: usize,
) -> Result<BTreeSet<DeviceId>, StoreError> {
    let mut devices = BTreeSet::from_iter(devices_with_firmware_of(source, record.id, limit)?);

    let mut names: BTreeSet<_> = record.host_names().collect();
    let mut volumes = BTreeSet::new();
    for key in imports {
        let copies = keys_with_id(source, key.at.protector, limit)?;
        devices.extend(copies.iter().map(|copy| copy.device));
        devices.extend(claimants(source, Claim::key(key.at.protector), limit)?);
        for former in &key.former_devices {
            devices.extend(devices_with_firmware_of(source, *former, limit)?);
        }

        names.extend(key.host_names());
        volumes.extend(key.volumes());
    }

    for name in names {
        devices.extend(devices_with_name(source, name, limit)?);
    }
    for volume in volumes {
        if !is_cloned(source, volume)? {
            let holders = volume_holders(source, volume.as_bytes(), limit)?;
            devices.extend(holders.into_iter().map(|(_, holder)| holder));
            devices.extend(claimants(source, Claim::import_of_volume(volume), limit)?);
        }
    }
    Ok(devices)
}

/// Returns the volumes that identify a record's machine. Removable drives do not identify a
/// machine, and are omitted.
fn built_in_volumes(
    source: &impl Source,
    device: &Device,
) -> Result<BTreeSet<VolumeId>, StoreError> {
    let mut volumes: BTreeSet<_> = device.built_in_volume_ids().collect();

    // Also use the volume kinds that are stored with the foreign keys. A device can report another
    // kind later, but it cannot change the kind in a stored key.
    for key in foreign_keys_of(source, device)? {
        if key.volume_kind != VolumeKind::RemovableData {
            volumes.insert(key.volume);
        }
    }

    // All imports are read, because an importer could otherwise hide a volume behind further keys.
    // A device cannot add imports.
    for protector in imports_from(source, device.id, None, usize::MAX)? {
        let key = referenced_key(source, KeyRef { protector, version: KeyVersion::IMPORTED })?;

        // A directory does not record the kind of a volume, so the agent's report takes precedence.
        let is_reported =
            device.volume(key.volume).is_some_and(|volume| volume.compliance.is_some());
        if !is_reported && key.volume_kind != VolumeKind::RemovableData {
            volumes.extend(key.volumes());
        }
    }
    Ok(volumes)
}

/// Returns the newest passwords of other tools that a device has escrowed.
fn foreign_keys_of(source: &impl Source, device: &Device) -> Result<Vec<KeyRecord>, StoreError> {
    let mut keys = Vec::new();
    let mut next = device.foreign_key;
    while let Some(at) = next
        && keys.len() < MAX_RELATED_DEVICES
    {
        let key = referenced_key(source, at)?;
        next = key.previous;
        keys.push(key);
    }
    Ok(keys)
}
