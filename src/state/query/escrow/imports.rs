//! Queries of keys imported from other systems.

use holdfast_core::domain::limits::MAX_RELATED_DEVICES;
use holdfast_core::domain::{
    DeviceId, DeviceScope, KeyVersion, ProtectorId, Text, Timestamp, VolumeId,
};

use crate::bounds::MAX_EXAMINED_LINKS;
use crate::query::holders::name_reuse::ListedMachine;
use crate::query::{
    DeviceCache, SCAN_RECORDS, Source, claimants, deleted_key_from, device_from, has_claim,
    is_in_scope, is_version_3, key_record, key_successor, name_history, newest_key_record,
    read_record, referenced_key,
};
use crate::records::{
    Claim, Device, KeyRecord, KeyRef, Syncs, dns_domain, keys, may_share_domain, moves_imports,
};
use crate::{ImportedHolder, StateMeta, Store, StoreError, SyncStatus, Table};

/// Returns at most `limit` ids of a device's imported keys in id order, starting after `after_key`
/// if given.
pub(crate) fn imports_from(
    source: &impl Source,
    device: DeviceId,
    after_key: Option<ProtectorId>,
    limit: usize,
) -> Result<Vec<ProtectorId>, StoreError> {
    let start = after_key.map(|key| key_successor(&keys::import(device, key))).unwrap_or_default();
    let records = source.range(Table::Imports, device.as_bytes(), &start, limit)?;
    records.iter().map(|(key, _)| imported_key_id(key)).collect()
}

/// Returns the key id in a record key of [`Table::Imports`].
pub(crate) fn imported_key_id(record_key: &[u8]) -> Result<ProtectorId, StoreError> {
    // A key that is too short yields an empty slice, which `from_slice` rejects.
    ProtectorId::from_slice(record_key.get(16..).unwrap_or_default()).map_err(|_| {
        StoreError::Corrupt { table: Table::Imports, problem: "a key is not two ids".to_owned() }
    })
}

/// Returns at most `limit` imported keys of the selected volumes of a device in id order, starting
/// after `after_key` if given.
pub(crate) fn imported_keys_in_scope(
    source: &impl Source,
    device: &Device,
    matches_volume: impl Fn(VolumeId) -> bool,
    mut after_key: Option<ProtectorId>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<KeyRecord>, StoreError> {
    let mut keys = Vec::new();
    while keys.len() < limit {
        let page = imports_from(source, device.id, after_key, SCAN_RECORDS.min(limit))?;
        let Some(last) = page.last() else { break };
        after_key = Some(*last);

        for protector in page {
            let key = referenced_key(source, KeyRef { protector, version: KeyVersion::IMPORTED })?;
            if matches_volume(key.volume) && keys.len() < limit && is_in_scope(source, &key, scope)?
            {
                keys.push(key);
            }
        }
    }
    Ok(keys)
}

/// Returns true if `device` reports a recovery password that was imported for the device
/// `imported`.
pub fn reports_import(
    store: &impl Store,
    device: DeviceId,
    imported: DeviceId,
) -> Result<bool, StoreError> {
    let Some(device) = device_from(store, device)? else { return Ok(false) };
    let keys = imports_from(store, imported, None, SCAN_RECORDS)?;
    Ok(keys.into_iter().any(|key| device.volume_with(key).is_some()))
}

/// Returns the keys that a source may know as those of a computer: those of its record, and of the
/// other imported records with its name. Each record contributes at most `limit` imported keys.
pub fn keys_of_computer(
    store: &impl Store,
    device: DeviceId,
    host_name: &Text,
    limit: usize,
) -> Result<Vec<KeyRef>, StoreError> {
    let mut key_refs = keys_of_device(store, device, limit)?;

    // After the reuse of a name, a key that the source states for `device` may be in another record.
    if let Some(name) = Claim::host_name(host_name)
        && !name_history(store, name)?.reuses.is_empty()
    {
        for record in claimants(store, name.import_of_claimed_name(), MAX_RELATED_DEVICES)? {
            if record != device {
                key_refs.extend(keys_of_device(store, record, limit)?);
            }
        }
    }
    Ok(key_refs)
}

/// Returns the known keys of a device, or of the device into which it was merged: the newest key of
/// each volume, and at most `limit` imported keys.
fn keys_of_device(
    store: &impl Store,
    device: DeviceId,
    limit: usize,
) -> Result<Vec<KeyRef>, StoreError> {
    let device = match device_from(store, device)? {
        Some(Device { id, merged_into: Some(new), .. }) if moves_imports(id, new) => {
            device_from(store, new)?
        }
        device => device,
    };
    let Some(device) = device else { return Ok(Vec::new()) };

    let mut key_refs: Vec<_> = device.volumes.iter().filter_map(|volume| volume.key).collect();
    for protector in imports_from(store, device.id, None, limit)? {
        key_refs.push(KeyRef { protector, version: KeyVersion::IMPORTED });
    }
    Ok(key_refs)
}

/// The ids under which no imported key is stored.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MissingImports {
    /// The ids under which no key is stored, and none was deleted.
    pub unknown: Vec<ProtectorId>,
    /// The ids under which a device or an envelope has stored a key, which may differ from the
    /// source's.
    pub escrowed: Vec<ProtectorId>,
    /// The ids of keys that were deleted deliberately. A continuous import must not read them,
    /// because every full comparison would otherwise undo their deletion.
    pub deleted: Vec<ProtectorId>,
    /// The positions of the ids that are stored, but that the named computer does not hold.
    pub unlisted: Vec<usize>,
}

