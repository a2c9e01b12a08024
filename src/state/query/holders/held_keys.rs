//! The opposite of the search for holders: the keys of other records that a machine restricts.
//!
//! The indexes provide candidates, and the search for holders decides about each of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast_core::domain::limits::{MAX_HELD_KEYS, MAX_RELATED_DEVICES, MAX_RESTRICTING_DEVICES};
use holdfast_core::domain::{DeviceId, KeyVersion, ProtectorId, Text, VolumeId};

use super::direct::{Connection, DirectHolders};
use super::identifiers::{claimed_ids, copies_of, firmware_of};
use super::names::{name_claims, namesakes};
use super::search::Search;
use crate::bounds::MAX_VERIFIED_HOLDERS;
use crate::query::devices::links::HeldKeys;
use crate::query::{
    DeviceCache, Source, all_keys_of, claimants, device_from, is_cloned, is_version_3,
    merge_family, read_record, version3, volume_holders, volumes_of_device,
};
use crate::records::{Claim, Device, Extent, Inheritance, KeyRecord, KeyRef, keys};
use crate::{StoreError, Table};

/// The number of records that one lookup reads: the machine itself, the others that may have an id,
/// and one more to show that the id belongs to a crowd.
const PAGE_SIZE: usize = MAX_RELATED_DEVICES + 2;

/// How a machine is connected with the key of another record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRelation {
    /// The machine holds the key.
    Held(Connection),
    /// A holder of the key inherits from the machine.
    Inherited(Connection),
    /// An administrator has declared that the machine lacks the key.
    Ended,
}

/// The keys of other records that a machine restricts, or did until its claim was ended.
#[derive(Default)]
pub(in crate::query) struct RestrictedKeys {
    pub(in crate::query) keys: Vec<(KeyRecord, KeyRelation)>,
    /// The ids that more than [`MAX_RELATED_DEVICES`] records have, and that were not followed.
    pub(in crate::query) crowded_ids: BTreeSet<SharedId>,
    /// Whether the search has stopped at a limit of [`Effort::Bounded`].
    is_incomplete: bool,
}

/// An id that several records may have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::query) enum SharedId {
    /// A volume id or a firmware UUID, as devices report it.
    Volume(VolumeId),
    HostName(String),
    Claim(Claim),
}

impl SharedId {
    /// Returns the records that have the id. There may be more if they are at least `limit`.
    pub(in crate::query) fn records(
        &self,
        source: &impl Source,
        limit: usize,
    ) -> Result<Vec<DeviceId>, StoreError> {
        match self {
            Self::Volume(id) => {
                let holders = volume_holders(source, id.as_bytes(), limit)?;
                Ok(holders.into_iter().map(|(_, holder)| holder).collect())
            }
            Self::HostName(name) => {
                namesakes(source, &Text::name("host_name", name).unwrap_or_default(), limit)
            }
            Self::Claim(claim) => claimants(source, *claim, limit),
        }
    }
}

/// How much work a search may do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::query) enum Effort {
    /// For commands, which must not occupy the state machine.
    Bounded,
    /// For evidence, in which nobody may hide a key behind many others.
    Unbounded,
}

impl Effort {
    const fn limit(self, bound: usize) -> usize {
        match self {
            Self::Bounded => bound,
            Self::Unbounded => usize::MAX,
        }
    }
}

/// Returns the keys of other records that `records`, which are one machine, restrict.
pub(in crate::query) fn restricted_keys(
    source: &impl Source,
    records: &[Device],
    effort: Effort,
) -> Result<RestrictedKeys, StoreError> {
    let source = &DeviceCache::new(source);
    let ids: BTreeSet<_> = records.iter().map(|record| record.id).collect();

    let mut candidates = Candidates::new(source, effort.limit(MAX_HELD_KEYS));
    let machines = candidates.add_machines(ids.clone())?;
    let described = candidates.described_by(&machines)?;
    candidates.add_machines(described)?;

    let is_incomplete = candidates.is_full();
    let mut found =
        RestrictedKeys { keys: Vec::new(), crowded_ids: candidates.crowded_ids, is_incomplete };
    let mut budget = effort.limit(MAX_VERIFIED_HOLDERS);
    for key in candidates.keys.into_values().filter(|key| !ids.contains(&key.device)) {
        if budget == 0 {
            found.is_incomplete = true;
            break;
        }
        if let Some(relation) = relation_to(source, &key, &ids, &mut budget)? {
            found.keys.push((key, relation));
        }
    }
    Ok(found)
}

