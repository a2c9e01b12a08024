//! Converts the devices of 0.1.0, in which every enrolment under a device id was an *installation*
//! with its own users and groups.
//!
//! A record with one installation takes over that installation's users and groups. A record with
//! several cannot be split, because its keys are encrypted for its id. It becomes a shared record,
//! unless they are all certificates of the configured agent CA: those are one device, which
//! continues the installation that wrote last.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::{DAY_MS, DeviceId, FieldError, GroupName, VolumeId};
use prost::Message;

use super::{SharedDevice, for_each_record};
use crate::query::{
    Source, adopted_certificate_from, all_keys_of, corruption_error, device_groups_from,
    enrolment_from, unknown_certificates_from,
};
use crate::records::{
    Claim, Device, DeviceClaims, DeviceGroups, DeviceUsers, Extent, Inheritance, keys,
};
use crate::txn::Txn;
use crate::{CodecError, Store, StoreError, Table, codec};

/// The prefix in `Table::MarkedDevices` of the devices and installations that were placed.
const PLACED_PREFIX: &[u8] = b"p";
/// The `identity` of a device under whose id several machines have reported alternately.
const SEVERAL_MACHINES: u32 = 2;

// These messages have the fields of 0.1.0 that store.proto now reserves.

#[derive(Message)]
struct OldToken {
    #[prost(bytes, tag = "2")]
    device: Vec<u8>,
}

#[derive(Message)]
struct OldDevice {
    #[prost(uint32, tag = "9")]
    identity: u32,
    #[prost(bytes, tag = "13")]
    installation: Vec<u8>,
}

#[derive(Message)]
struct OldKey {
    #[prost(bytes, tag = "16")]
    installation: Vec<u8>,
    #[prost(uint64, tag = "17")]
    membership: u64,
    #[prost(bool, tag = "940")]
    awaits_placement: bool,
}

#[derive(Message)]
struct OldEnrolment {
    #[prost(message, repeated, tag = "3")]
    memberships: Vec<OldMembership>,
    #[prost(uint32, tag = "5")]
    times: u32,
    #[prost(message, repeated, tag = "9")]
    replaced: Vec<OldReplaced>,
    #[prost(bytes, tag = "10")]
    installation: Vec<u8>,
    #[prost(uint64, tag = "11")]
    membership: u64,
}

#[derive(Message)]
struct OldMembership {
    #[prost(string, tag = "1")]
    group: String,
    #[prost(uint64, tag = "2")]
    since: u64,
}

#[derive(Message)]
struct OldReplaced {
    #[prost(bytes, tag = "3")]
    became: Vec<u8>,
    #[prost(bytes, tag = "4")]
    installation: Vec<u8>,
}

#[derive(Message)]
struct OldGroups {
    #[prost(message, repeated, tag = "940")]
    of_installations: Vec<OldInstallationGroup>,
    #[prost(message, repeated, tag = "941")]
    matches: Vec<OldMatch>,
}

#[derive(Message)]
struct OldInstallationGroup {
    #[prost(bytes, tag = "1")]
    installation: Vec<u8>,
    #[prost(string, tag = "2")]
    group: String,
}

#[derive(Message)]
struct OldMatch {
    #[prost(bytes, tag = "1")]
    imported: Vec<u8>,
}

/// Reads the former fields of a record; all are empty if there is no record.
fn read<M: Message + Default>(
    source: &impl Source,
    table: Table,
    key: &[u8],
) -> Result<M, StoreError> {
    let value = source.value(table, key)?.unwrap_or_default();
    M::decode(value).map_err(CodecError::Malformed).map_err(corruption_error(table))
}

fn invalid(error: FieldError) -> StoreError {
    corruption_error(Table::Devices)(CodecError::Invalid(error))
}

/// Converts all devices, and returns the shared records.
pub(super) fn convert<S: Store>(store: &S) -> Result<Vec<SharedDevice>, StoreError> {
    // A token for one device has no group. The restore revokes all other tokens.
    for_each_record(store, Table::Tokens, |txn, meta, (key, _)| {
        if read::<OldToken>(txn, Table::Tokens, key)?.device.is_empty() {
            return Ok(());
        }
        meta.tokens = meta.tokens.saturating_sub(1);
        txn.remove(Table::Tokens, key)
    })?;
    // The index entries of installations are longer than a hash and a device id.
    for_each_record(store, Table::Claims, |txn, _, (key, _)| {
        if keys::claimant(key).is_some() { Ok(()) } else { txn.remove(Table::Claims, key) }
    })?;
    // An id could have an enrolment or groups before it had a record.
    for table in [Table::Enrolments, Table::DeviceGroups] {
        for_each_record(store, table, |txn, meta, (key, _)| {
            if txn.get(Table::Devices, key)?.is_some() {
                return Ok(());
            }
            let id = DeviceId::from_slice(key).map_err(invalid)?;
            txn.put_device(&Arc::new(Device::new(id, meta.time)))
        })?;
    }
    let mut shared = Vec::new();
    for_each_record(store, Table::Devices, |txn, meta, (key, value)| {
        let device = codec::decode(key, value).map_err(corruption_error(Table::Devices))?;
        shared.extend(convert_device(txn, device, meta.verified_ms() / DAY_MS)?);
        Ok(())
    })?;
    for_each_record(store, Table::MarkedDevices, |txn, meta, (key, _)| {
        meta.unplaced += u64::from(key.starts_with(keys::UNPLACED_PREFIX));
        if key.starts_with(PLACED_PREFIX) { txn.remove(Table::MarkedDevices, key) } else { Ok(()) }
    })?;
    Ok(shared)
}

