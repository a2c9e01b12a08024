//! The devices that have a key, and the keys that a device has.
//!
//! A key opens a disk, and several records can describe the machine that has that disk. Any device
//! can claim any key id or name, so being a holder restricts a key and never gives access to it.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::limits::{MAX_HELD_KEYS, MAX_RELATED_DEVICES};
use holdfast_core::domain::{
    DeviceId, FirmwareUuid, KeyVersion, ProtectorId, Text, VolumeId, VolumeKind,
};

use crate::query::devices::links::Related;
use crate::query::escrow::ownership::{claimants, claims_from};
use crate::query::{
    DeviceCache, Source, adopted_certificate_from, all_keys_of, decode_records, device_from, heirs,
    is_cloned, key_record, merge_family, referenced_key, volume_holders, volumes_of_device,
};
use crate::records::{Claim, Device, Extent, KeyRecord, KeyRef, keys};
use crate::{StoreError, Table};

/// The devices that may have a disk which a key opens.
pub(crate) struct KeyHolders {
    /// The holders, including the key's own record. Some may have been deleted.
    pub(crate) devices: BTreeSet<DeviceId>,
    /// The devices that are no holders, because an administrator has ended their claims.
    pub(crate) ended: BTreeSet<DeviceId>,
    /// Whether the key has more holders than the search's limit, so that some may be missing.
    pub(crate) is_incomplete: bool,
}

impl KeyHolders {
    /// Returns true if a device is a holder, or may be among those that were not read.
    fn may_include(&self, device: DeviceId) -> bool {
        self.devices.contains(&device) || self.is_incomplete && !self.ended.contains(&device)
    }
}

/// Returns the holders of a key: the records that store its id, and those that report or have
/// reported it. If the key was imported, they include the records from which it was moved, and
/// those with the name or firmware UUID of any of its computers. A device that has the volume of
/// any copy is also a holder if its report cannot show whether the key is there, and so is another
/// installation on the machine of a copy whose reports a restore has lost. The records that were
/// imported for the key's machine are holders too.
///
/// The result is complete if at most `limit` other devices hold the key or have its volume.
pub(crate) fn key_holders(
    source: &impl Source,
    key: &KeyRecord,
    limit: usize,
) -> Result<KeyHolders, StoreError> {
    let ended = claimants(source, Claim::ended(key.at), usize::MAX)?;
    let mut ended = BTreeSet::from_iter(ended);
    // Without the ended claims and the key's own record, a full page still exceeds the limit.
    let page_size = limit.saturating_add(ended.len() + 2);

    let copies = copies_of(source, key.at.protector, page_size)?;
    let mut devices: BTreeSet<_> = copies.iter().map(|copy| copy.device).collect();
    for id in BTreeSet::from_iter(copies.iter().map(|copy| copy.at.protector)) {
        devices.extend(claimants(source, Claim::key(id), page_size)?);
    }

    let mut is_incomplete = false;
    let mut examined = BTreeSet::new();
    for copy in std::iter::once(key).chain(copies.iter().filter(|copy| copy.at != key.at)) {
        if copy.is_imported() {
            for name in copy.host_names() {
                devices.extend(devices_with_name(source, name, page_size)?);
            }
            for record in copy.records() {
                devices.extend(devices_with_firmware_of(source, record, page_size)?);
            }
        } else if ended.contains(&copy.device) || !examined.insert((copy.device, copy.volume)) {
            continue;
        }

        is_incomplete |= add_volume_holders(source, copy, page_size, &mut devices)?;
        for id in devices_with_firmware_of(source, copy.device, page_size)? {
            if !devices.contains(&id) && has_lost_all_reports(source, id)? {
                devices.insert(id);
            }
        }
    }

    // An imported record cannot make new claims, so the end of its claim also covers the keys that
    // the agent escrows later.
    let mut unrelated = BTreeSet::new();
    if !key.is_imported() {
        unrelated.extend(claimants(source, Claim::unrelated_to(key.device), usize::MAX)?);
    }

    let page_size = page_size.saturating_add(unrelated.len());
    for record in records_imported_for_machine(source, key, &ended, page_size)? {
        if !unrelated.contains(&record) {
            devices.insert(record);
        } else if !devices.contains(&record) {
            ended.insert(record);
        }
    }

    devices.retain(|device| !ended.contains(device));
    devices.insert(key.device);
    is_incomplete |= devices.len() - 1 > limit;
    Ok(KeyHolders { devices, ended, is_incomplete })
}