/// Returns how the records `ids` are connected with a key. Subtracts the number of records that were
/// visited from `budget`.
fn relation_to(
    source: &impl Source,
    key: &KeyRecord,
    ids: &BTreeSet<DeviceId>,
    budget: &mut usize,
) -> Result<Option<KeyRelation>, StoreError> {
    // Most candidates are held directly, which needs only the first step of the search.
    let direct = DirectHolders::of(source, key, MAX_RESTRICTING_DEVICES)?;
    *budget = budget.saturating_sub(direct.holdings.len());
    if let Some(holding) = direct.holdings.iter().find(|holding| ids.contains(&holding.device)) {
        return Ok(Some(KeyRelation::Held(holding.connection)));
    }

    let search = Search::of_key(source, key, MAX_RESTRICTING_DEVICES)?;
    *budget = budget.saturating_sub(search.connections.len());
    let find = |connections: &BTreeMap<DeviceId, Connection>| {
        ids.iter().find_map(|id| connections.get(id).copied())
    };
    let former = claimants(source, Claim::moved_away(key.at), usize::MAX)?;
    let is_ended = search.ended.iter().chain(&former).any(|id| ids.contains(id));

    Ok(find(&search.holders)
        .map(KeyRelation::Held)
        .or_else(|| find(&search.connections).map(KeyRelation::Inherited))
        .or_else(|| is_ended.then_some(KeyRelation::Ended)))
}

/// Returns the keys of other records that one of `records` holds.
pub(crate) fn held_keys(source: &impl Source, records: &[Device]) -> Result<HeldKeys, StoreError> {
    if is_version_3(source)? {
        return version3::held_keys(source, records);
    }

    let found = restricted_keys(source, records, Effort::Bounded)?;
    let is_incomplete = found.is_incomplete || !found.crowded_ids.is_empty();
    let mut held = HeldKeys { is_incomplete, ..HeldKeys::default() };
    for (key, relation) in found.keys {
        match relation {
            KeyRelation::Held(_) => held.keys.push(key),
            KeyRelation::Ended => held.ended.push(key),
            KeyRelation::Inherited(_) => {}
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
    let held = held_keys(source, &records)?;

    let mut reported: BTreeSet<_> = records.iter().flat_map(Device::listed_key_ids).collect();
    for ended in &held.ended {
        reported.remove(&ended.at.protector);
    }

    let mut stored: BTreeSet<_> = held.keys.iter().map(|key| key.at.protector).collect();
    for record in &records {
        // Also include the imported keys that were moved here from another record, because an
        // automatic merge cannot be repeated without the device's report.
        let keys = all_keys_of(source, record, MAX_HELD_KEYS)?.into_iter();
        let moved = keys.filter(|key| key.imported_as().is_some_and(|origin| origin != key.device));
        stored.extend(moved.map(|key| key.at.protector));
    }
    Ok(reported.iter().chain(stored.difference(&reported)).copied().collect())
}

/// Returns the keys of the record `owner` that `claimant` holds. If `owner` is `None`, returns the
/// keys that it holds of any other record.
pub(crate) fn claimed_keys(
    source: &impl Source,
    claimant: DeviceId,
    owner: Option<DeviceId>,
) -> Result<Vec<KeyRecord>, StoreError> {
    if is_version_3(source)? {
        return version3::claimed_keys(source, claimant, owner);
    }

    let source = &DeviceCache::new(source);
    let Some(owner) = owner else {
        return Ok(held_keys(source, device_from(source, claimant)?.as_slice())?.keys);
    };

    // The search starts at the owner, so that the claimant cannot hide a claim among many others.
    let mut claimed = Vec::new();
    if owner != claimant
        && let Some(record) = source.device(owner)?
    {
        for key in all_keys_of(source, &record, MAX_HELD_KEYS)? {
            let search = Search::of_key(source, &key, MAX_RESTRICTING_DEVICES)?;
            let may_hold = search.related.truncated && !search.ended.contains(&claimant);
            if may_hold || search.holders.contains_key(&claimant) {
                claimed.push(key);
            }
        }
    }
    Ok(claimed)
}

/// Which of a record's stored keys are candidates. A greater selection includes a lesser one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Selection {
    /// A name connects only the keys that an operator has supplied.
    Imported,
    All,
}

/// The keys that a machine may restrict. Each record and each id is examined once.
struct Candidates<'a, S> {
    source: &'a S,
    /// Maximum number of keys, and of examined records.
    limit: usize,
    keys: BTreeMap<KeyRef, KeyRecord>,
    /// The number of keys that were read but not selected. They count towards the limit.
    skipped: usize,
    /// The records whose stored keys have been added.
    owners: BTreeMap<DeviceId, Selection>,
    /// The records for which all keys that they may hold directly have been added.
    machines: BTreeSet<DeviceId>,
    key_ids: BTreeSet<ProtectorId>,
    crowded_ids: BTreeSet<SharedId>,
}