/// The former fields of all records of one device.
struct OldRecords {
    writer: OldDevice,
    enrolment: OldEnrolment,
    /// The escrowed keys, each with its log index.
    escrowed: Vec<(OldKey, u64)>,
    /// The imported keys, each with the device for which it is encrypted.
    imported: Vec<(OldKey, Option<DeviceId>)>,
    /// Every installation of which any record has a trace.
    installations: BTreeSet<Vec<u8>>,
    /// Whether a token may have been used for the id.
    may_have_enrolled: bool,
}

impl OldRecords {
    fn read(source: &impl Source, device: &Device) -> Result<Self, StoreError> {
        let enrolment: OldEnrolment = read(source, Table::Enrolments, device.id.as_bytes())?;
        let (mut escrowed, mut imported) = (Vec::<(OldKey, u64)>::new(), Vec::new());
        for key in all_keys_of(source, device, usize::MAX)? {
            let old = read(source, Table::Keys, &keys::key(key.at))?;
            match key.is_imported() {
                true => imported.push((old, key.sealed_for)),
                false => escrowed.push((old, key.position.index)),
            }
        }
        let writer: OldDevice = read(source, Table::Devices, device.id.as_bytes())?;
        let mut installations =
            BTreeSet::from([writer.installation.clone(), enrolment.installation.clone()]);
        installations.extend(enrolment.replaced.iter().map(|one| one.installation.clone()));
        installations.extend(escrowed.iter().map(|(key, _)| key.installation.clone()));
        let mut unlisted = unknown_certificates_from(source, device.id)?;
        unlisted.extend(adopted_certificate_from(source, device.id)?);
        installations.extend(unlisted.iter().map(|certificate| certificate.as_bytes().to_vec()));
        installations.retain(|id| !id.is_empty());
        // An enrolment that an earlier restore has lost leaves only traces of its placement.
        let placed = [PLACED_PREFIX, device.id.as_bytes()].concat();
        let may_have_enrolled = enrolment.times > 0
            || !unlisted.is_empty()
            || escrowed.iter().any(|(key, _)| key.awaits_placement)
            || !source.range(Table::MarkedDevices, &placed, &[], 1)?.is_empty();
        Ok(Self { writer, enrolment, escrowed, imported, installations, may_have_enrolled })
    }

    /// Returns true if the installations cannot count as one device.
    fn is_shared(&self) -> bool {
        self.installations.len() > 1
            && (self.may_have_enrolled || self.writer.identity == SEVERAL_MACHINES)
    }

    /// Keeps the users of the last installation, and later ones, from the keys of the others.
    fn withhold_other_keys(&self, users: &mut DeviceUsers, today: u64) {
        let others =
            self.escrowed.iter().filter(|(key, _)| key.installation != self.writer.installation);
        let Some(newest) = others.map(|(_, index)| *index).max() else { return };
        for entry in &mut users.entries {
            entry.keys_after_index = entry.keys_after_index.max(newest);
        }
        // The users of a first report, and a first primary user, would get all existing keys.
        users.counted_until_day = users.counted_until_day.or(Some(today));
        users.has_had_self_service = true;
    }

    /// Returns the device's groups. A group gives access only to the keys that it covered before.
    fn groups(&self, source: &impl Source, device: &Device) -> Result<DeviceGroups, StoreError> {
        let old: OldGroups = read(source, Table::DeviceGroups, device.id.as_bytes())?;
        let mut new = device_groups_from(source, device.id)?;
        for one in &old.matches {
            new.unconfirmed_merges.insert(DeviceId::from_slice(&one.imported).map_err(invalid)?);
        }
        let is_unconfirmed = |id| new.unconfirmed_merges.contains(&id);
        let imported = self.imported.iter().filter(|(_, id)| !id.is_some_and(is_unconfirmed));
        let imported: Vec<_> = imported.map(|(key, _)| key.membership).collect();
        let of_tokens = self.enrolment.memberships.iter().map(|one| {
            let covers_imports = imported.iter().all(|membership| *membership == one.since);
            (&one.group, one.since == self.enrolment.membership, covers_imports)
        });
        let placed = old.of_installations.iter().map(|one| {
            (&one.group, self.installations.contains(&one.installation), imported.is_empty())
        });
        for (group, is_own, covers_imports) in of_tokens.chain(placed) {
            let group: GroupName = group.parse().map_err(invalid)?;
            if new.groups.contains(&group) {
                continue;
            }
            if is_own && !device.is_shared {
                new.add(&group);
                new.without_imports.extend((!covers_imports).then_some(group));
            } else {
                new.restricting.insert(group);
            }
        }
        Ok(new)
    }