/// Returns those of `ids` under which no imported key is stored. `host_names` has the computer under
/// which the source lists each id, as far as it is known.
pub fn missing_imports(
    store: &impl Store,
    ids: &[ProtectorId],
    host_names: &[Text],
) -> Result<MissingImports, StoreError> {
    let source = &DeviceCache::new(store);
    let host_names = if is_version_3(source)? { &[] } else { host_names };

    let now = StateMeta::load(store)?.time;

    let mut missing = MissingImports::default();
    for (position, &id) in ids.iter().enumerate() {
        let imported = key_record(store, id, KeyVersion::IMPORTED)?;
        let is_imported = imported.is_some();
        let stored = if is_imported { imported } else { newest_key_record(store, id)? };
        if let Some((key, name)) = stored.as_ref().zip(host_names.get(position))
            && !is_held_at_any_date(source, key, name, now)?
        {
            missing.unlisted.push(position);
        }

        // Anybody can create an envelope, so it must not hide the source's key with its id.
        if is_imported && stored.as_ref().is_some_and(|key| !key.is_from_envelope) {
            continue;
        }

        if deleted_key_from(store, id)?.is_some() {
            missing.deleted.push(id);
            continue;
        }

        if stored.is_some() {
            missing.escrowed.push(id);
        } else {
            missing.unknown.push(id);
        }
    }

    Ok(missing)
}

/// Returns true if a listing under `name` adds no holder, whether its date selects the name's present
/// machine or its first one.
fn is_held_at_any_date(
    source: &impl Source,
    key: &KeyRecord,
    name: &Text,
    now: Timestamp,
) -> Result<bool, StoreError> {
    let stated = DeviceId::of_name(name.as_str());
    let is_held_at = |time| is_held_under_name(source, key, stated, name, time);
    let is_reused = match Claim::host_name(name) {
        Some(claim) => !name_history(source, claim)?.reuses.is_empty(),
        None => false,
    };
    Ok(is_held_at(now)? && (!is_reused || is_held_at(Timestamp::from_millis(1))?))
}

/// What a source's statement that a computer has a stored key adds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListingEffect {
    NewHolder,
    /// The computer holds the key already, but no source has given it this date.
    NewDate,
}

/// Returns what storing a listing would add, if anything.
pub fn listing_effect(
    store: &impl Store,
    holder: &ImportedHolder,
    now: Timestamp,
) -> Result<Option<ListingEffect>, StoreError> {
    let Some(mut key) = key_record(store, holder.key.protector, holder.key.version)? else {
        return Ok(None);
    };

    Ok(if is_version_3(store)? {
        None
    } else if !is_held_by(store, &key, holder)? {
        Some(ListingEffect::NewHolder)
    } else {
        let is_new = key.note_listing(&holder.host_name, holder.created.min(now));
        is_new.then_some(ListingEffect::NewDate)
    })
}

/// Returns true if a key is stored under a computer, or an import has listed it there.
pub(crate) fn is_held_by(
    source: &impl Source,
    key: &KeyRecord,
    holder: &ImportedHolder,
) -> Result<bool, StoreError> {
    if key.is_of_mac() {
        return Ok(key.imported_as() == Some(holder.device)
            || has_claim(source, holder.device, Claim::key(key.at.protector))?);
    }

    is_held_under_name(source, key, holder.device, &holder.host_name, holder.created)
}

/// Returns true if a key is stored under a host name, or an import has listed it there. What other
/// agents report does not count, because their claims may be false. If the name was reused, the
/// listing's computer `stated` and its `time` select the machine.
fn is_held_under_name(
    source: &impl Source,
    key: &KeyRecord,
    stated: DeviceId,
    name: &Text,
    time: Timestamp,
) -> Result<bool, StoreError> {
    // Entra's id of a computer takes the place of a name that is not known.
    let Some(claim) = Claim::host_name(name) else { return Ok(true) };
    if name.as_str().parse::<DeviceId>().is_ok() {
        return Ok(true);
    }

    let machine = ListedMachine::of(source, key, stated, name, time)?;
    let domain = dns_domain(name);
    let is_name = |other: &Text| {
        Claim::host_name(other) == Some(claim)
            && may_share_domain(domain.as_str(), dns_domain(other).as_str())
    };
    let is_stored_under_name = key.host_names().any(is_name)
        || source.device(key.device)?.is_some_and(|record| is_name(&record.host_name));
    if is_stored_under_name && machine.may_be(key.device) {
        return Ok(true);
    }

    for record in claimants(source, claim.import_of_claimed_name(), MAX_EXAMINED_LINKS)? {
        if machine.may_be(record)
            && has_claim(source, record, Claim::key(key.at.protector))?
            && source
                .device(record)?
                .is_some_and(|record| may_share_domain(domain.as_str(), record.dns_domain.as_str()))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the statuses of the sync services, ordered by source and service.
pub fn syncs(store: &impl Store) -> Result<Vec<SyncStatus>, StoreError> {
    syncs_from(store)
}

pub(crate) fn syncs_from(source: &impl Source) -> Result<Vec<SyncStatus>, StoreError> {
    let syncs: Option<Syncs> = read_record(source, Table::Controls, keys::SYNCS)?;
    Ok(syncs.unwrap_or_default().statuses)
}

/// Returns true if the key that was imported under this id came in an envelope.
pub fn is_from_envelope(store: &impl Store, id: ProtectorId) -> Result<bool, StoreError> {
    Ok(key_record(store, id, KeyVersion::IMPORTED)?.is_some_and(|key| key.is_from_envelope))
}