impl<'a, S: Source> Candidates<'a, S> {
    const fn new(source: &'a S, limit: usize) -> Self {
        Self {
            source,
            limit,
            keys: BTreeMap::new(),
            skipped: 0,
            owners: BTreeMap::new(),
            machines: BTreeSet::new(),
            key_ids: BTreeSet::new(),
            crowded_ids: BTreeSet::new(),
        }
    }

    fn is_full(&self) -> bool {
        self.keys.len() + self.skipped >= self.limit || self.owners.len() > self.limit
    }

    /// Returns the records that have an id, or none if they are a crowd.
    fn records_with(&mut self, id: SharedId) -> Result<Vec<DeviceId>, StoreError> {
        if self.crowded_ids.contains(&id) {
            return Ok(Vec::new());
        }

        let records = id.records(self.source, PAGE_SIZE)?;
        if records.len() < PAGE_SIZE {
            return Ok(records);
        }
        self.crowded_ids.insert(id);
        Ok(Vec::new())
    }

    /// Returns the devices and the imported records that have a volume.
    fn records_with_volume(&mut self, volume: VolumeId) -> Result<Vec<DeviceId>, StoreError> {
        if is_cloned(self.source, volume)? {
            return Ok(Vec::new());
        }

        let mut records = self.records_with(SharedId::Volume(volume))?;
        records.extend(self.records_with(SharedId::Claim(Claim::import_of_volume(volume)))?);
        Ok(records)
    }

    /// Adds the keys that `records` and all their heirs may hold directly. Returns these records.
    fn add_machines(&mut self, records: BTreeSet<DeviceId>) -> Result<Vec<Device>, StoreError> {
        let mut added = Vec::new();
        let mut queue = VecDeque::from_iter(records);
        while !self.is_full()
            && let Some(id) = queue.pop_front()
        {
            for record in merge_family(self.source, id)? {
                if self.machines.insert(record.id) {
                    queue.extend(self.add_held_by(&record)?);
                    added.push(record);
                }
            }
        }
        Ok(added)
    }

    /// Adds the keys that a record may hold directly. Returns the record's heirs.
    fn add_held_by(&mut self, record: &Device) -> Result<Vec<DeviceId>, StoreError> {
        let volumes = volumes_of_device(self.source, record, None, self.limit)?;
        let firmware = firmware_of(self.source, record.id)?;

        let mut heirs = Vec::new();
        let mut owners = vec![record.id];
        owners.extend(firmware.map(|id| DeviceId::new(id.uuid())));
        for volume in volumes.iter().map(|volume| volume.id).chain(firmware) {
            for other in self.records_with_volume(volume)? {
                owners.push(other);
                if inherits(self.source, other, volume, record.id)? {
                    heirs.push(other);
                }
            }
        }

        for name in name_claims(self.source, record)? {
            owners.extend(self.records_with(SharedId::Claim(name.import_of_claimed_name()))?);
        }

        self.add_claimed_by(record)?;
        for owner in owners {
            self.add_keys_of(owner, Selection::All)?;
        }
        for name in record.host_names() {
            for namesake in self.records_with(SharedId::HostName(name.to_string()))? {
                self.add_keys_of(namesake, Selection::Imported)?;
            }
        }
        Ok(heirs)
    }

