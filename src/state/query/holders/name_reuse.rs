//! Decides which of the machines that have had a name a record or an imported key belongs to.
//!
//! A key is the later machine's if it is dated after the reuse, and is on no volume of an earlier
//! machine. A record that a source identifies only by the name is split accordingly.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::limits::MAX_NAME_REUSES;
use holdfast_core::domain::{AuditRecord, DeviceId, KeyVersion, Text, Timestamp, VolumeId};

use super::claim_limit::has_claim;
use super::names::{name_history, namesakes};
use crate::bounds::MAX_EXAMINED_LINKS;
use crate::query::{
    Source, claimants, claims_from, imports_from, is_cloned, is_version_3, key_record,
    merge_family, read_record, records_named_from, referenced_key,
};
use crate::records::{
    Claim, Device, KeyRecord, KeyRef, NameHistory, NameReuse, dns_domain, is_label, keys,
    may_share_domain,
};
use crate::{ImportedHolder, Rejection, StateMeta, StoreError, Table};

/// The record for a key that a source states for a computer.
pub(crate) struct ImportRoute {
    pub(crate) record: DeviceId,
    /// The name's history, if the record has to be added to it.
    pub(crate) history: Option<(Claim, NameHistory)>,
}

/// Returns the record for a key of the computer `stated`. `current` is the record that has the
/// computer's name after all renamings, and is the result unless the name was reused. `is_stored` is
/// true if that record exists.
pub(crate) fn route_import(
    source: &impl Source,
    stated: DeviceId,
    (current, is_stored): (DeviceId, bool),
    host_name: &Text,
    time: Timestamp,
    volume: Option<VolumeId>,
) -> Result<ImportRoute, StoreError> {
    let unchanged = ImportRoute { record: current, history: None };
    let Some(name) = Claim::host_name(host_name) else { return Ok(unchanged) };
    let mut history = name_history(source, name)?;
    if history.reuses.is_empty() {
        return Ok(unchanged);
    }

    let domain = dns_domain(host_name);
    let mut sides = Vec::new();
    for reuse in history.reuses.iter_mut().filter(|reuse| reuse.applies_in(&domain)) {
        let is_earlier =
            !may_follow(time, reuse.since) || has_volume(source, &reuse.earlier, volume)?;
        sides.push((reuse, is_earlier));
    }

    let is_of_earlier_machine = sides.iter().any(|(reuse, _)| reuse.earlier.contains(&current));
    let fits =
        |id| sides.iter().all(|(reuse, is_earlier)| reuse.earlier.contains(&id) == *is_earlier);
    // A machine that was renamed to the reused name can have keys from before the reuse.
    let brings_old_keys = !is_of_earlier_machine
        && source.device(current)?.is_some_and(|record| record.renamed_with.is_some());

    let record = if !is_stored && !is_of_earlier_machine {
        current
    } else if !fits(current) && !brings_old_keys && is_name_only(stated, host_name) {
        let reuses = sides.iter().filter(|(_, is_earlier)| !is_earlier).count();
        // A machine whose first key arrived before its reuse was declared has a lower number.
        let mut record = record_of_machine(source, stated, host_name, reuses)?;
        for number in 1..=reuses {
            let id = record_of_machine(source, stated, host_name, number)?;
            if fits(id) && source.device(id)?.is_some() {
                record = id;
            }
        }
        record
    } else {
        return Ok(unchanged);
    };

    let mut has_changed = false;
    for (reuse, is_earlier) in sides {
        has_changed |= is_earlier && reuse.earlier.insert(record);
    }
    Ok(ImportRoute { record, history: has_changed.then_some((name, history)) })
}

/// Returns true if a key that arrives after `since`, and that its source dates at `time`, may be
/// newer than `since`. Sources state only the day, or use another time zone.
fn may_follow(time: Timestamp, since: Timestamp) -> bool {
    time.plus_days(1) > since
}

/// The one of a name's machines under which a source lists a stored key.
#[derive(Default)]
pub(in crate::query) struct ListedMachine {
    /// The machine's side of each reuse that the listing decides.
    sides: Vec<Side>,
}

/// Where a machine stands in one reuse of its name.
struct Side {
    earlier_records: BTreeSet<DeviceId>,
    is_earlier: bool,
}