/// Returns the records under which other keys of the machine of `key` were imported. Such a record
/// never reports, so nothing rules out that its machine has `key` too. There may be more if the
/// result has at least `limit` entries.
fn records_imported_for_machine(
    source: &impl Source,
    key: &KeyRecord,
    ended: &BTreeSet<DeviceId>,
    limit: usize,
) -> Result<BTreeSet<DeviceId>, StoreError> {
    let owner = source.device(key.device)?;

    // The earlier installations of the machine are the records from which it inherits.
    let related = Related::of_device(source, key.device)?.devices.into_iter();
    let mut machines: BTreeSet<_> = related.map(|device| device.id).collect();
    machines.retain(|id| *id == key.device || !ended.contains(id));

    // An imported record describes a whole machine. A device lists only its latest names, and must
    // not shed a restriction by renaming, so its kept claims are searched too.
    let mut volumes = key.volumes();
    let mut names = BTreeSet::new();
    for id in &machines {
        volumes.extend(source.device(*id)?.iter().flat_map(|device| fixed_volumes(device)));
        let claims = claims_from(source, *id)?.kept_claims;
        names.extend(claims.into_iter().map(Claim::import_of_claimed_name));
    }
    for id in claimants(source, Claim::key(key.at.protector), limit)? {
        if !ended.contains(&id) {
            let claimant = source.device(id)?;
            volumes.extend(claimant.and_then(|device| device.volume_with(key.at.protector)));
        }
    }

    let mut records = BTreeSet::new();
    for volume in volumes {
        if is_cloned(source, volume)? {
            continue;
        }
        records.extend(claimants(source, Claim::import_of_volume(volume), limit)?);

        let holders = volume_holders(source, volume.as_bytes(), limit)?;
        let holders = holders.into_iter().map(|(_, id)| id).filter(|id| !ended.contains(id));
        for id in BTreeSet::from_iter(holders.chain([key.device])) {
            machines.insert(id);
            for protector in key_ids_on_volume(source, id, volume)? {
                let imported = key_record(source, protector, KeyVersion::IMPORTED)?;
                records.extend(imported.iter().flat_map(KeyRecord::records));
            }
        }
    }

    // A source may have drive letters, row numbers or other volume ids than the agent, so a
    // different volume id does not rule out that a name is that of the same machine.
    for id in machines {
        let Some(machine) = source.device(id)? else { continue };
        names.extend(machine.host_names().filter_map(Claim::import_of_name));
    }

    for claim in names {
        records.extend(claimants(source, claim, limit)?);
    }

    // A merged record is the same machine, whose users would otherwise get every mail twice.
    if let Some(owner) = owner {
        records.retain(|record| !owner.merged_from.contains(record));
    }
    Ok(records)
}

/// Returns the volumes that identify a machine, which a removable drive does not.
fn fixed_volumes(device: &Device) -> impl Iterator<Item = VolumeId> {
    let fixed = device.volumes.iter().filter(|volume| volume.kind != VolumeKind::RemovableData);
    fixed.map(|volume| volume.id)
}

/// Returns the key ids that a device reports on a volume, and those of the passwords of other tools
/// that it has escrowed for that volume and may have removed since.
fn key_ids_on_volume(
    source: &impl Source,
    device: DeviceId,
    volume: VolumeId,
) -> Result<BTreeSet<ProtectorId>, StoreError> {
    let Some(device) = source.device(device)? else { return Ok(BTreeSet::new()) };
    let mut ids: BTreeSet<_> = device.listed_key_ids_of(volume).collect();

    let mut next = device.foreign_key;
    for _ in 0..MAX_RELATED_DEVICES {
        let Some(at) = next else { break };
        let foreign = referenced_key(source, at)?;
        if foreign.volume == volume {
            ids.insert(at.protector);
        }
        next = foreign.previous;
    }
    Ok(ids)
}