    /// Keeps the restrictions that were derived from installations.
    fn keep_restrictions(&self, txn: &mut Txn<'_>, id: DeviceId) -> Result<(), StoreError> {
        // A machine that left the id is marked under its new id, and still has keys under this one.
        // The link is named by the new id, because the inheritance by the shared one may be ended.
        for left in self.enrolment.replaced.iter().filter(|one| !one.became.is_empty()) {
            let became = DeviceId::from_slice(&left.became).map_err(invalid)?;
            let key = keys::inheritance(id, Extent::Device, VolumeId::new(became.uuid()));
            let holders = BTreeSet::from([became]);
            txn.put(Table::Inheritances, &key, codec::encode(&Inheritance { holders }))?;
        }
        for (key, _) in self.escrowed.iter().filter(|(key, _)| key.awaits_placement) {
            let placed = [PLACED_PREFIX, id.as_bytes(), &key.installation].concat();
            if txn.value(Table::MarkedDevices, &placed)?.is_none() {
                txn.put(Table::MarkedDevices, &keys::unplaced_device(id), keys::sequence(0))?;
            }
        }
        Ok(())
    }
}

fn convert_device(
    txn: &mut Txn<'_>,
    mut device: Device,
    today: u64,
) -> Result<Option<SharedDevice>, StoreError> {
    let (id, key) = (device.id, keys::device(device.id));
    let mut old = OldRecords::read(txn, &device)?;
    let records = txn.range(Table::DeviceClaims, &key, &[], usize::MAX)?;
    let reporters = records.iter().filter_map(|(key, _)| key.strip_prefix(id.as_bytes()));
    old.installations.extend(reporters.map(<[u8]>::to_vec));
    // Every run of `setup check` has a new certificate.
    device.is_shared = old.is_shared() && id != DeviceId::SETUP_CHECK;
    let is_continued = old.installations.len() > 1 && !device.is_shared;
    let (mut last, mut others) = (is_continued.then(DeviceClaims::default), Vec::new());
    for (key, value) in &records {
        let claims: DeviceClaims =
            codec::decode(key, value).map_err(corruption_error(Table::DeviceClaims))?;
        txn.remove(Table::DeviceClaims, key)?;
        match key.strip_prefix(id.as_bytes()) == Some(old.writer.installation.as_slice()) {
            true => last = Some(claims),
            false => others.push(claims),
        }
    }
    if let Some(last) = last.as_mut().filter(|_| is_continued) {
        old.withhold_other_keys(&mut last.users, today);
        others.iter_mut().for_each(|other| other.users.entries.clear());
    }
    let reported: Vec<_> = last.into_iter().chain(others).collect();
    let groups = old.groups(txn, &device)?;
    if groups != DeviceGroups::default() {
        txn.put(Table::DeviceGroups, &key, codec::encode(&groups))?;
    }
    old.keep_restrictions(txn, id)?;
    if let Some(enrolment) = enrolment_from(txn, id)? {
        txn.put(Table::Enrolments, &key, codec::encode(&enrolment))?;
    }
    let mut host_names = Vec::new();
    for name in reported.iter().map(|one| &one.host_name).filter(|name| !name.is_empty()) {
        if !host_names.contains(name) {
            host_names.push(name.clone());
        }
        // The help desk still finds the record by the name of each of its machines.
        if device.is_shared && device.search_texts().all(|known| known != name) {
            device.former_host_names.push(name.clone());
            txn.put(Table::Claims, &keys::claim(Claim::search(name.as_str()), id), Bytes::new())?;
        }
    }
    if let Some(claims) = reported.into_iter().reduce(combine) {
        for claim in claims.claims() {
            txn.put(Table::Claims, &keys::claim(claim, id), Bytes::new())?;
        }
        txn.put(Table::DeviceClaims, &key, codec::encode(&claims))?;
    }
    txn.put(Table::Devices, &key, codec::encode(&device))?;
    Ok(device.is_shared.then_some(SharedDevice { id, host_names, lost_groups: groups.restricting }))
}

/// Combines the claims of two installations, so that all their users are still notified, and
/// imported keys keep their restrictions.
fn combine(mut all: DeviceClaims, other: DeviceClaims) -> DeviceClaims {
    all.former_claims
        .extend(other.former_claims.into_iter().chain(Claim::host_name(&other.host_name)));
    all.recovery_keys.extend(other.recovery_keys);
    all.users.requires_assignment |= other.users.requires_assignment;
    for entry in other.users.entries {
        if all.users.entries.iter().all(|known| !known.user.is_same(&entry.user)) {
            all.users.entries.push(entry);
        }
    }
    all
}