impl ListedMachine {
    /// Finds the machine of a listing for the computer `stated` that is dated at `time`.
    pub(in crate::query) fn of(
        source: &impl Source,
        key: &KeyRecord,
        stated: DeviceId,
        host_name: &Text,
        time: Timestamp,
    ) -> Result<Self, StoreError> {
        let Some(name) = Claim::host_name(host_name) else { return Ok(Self::default()) };
        let history = name_history(source, name)?;
        if history.reuses.is_empty() || !time.is_set() {
            return Ok(Self::default());
        }

        let current = record_after_renaming(source, stated, host_name)?;
        let is_stored = source.device(current)?.is_some();
        let route = route_import(source, stated, (current, is_stored), host_name, time, None)?;
        let history = route.history.map_or(history, |(_, changed)| changed);

        // A lost machine's own keys can have late dates, so only a date after the key's own shows
        // that its disk has moved on. The date of an agent's key says nothing about its machine.
        let is_new_listing = time > key.escrowed_at.min(arrival(source, key)?);

        let domain = dns_domain(host_name);
        let mut sides = Vec::new();
        for reuse in history.reuses {
            let is_earlier = reuse.earlier.contains(&route.record);
            let decides = if is_earlier {
                key.is_imported()
            } else {
                is_new_listing || !reuse.earlier.contains(&key.device)
            };
            if reuse.applies_in(&domain) && decides {
                sides.push(Side { earlier_records: reuse.earlier, is_earlier });
            }
        }
        Ok(Self { sides })
    }

    /// Returns true if a record with the name may be this machine's.
    pub(in crate::query) fn may_be(&self, record: DeviceId) -> bool {
        self.sides.iter().all(|side| side.earlier_records.contains(&record) == side.is_earlier)
    }
}

/// Returns the record for a computer whose id a source has derived from its name. It differs
/// from `stated` if a renaming has given that name to a record, or taken it from `stated`.
pub(crate) fn record_after_renaming(
    source: &impl Source,
    stated: DeviceId,
    host_name: &Text,
) -> Result<DeviceId, StoreError> {
    if is_version_3(source)? || stated != DeviceId::of_name(host_name.as_str()) {
        return Ok(stated);
    }

    let is_renamed_to = |record: &&Device| {
        record.renamed_with.is_some()
            && record.host_name.as_str().eq_ignore_ascii_case(host_name.as_str())
    };
    if let Some(record) = records_named_from(source, host_name)?.iter().find(is_renamed_to) {
        return Ok(record.id);
    }

    skip_renamed(source, stated, host_name)
}

/// Returns true if a source identifies a computer by nothing but its name.
fn is_name_only(record: DeviceId, host_name: &Text) -> bool {
    let name = host_name.as_str();
    let short_name = name.split_once('.').map_or(name, |(short, _)| short);
    [name, short_name].into_iter().any(|name| DeviceId::of_name(name) == record)
}

/// Returns the id of the record for the machine that got the name of `stated` at its `reuses`th
/// reuse.
fn record_of_machine(
    source: &impl Source,
    stated: DeviceId,
    host_name: &Text,
    reuses: usize,
) -> Result<DeviceId, StoreError> {
    skip_renamed(source, DeviceId::of_name(&format!("{stated}/machine/{reuses}")), host_name)
}

/// Returns `id`, unless its record was renamed from `host_name`. The result is then the id for the
/// next computer with that name.
fn skip_renamed(
    source: &impl Source,
    mut id: DeviceId,
    host_name: &Text,
) -> Result<DeviceId, StoreError> {
    while source.device(id)?.is_some_and(|record| {
        record.renamed_with.is_some()
            && !record.host_name.as_str().eq_ignore_ascii_case(host_name.as_str())
    }) {
        id = DeviceId::of_name(&format!("{id}/successor"));
    }
    Ok(id)
}

/// Returns true if a volume id identifies a disk of one of `records`.
fn has_volume(
    source: &impl Source,
    records: &BTreeSet<DeviceId>,
    volume: Option<VolumeId>,
) -> Result<bool, StoreError> {
    let Some(volume) = volume.filter(|id| !is_label(*id)) else { return Ok(false) };
    for &record in records {
        if has_claim(source, record, Claim::import_of_volume(volume))?
            || source.value(Table::VolumeHolders, &keys::volume_holder(volume, record))?.is_some()
        {
            return Ok(!is_cloned(source, volume)?);
        }
    }
    Ok(false)
}

/// The effects of declaring that a name was reused.
pub(crate) struct ReusePlan {
    pub(crate) name: Claim,
    pub(crate) since: Timestamp,
    /// The name's history with the reuse.
    pub(crate) history: NameHistory,
    /// The later machine's keys that are stored under an earlier record, each with its new record.
    pub(crate) moves: Vec<(KeyRecord, DeviceId)>,
    /// The later machine's records that exist already.
    pub(crate) later: Vec<DeviceId>,
    /// The further listings of keys under the name, which may select another machine now.
    pub(crate) listings: Vec<ImportedHolder>,
}