/// Returns true if a device was registered again after a restore, and has not reported since.
fn has_lost_all_reports(source: &impl Source, id: DeviceId) -> Result<bool, StoreError> {
    let has_no_report =
        |device: &Device| device.volumes.iter().all(|volume| volume.compliance.is_none());
    Ok(adopted_certificate_from(source, id)?.is_some()
        && source.device(id)?.is_some_and(|device| has_no_report(&device)))
}

/// Adds the devices that have a volume of the key, and whose reports cannot rule out that the key
/// is there. Examines at most `limit` devices for each volume, and returns true if there may be
/// more.
fn add_volume_holders(
    source: &impl Source,
    key: &KeyRecord,
    limit: usize,
    holders: &mut BTreeSet<DeviceId>,
) -> Result<bool, StoreError> {
    let mut is_incomplete = false;
    for volume in key.volumes() {
        if is_cloned(source, volume)? {
            continue;
        }

        let candidates = volume_holders(source, volume.as_bytes(), limit)?;
        is_incomplete |= candidates.len() == limit;
        for (_, id) in candidates {
            if !holders.contains(&id)
                && let Some(device) = source.device(id)?
                && may_have_key(&device, volume, key)
            {
                holders.insert(id);
            }
        }
    }
    Ok(is_incomplete)
}

/// Returns true if the reports of a device that has `volume` cannot rule out that the key is there.
fn may_have_key(device: &Device, volume: VolumeId, key: &KeyRecord) -> bool {
    // The claims lack a disconnected drive if a preview wrote them, or if they are full.
    let is_listed = device.volume_with(key.at.protector).is_some();
    is_listed || !key.is_reportable() || device.may_have_unlisted_keys(volume)
}

/// Returns [`keys_with_id`], together with those of the password's other id if it has one.
fn copies_of(
    source: &impl Source,
    id: ProtectorId,
    limit: usize,
) -> Result<Vec<KeyRecord>, StoreError> {
    let mut copies = keys_with_id(source, id, limit)?;
    if let Some(other_id) = copies.iter().find_map(|copy| copy.other_id) {
        copies.extend(keys_with_id(source, other_id, limit)?);
    }
    Ok(copies)
}

/// Returns the first `limit` stored keys with an id, which are the foreign copies and then the
/// newest versions, and in any case the imported key.
pub(crate) fn keys_with_id(
    source: &impl Source,
    id: ProtectorId,
    limit: usize,
) -> Result<Vec<KeyRecord>, StoreError> {
    let records = source.range(Table::Keys, id.as_bytes(), &[], limit)?;
    let mut copies: Vec<KeyRecord> = decode_records(Table::Keys, &records)?;

    if copies.len() == limit {
        copies.retain(|copy| copy.at.version != KeyVersion::IMPORTED);
        copies.extend(key_record(source, id, KeyVersion::IMPORTED)?);
    }
    Ok(copies)
}

/// Returns the records that have or had a host name, in any domain. There may be more if the result
/// has at least `limit` entries.
fn devices_with_name(
    source: &impl Source,
    name: &Text,
    limit: usize,
) -> Result<Vec<DeviceId>, StoreError> {
    let Some(claim) = Claim::host_name(name) else { return Ok(Vec::new()) };
    let mut devices = claimants(source, claim, limit)?;

    // Records that never reported are only in the search index, which also lists serial numbers.
    let term = Claim::search(name.as_str());
    let candidates = claimants(source, term, limit)?;
    let is_full = candidates.len() == limit;
    let has_name = |device: &Device| {
        device.host_names().any(|host_name| Claim::search(host_name.as_str()) == term)
    };
    for id in candidates {
        if is_full || source.device(id)?.is_some_and(|device| has_name(&device)) {
            devices.push(id);
        }
    }
    Ok(devices)
}