    /// Adds the keys whose ids a record lists, and for an imported record the other keys of their
    /// volumes.
    fn add_claimed_by(&mut self, record: &Device) -> Result<(), StoreError> {
        for id in claimed_ids(self.source, Table::Keys, record, self.limit)? {
            self.add_copies_of(id)?;

            let import = self.keys.get(&KeyRef { protector: id, version: KeyVersion::IMPORTED });
            if record.id.is_name_derived()
                && let Some(owner) = import.map(|key| key.device)
            {
                self.add_stored_by(owner, Selection::All)?;
            }
        }
        Ok(())
    }

    /// Adds the keys that are or were stored under a machine's records, or that its sources list.
    fn add_keys_of(&mut self, owner: DeviceId, selection: Selection) -> Result<(), StoreError> {
        for record in merge_family(self.source, owner)? {
            let is_added = self.owners.get(&record.id).is_some_and(|added| *added >= selection);
            if is_added || self.is_full() {
                continue;
            }

            self.owners.insert(record.id, selection);
            self.add_stored_by(record.id, selection)?;
            if record.id.is_name_derived() {
                self.add_claimed_by(&record)?;
            }
            for target in self.records_with(SharedId::Claim(Claim::import_of_device(record.id)))? {
                for member in merge_family(self.source, target)? {
                    self.add_stored_by(member.id, selection)?;
                }
            }
        }
        Ok(())
    }

    fn add_stored_by(&mut self, id: DeviceId, selection: Selection) -> Result<(), StoreError> {
        let Some(record) = self.source.device(id)? else { return Ok(()) };
        for key in all_keys_of(self.source, &record, self.limit)? {
            if selection == Selection::All || key.is_imported() {
                self.add_copies_of(key.at.protector)?;
            } else {
                self.skipped += 1;
            }
        }
        Ok(())
    }

    fn add_copies_of(&mut self, id: ProtectorId) -> Result<(), StoreError> {
        if !self.is_full() && self.key_ids.insert(id) {
            let copies = copies_of(self.source, id, self.limit)?;
            self.keys.extend(copies.into_iter().map(|copy| (copy.at, copy)));
        }
        Ok(())
    }

    /// Returns the machines that the imported ones among `records` may describe. The keys of
    /// `records` must have been added.
    fn described_by(&mut self, records: &[Device]) -> Result<BTreeSet<DeviceId>, StoreError> {
        let ids: BTreeSet<_> = records.iter().map(|record| record.id).collect();
        let is_own_import =
            |key: &&KeyRecord| key.imported_as().is_some() && !key.records().is_disjoint(&ids);
        let imports: Vec<_> = self.keys.values().filter(is_own_import).cloned().collect();

        let mut key_ids: BTreeSet<_> = imports.iter().map(|key| key.at.protector).collect();
        let mut names: Vec<_> = imports.iter().flat_map(KeyRecord::host_names).collect();
        for record in records.iter().filter(|record| record.id.is_name_derived()) {
            key_ids.extend(claimed_ids(self.source, Table::Keys, record, self.limit)?);
            names.extend(record.host_names());
        }

        let copies = self.keys.values().filter(|key| key_ids.contains(&key.at.protector));
        let mut described: BTreeSet<_> = copies.map(|copy| copy.device).collect();
        for id in key_ids {
            described.extend(self.records_with(SharedId::Claim(Claim::key(id)))?);
        }
        for name in names {
            described.extend(self.records_with(SharedId::HostName(name.to_string()))?);
        }
        for key in &imports {
            let mut volumes = key.volumes();
            for record in key.records() {
                volumes.extend(firmware_of(self.source, record)?);
            }
            for volume in volumes {
                described.extend(self.records_with_volume(volume)?);
            }
        }
        Ok(described)
    }
}

/// Returns true if `heir` may inherit from `predecessor` through a volume.
fn inherits(
    source: &impl Source,
    heir: DeviceId,
    volume: VolumeId,
    predecessor: DeviceId,
) -> Result<bool, StoreError> {
    for extent in Extent::ALL {
        let entry = keys::inheritance(heir, extent, volume);
        if let Some(Inheritance { holders }) = read_record(source, Table::Inheritances, &entry)?
            && (holders.is_empty() || holders.contains(&predecessor))
        {
            return Ok(true);
        }
    }
    Ok(false)
}