/// Plans the declaration that another machine has had the name of `device` since a time, which
/// defaults to that of its lost mark or its retirement.
pub(crate) fn plan_name_reuse(
    source: &impl Source,
    meta: &StateMeta,
    device: &Device,
    since: Option<Timestamp>,
) -> Result<Result<ReusePlan, Rejection>, StoreError> {
    let marked_at = device.lost.as_ref().or(device.retired.as_ref()).map(|mark| mark.at);
    let Some(since) = since.or(marked_at) else { return Ok(Err(Rejection::NameStillInUse)) };
    let Some(name) = device.host_names().next().and_then(Claim::host_name) else {
        return Ok(Err(Rejection::NameNotReusable));
    };

    // A time that is not after the last reuse corrects that reuse.
    let mut history = name_history(source, name)?;
    let domain = &device.dns_domain;
    let last_index = history.reuses.iter().rposition(|reuse| reuse.applies_in(domain));
    let corrected = last_index
        .filter(|index| history.reuses.get(*index).is_some_and(|last| since <= last.since))
        .map(|index| history.reuses.remove(index));

    let previous: Vec<_> = history.reuses.iter().filter(|reuse| reuse.applies_in(domain)).collect();
    if since > meta.time || previous.iter().any(|reuse| since <= reuse.since) {
        return Ok(Err(Rejection::ImplausibleReuseTime));
    }
    let records = records_with_name(source, device, name)?;
    if history.reuses.len() >= MAX_NAME_REUSES || records.len() > MAX_EXAMINED_LINKS {
        return Ok(Err(Rejection::NameNotReusable));
    }

    // After a restore, the keys without a date have arrived again, and the mark followed them.
    let was_restored = meta.lost_periods.last().is_some_and(|period| period.until > since);
    let undated_since = marked_at.filter(|_| was_restored).map_or(since, |at| at.max(since));
    let mut machines = Machines::divide(source, records, since, undated_since)?;
    if !machines.earlier.contains(&device.id) && device.first_seen >= since {
        return Ok(Err(Rejection::ImplausibleReuseTime));
    }

    machines.earlier.insert(device.id);
    machines.earlier.extend(previous.iter().flat_map(|reuse| &reuse.earlier));
    machines.keep_earlier_of(corrected);
    machines.add_merged_records(source)?;

    let reuses = previous.len() + 1;
    let Machines { records, earlier, later_keys } = machines;
    let mut moves = Vec::new();
    for key in later_keys {
        let mut stated = [key.corrected_to, key.sealed_for].into_iter().flatten();
        if earlier.contains(&key.device)
            && Claim::host_name(&key.host_name) == Some(name)
            && let Some(stated) = stated.find(|id| is_name_only(*id, &key.host_name))
        {
            let target = record_of_machine(source, stated, &key.host_name, reuses)?;
            moves.push((key, target));
        }
    }

    let listings = listings_under(source, &records, name)?;
    let later = records.into_keys().filter(|id| !earlier.contains(id)).collect();
    history.reuses.push(NameReuse { since, domain: domain.clone(), earlier });
    Ok(Ok(ReusePlan { name, since, history, moves, later, listings }))
}

/// Returns a listing for each date that the imported keys of `records` remember for `name`.
fn listings_under(
    source: &impl Source,
    records: &BTreeMap<DeviceId, Device>,
    name: Claim,
) -> Result<Vec<ImportedHolder>, StoreError> {
    let mut listings = Vec::new();
    for record in records.values() {
        let mut ids = claims_from(source, record.id)?.listed_keys;
        ids.extend(imports_from(source, record.id, None, usize::MAX)?);

        for id in ids {
            let Some(key) = key_record(source, id, KeyVersion::IMPORTED)? else { continue };
            let dates = key.listed_dates.iter().find(|dates| dates.name == name);
            let mut names = record.host_names().chain(key.host_names());
            let host_name = names.find(|other| Claim::host_name(other) == Some(name));
            let Some((dates, host_name)) = dates.zip(host_name) else { continue };

            // Use the source's id if it is known, so that the machine gets no second record.
            let mut stated =
                [key.corrected_to, key.sealed_for, Some(record.id)].into_iter().flatten();
            let device = stated
                .find(|id| is_name_only(*id, host_name))
                .unwrap_or_else(|| DeviceId::of_name(host_name.as_str()));
            listings.extend([dates.first, dates.last].map(|created| ImportedHolder {
                key: key.at,
                device,
                host_name: host_name.clone(),
                serial_number: Text::default(),
                created,
            }));
        }
    }
    Ok(listings)
}