/// Returns a record, which need not exist any more, and at most `limit` others with its firmware
/// UUID.
fn devices_with_firmware_of(
    source: &impl Source,
    record: DeviceId,
    limit: usize,
) -> Result<Vec<DeviceId>, StoreError> {
    let firmware = match source.device(record)? {
        Some(device) => device.firmware(),
        None => Some(FirmwareUuid::new(record.uuid())),
    };

    let mut devices = vec![record];
    if let Some(uuid) = firmware
        && !is_cloned(source, uuid.as_volume())?
    {
        let holders = volume_holders(source, uuid.as_bytes(), limit)?;
        devices.extend(holders.into_iter().map(|(_, device)| device));
    }
    Ok(devices)
}

/// The keys of other records that some devices hold.
#[derive(Default)]
pub(crate) struct HeldKeys {
    pub(crate) keys: Vec<KeyRecord>,
    /// The keys that they would hold if an administrator had not ended their claims.
    pub(crate) ended: Vec<KeyRecord>,
    /// Whether the search has stopped at its limit.
    pub(crate) is_incomplete: bool,
}

/// Returns the keys of other records among whose holders is one of `records`. The indexes only
/// provide about `limit` candidates, and [`key_holders`] decides.
pub(crate) fn held_keys(
    source: &impl Source,
    records: &[Device],
    limit: usize,
) -> Result<HeldKeys, StoreError> {
    let source = &DeviceCache::new(source);
    let ids: BTreeSet<_> = records.iter().map(|record| record.id).collect();
    let mut candidates = Candidates { source, records: &ids, keys: BTreeMap::new(), limit };
    for record in records {
        candidates.add_claimed_by(record)?;
        candidates.add_unreported_by(record)?;
        candidates.add_on_imported_disks(record)?;
    }

    let mut held = HeldKeys { is_incomplete: candidates.is_full(), ..HeldKeys::default() };
    for key in candidates.keys.into_values() {
        let holders = key_holders(source, &key, MAX_RELATED_DEVICES)?;
        if ids.iter().any(|id| holders.may_include(*id)) {
            held.keys.push(key);
        } else if !ids.is_disjoint(&holders.ended) {
            held.ended.push(key);
        }
    }
    Ok(held)
}

/// Returns the ids of the keys that a machine holds: those that it reports, whether or not they are
/// stored, and then those of other records, including the merged ones.
pub(crate) fn held_key_ids(
    source: &impl Source,
    device: DeviceId,
) -> Result<Vec<ProtectorId>, StoreError> {
    let records = merge_family(source, device)?;
    let held = held_keys(source, &records, MAX_HELD_KEYS)?;

    let mut reported: BTreeSet<_> = records.iter().flat_map(Device::listed_key_ids).collect();
    for ended in &held.ended {
        reported.remove(&ended.at.protector);
    }

    let mut stored: BTreeSet<_> = held.keys.iter().map(|key| key.at.protector).collect();
    for record in &records {
        // An automatic merge cannot be repeated without the device's report.
        let keys = all_keys_of(source, record, MAX_HELD_KEYS)?.into_iter();
        let moved = keys.filter(|key| key.imported_as().is_some_and(|origin| origin != key.device));
        stored.extend(moved.map(|key| key.at.protector));
    }
    Ok(reported.iter().chain(stored.difference(&reported)).copied().collect())
}

/// Returns the keys that `claimant` holds of the record `owner`, or else of any other record.
pub(crate) fn claimed_keys(
    source: &impl Source,
    claimant: DeviceId,
    owner: Option<DeviceId>,
) -> Result<Vec<KeyRecord>, StoreError> {
    let Some(owner) = owner else {
        let record = device_from(source, claimant)?;
        return Ok(held_keys(source, record.as_slice(), MAX_HELD_KEYS)?.keys);
    };

    // The search starts at the owner, so that the claimant cannot hide a claim among many others.
    let mut claimed = Vec::new();
    if let Some(record) = &device_from(source, owner)?.filter(|_| owner != claimant) {
        for key in all_keys_of(source, record, MAX_HELD_KEYS)? {
            if key_holders(source, &key, MAX_RELATED_DEVICES)?.may_include(claimant) {
                claimed.push(key);
            }
        }
    }
    Ok(claimed)
}

/// Returns the ids among the record keys of `table` that a device reports or has reported.
pub(in crate::query) fn claimed_ids(
    source: &impl Source,
    table: Table,
    device: &Device,
    limit: usize,
) -> Result<BTreeSet<ProtectorId>, StoreError> {
    let mut claims = claims_from(source, device.id)?.kept_claims;
    claims.extend(device.listed_key_ids().map(Claim::key));

    // The claim of a key begins with the first four bytes of the key's id.
    let prefixes: BTreeSet<_> = claims.iter().map(|claim| claim.0.split_at(4).0).collect();
    let mut ids = BTreeSet::new();
    for prefix in prefixes {
        for (key, _) in source.range(table, prefix, &[], limit)? {
            ids.extend(keys::key_id(&key).filter(|id| claims.contains(&Claim::key(*id))));
        }
    }
    Ok(ids)
}

/// The keys of other records that `records` may hold.
struct Candidates<'a, S> {
    source: &'a S,
    records: &'a BTreeSet<DeviceId>,
    keys: BTreeMap<KeyRef, KeyRecord>,
    limit: usize,
}

impl<S: Source> Candidates<'_, S> {
    fn is_full(&self) -> bool {
        self.keys.len() >= self.limit
    }

    /// Adds the keys whose ids a record stores or has reported.
    fn add_claimed_by(&mut self, record: &Device) -> Result<(), StoreError> {
        let mut ids = claimed_ids(self.source, Table::Keys, record, self.limit)?;
        let stored = all_keys_of(self.source, record, self.limit)?;
        ids.extend(stored.iter().map(|key| key.at.protector));
        ids.into_iter().try_for_each(|id| self.add(id))
    }

    /// Adds the keys that have or had a name, a volume or the firmware UUID of a record.
    fn add_unreported_by(&mut self, record: &Device) -> Result<(), StoreError> {
        let mut owners = devices_with_firmware_of(self.source, record.id, MAX_RELATED_DEVICES)?;
        owners.extend(record.firmware().map(|uuid| DeviceId::new(uuid.uuid())));

        let mut origins: Vec<_> = owners.iter().copied().map(Claim::import_of_device).collect();
        for name in record.host_names() {
            owners.extend(devices_with_name(self.source, name, self.limit)?);
            origins.extend(Claim::import_of_name(name));
        }

        let volumes = volumes_of_device(self.source, record, None, self.limit)?;
        let volumes: BTreeSet<_> = volumes.iter().map(|volume| volume.id).collect();
        for volume in &volumes {
            let holders = volume_holders(self.source, volume.as_bytes(), MAX_RELATED_DEVICES)?;
            owners.extend(holders.into_iter().map(|(_, holder)| holder));
            origins.push(Claim::import_of_volume(*volume));
        }

        for origin in origins {
            owners.extend(claimants(self.source, origin, self.limit)?);
        }

        for owner in BTreeSet::from_iter(owners) {
            // A merge moves imported keys to another record.
            for merged in merge_family(self.source, owner)? {
                self.add_keys_of(&merged, record, &volumes)?;
            }
        }
        Ok(())
    }

    /// Adds the other keys of the disks for which keys were imported under a record. The keys that
    /// have been moved away from the record must already be candidates.
    fn add_on_imported_disks(&mut self, record: &Device) -> Result<(), StoreError> {
        let mut imports = all_keys_of(self.source, record, self.limit)?;
        imports.extend(self.keys.values().cloned());
        imports.retain(|key| {
            key.at.version == KeyVersion::IMPORTED && key.records().contains(&record.id)
        });

        let mut machines = BTreeSet::new();
        let mut volumes = BTreeSet::new();
        for key in &imports {
            let copies = keys_with_id(self.source, key.at.protector, self.limit)?;
            machines.extend(copies.iter().map(|copy| copy.device));
            machines.extend(claimants(self.source, Claim::key(key.at.protector), self.limit)?);
            for name in key.host_names() {
                machines.extend(devices_with_name(self.source, name, self.limit)?);
            }
            volumes.extend(key.volumes());
        }

        // A key's machine may have only a disk in common with these machines.
        for id in &machines {
            if let Some(machine) = self.source.device(*id)? {
                let reported = volumes_of_device(self.source, &machine, None, self.limit)?;
                volumes.extend(reported.iter().map(|volume| volume.id));
            }
        }
        for volume in &volumes {
            if !is_cloned(self.source, *volume)? {
                let holders = volume_holders(self.source, volume.as_bytes(), self.limit)?;
                machines.extend(holders.into_iter().map(|(_, holder)| holder));
            }
        }

        self.add_with_heirs(machines)?;
        volumes.into_iter().try_for_each(|volume| self.add_on_volume(volume))
    }

    /// Adds the keys of some devices, and of all that inherit from them or are merged with them.
    fn add_with_heirs(&mut self, devices: BTreeSet<DeviceId>) -> Result<(), StoreError> {
        let mut queue = Vec::from_iter(devices.iter().copied());
        let mut seen = devices;

        while let Some(id) = queue.pop().filter(|_| !self.is_full()) {
            self.add_stored_by(id)?;

            let family = merge_family(self.source, id)?;
            let successors = heirs(self.source, &family, &[Extent::Device])?.devices;
            queue.extend(successors.into_iter().filter(|successor| seen.insert(*successor)));
        }
        Ok(())
    }

    /// Adds the keys of the records that have a volume, and the keys that they report on it.
    fn add_on_volume(&mut self, volume: VolumeId) -> Result<(), StoreError> {
        if self.is_full() || is_cloned(self.source, volume)? {
            return Ok(());
        }

        for (_, holder) in volume_holders(self.source, volume.as_bytes(), self.limit)? {
            self.add_stored_by(holder)?;
            for id in key_ids_on_volume(self.source, holder, volume)? {
                self.add(id)?;
            }
        }

        let imported = claimants(self.source, Claim::import_of_volume(volume), self.limit)?;
        imported.into_iter().try_for_each(|record| self.add_stored_by(record))
    }

    /// Adds all keys of a record, including those that a merge has moved to another record.
    fn add_stored_by(&mut self, record: DeviceId) -> Result<(), StoreError> {
        if self.is_full() {
            return Ok(());
        }

        for merged in merge_family(self.source, record)? {
            for key in all_keys_of(self.source, &merged, self.limit)? {
                self.add(key.at.protector)?;
            }
        }
        Ok(())
    }

    /// Adds the keys of `owner` that `holder`, which has `volumes`, may have without reporting
    /// their ids.
    fn add_keys_of(
        &mut self,
        owner: &Device,
        holder: &Device,
        volumes: &BTreeSet<VolumeId>,
    ) -> Result<(), StoreError> {
        let has_lost_reports = has_lost_all_reports(self.source, holder.id)?;

        for key in all_keys_of(self.source, owner, self.limit)? {
            let is_on_volume =
                volumes.contains(&key.volume) && may_have_key(holder, key.volume, &key);
            if key.is_imported() || has_lost_reports || is_on_volume {
                self.add(key.at.protector)?;
            }
        }
        Ok(())
    }

    /// Adds all stored copies of the key with this id.
    fn add(&mut self, id: ProtectorId) -> Result<(), StoreError> {
        if !self.is_full() {
            let mut copies = copies_of(self.source, id, self.limit)?;
            copies.retain(|copy| !self.records.contains(&copy.device));
            self.keys.extend(copies.into_iter().map(|copy| (copy.at, copy)));
        }
        Ok(())
    }
}