/// Returns the records that have or had the name of `device` in its domain, and the records that are
/// merged with them. There are more than [`MAX_EXAMINED_LINKS`] if some are missing.
fn records_with_name(
    source: &impl Source,
    device: &Device,
    name: Claim,
) -> Result<BTreeMap<DeviceId, Device>, StoreError> {
    let page_size = MAX_EXAMINED_LINKS + 1;
    let mut ids = namesakes(source, &device.host_name, page_size)?;
    ids.extend(claimants(source, name.import_of_claimed_name(), page_size)?);

    let is_complete = ids.len() < page_size;
    let mut records = BTreeMap::new();
    for id in ids {
        let is_elsewhere = source.device(id)?.is_some_and(|record| {
            !may_share_domain(record.dns_domain.as_str(), device.dns_domain.as_str())
        });
        if !(is_elsewhere && is_complete) {
            records.extend(merge_family(source, id)?.into_iter().map(|record| (record.id, record)));
        }
    }
    Ok(records)
}

/// The records with one name, divided between the earlier machines and the later one.
struct Machines {
    records: BTreeMap<DeviceId, Device>,
    earlier: BTreeSet<DeviceId>,
    /// The imported keys of the later machine, under any of the records.
    later_keys: Vec<KeyRecord>,
}

impl Machines {
    fn divide(
        source: &impl Source,
        records: BTreeMap<DeviceId, Device>,
        since: Timestamp,
        undated_since: Timestamp,
    ) -> Result<Self, StoreError> {
        let mut earlier = BTreeSet::new();
        let mut earlier_volumes = BTreeSet::new();
        let mut earlier_ids = BTreeSet::new();
        let mut newer_keys = Vec::new();
        for record in records.values() {
            let imports = imports_from(source, record.id, None, usize::MAX)?;
            if record.first_seen < since && (imports.is_empty() || record.has_agent()) {
                earlier.insert(record.id);
                earlier_volumes.extend(record.volumes.iter().map(|volume| volume.id));
                earlier_ids.extend(record.listed_key_ids());
            }

            for protector in imports {
                let at = KeyRef { protector, version: KeyVersion::IMPORTED };
                let key = referenced_key(source, at)?;
                let is_newer = match key.source_time() {
                    Some(time) => may_follow(time, since) && arrival(source, &key)? >= since,
                    None => key.escrowed_at >= undated_since,
                };
                if is_newer {
                    newer_keys.push(key);
                } else {
                    earlier.extend(key.imported_as());
                    earlier_volumes.extend(key.volumes());
                }
            }
        }

        // A lost machine can still replace its keys.
        let mut later_keys = Vec::new();
        for key in newer_keys {
            let mut is_earlier = earlier_ids.contains(&key.at.protector);
            for volume in key.volumes().intersection(&earlier_volumes) {
                is_earlier |= !is_label(*volume) && !is_cloned(source, *volume)?;
            }

            if is_earlier {
                earlier.extend(key.imported_as());
            } else {
                later_keys.push(key);
            }
        }
        Ok(Self { records, earlier, later_keys })
    }

    /// Keeps those earlier records of a corrected reuse that its new time says nothing about.
    fn keep_earlier_of(&mut self, corrected: Option<NameReuse>) {
        for id in corrected.into_iter().flat_map(|reuse| reuse.earlier) {
            if self.records.get(&id).is_none_or(|record| record.lost.is_some()) {
                self.earlier.insert(id);
            }
        }
    }

    /// Counts a record as earlier if it is merged with an earlier one.
    fn add_merged_records(&mut self, source: &impl Source) -> Result<(), StoreError> {
        for id in self.earlier.clone() {
            self.earlier.extend(merge_family(source, id)?.iter().map(|record| record.id));
        }
        Ok(())
    }
}

/// Returns when a key was imported. If the audit record of that is archived, the key's date stands
/// in, which is never later.
fn arrival(source: &impl Source, key: &KeyRecord) -> Result<Timestamp, StoreError> {
    let sequence = keys::sequence(key.audit.sequence.saturating_add(1));
    let record: Option<AuditRecord> = read_record(source, Table::Audit, &sequence)?;
    Ok(record.map_or(key.escrowed_at, |record| record.time))
}
