//! Merges the results of all sources.
//!
//! The keys may not fit in memory, so each step reads them sorted such that the keys that it
//! compares are adjacent. It writes them in the order that the next step needs.

mod computers;
mod macs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_core::domain::{ProtectorId, Timestamp, VolumeId, VolumeKind, may_be_same_domain};

use super::dates::DateColumn;
use super::spill::{Records, SortKey, SpillError, SpillList};
use super::{
    Computer, FoundKey, ImportResult, IncompleteSource, ListedKey, Proposal, RefusedKey, SharedKey,
    SourceLocation, VolumeName,
};
use computers::{SameName, apply_aliases, identifiers_differ};

/// The keys of all sources without duplicates, and the findings about them.
#[derive(Debug, Default)]
pub struct MergedImport {
    /// The keys to import, sorted by id.
    pub keys: SpillList<FoundKey>,
    /// The number of computers in the sources, with or without a key.
    pub computers: usize,
    /// The computers that are not deleted and have no recovery key.
    pub without_key: SpillList<Computer>,
    /// The records that should hold a recovery key but cannot be imported.
    pub refused: SpillList<RefusedKey>,
    /// Signs that a source holds more keys than it returned.
    pub incomplete: SpillList<IncompleteSource>,
    /// Informational notes for the administrator.
    pub notes: SpillList<String>,
    /// The columns that seem to hold fields, and await a confirmation.
    pub proposals: Vec<Proposal>,
    /// The keys that a source lists without their secret and no other provides, sorted by id.
    pub listed: SpillList<ListedKey>,
    /// The keys that the sources have below several computers.
    pub shared: SpillList<SharedKey>,
}

/// The numbers that the notes about a merge report.
#[derive(Default)]
struct Counts {
    without_computer: u64,
    redated: u64,
    several_system_volumes: u64,
    repeated: u64,
    only_device_id: u64,
    shared_names: u64,
}

/// Merges the import results after the last source was read: resolves computer names, and removes
/// duplicate keys within and across sources. An id with two different keys is refused at each of
/// its locations.
pub fn merge(results: ImportResult) -> Result<MergedImport, SpillError> {
    let ImportResult { keys, computers, refused, incomplete, notes, listed, aliases, .. } = results;
    let mut counts = Counts { redated: results.redated, ..Counts::default() };
    let keys = resolve_dates(keys, &results.date_columns)?;
    let ResolvedListings { keys, withheld: listed } = resolve_listed(keys, listed, &refused)?;

    let keys = apply_aliases(
        keys,
        &aliases,
        |key| key.computer.clone(),
        |key, target| key.computer = target,
    )?;
    let listed = apply_aliases(
        listed,
        &aliases,
        |key| key.computer.clone(),
        |key, target| key.computer = target,
    )?;
    let computers =
        apply_aliases(computers, &aliases, Computer::clone, |computer, target| *computer = target)?;
    let refused = apply_aliases(
        refused,
        &aliases,
        |key: &RefusedKey| Computer { name: key.computer.clone(), ..Computer::default() },
        |key, target| key.computer = target.name,
    )?;
    let mac_keys = apply_aliases(
        resolve_dates(results.mac_keys, &results.date_columns)?,
        &aliases,
        |key| key.computer.clone(),
        |key, target| key.computer = target,
    )?;
    drop(aliases);

    let mut merged = MergedImport {
        keys: SpillList::sorted(by_id),
        without_key: SpillList::sorted(Computer::add_to_sort_key),
        refused,
        incomplete,
        notes,
        listed,
        proposals: results.proposals,
        ..MergedImport::default()
    };

    let computers = merged.add_macs(mac_keys, &results.keyless_macs, computers)?;
    let keys = normalise_domains(keys, &computers)?;
    let keys = merged.remove_duplicates(keys, &mut counts)?;
    let mut holders = SpillList::sorted(Computer::add_name_to_sort_key);
    let keys = merged.refuse_ambiguous(keys, &mut holders)?;
    merged.add_by_computer(keys, &holders, &computers, &mut counts)?;

    counts.add_notes(&mut merged.notes);
    merged.report_incomplete()?;
    merged.check()?;
    Ok(merged)
}

/// Gives each key with an ambiguous date the time that its column's order implies, if any.
fn resolve_dates(
    keys: SpillList<FoundKey>,
    columns: &[DateColumn],
) -> Result<SpillList<FoundKey>, SpillError> {
    if !columns.iter().any(DateColumn::has_ambiguous_dates) {
        return Ok(keys);
    }

    let mut resolved = keys.empty_like();
    for key in keys.iter() {
        let mut key = key?;
        if let Some(date) = key.ambiguous_date.take() {
            key.created = columns.get(date.column).and_then(|column| column.resolve(date));
        }
        resolved.push(key);
    }

    Ok(resolved)
}

fn by_id(found_key: &FoundKey, key: &mut SortKey<'_>) {
    key.id(found_key.protector).flag(found_key.is_from_envelope).number(found_key.location.line);
}

/// Sorts by the secret first, then records with an id before those without, then the most complete
/// and the newest record.
fn by_secret(found_key: &FoundKey, key: &mut SortKey<'_>) {
    let Computer { name, domain, .. } = &found_key.computer;
    key.text(found_key.key.expose_secret())
        .flag(found_key.protector.is_none())
        .id(found_key.protector)
        .flag(found_key.is_from_envelope);
    key.flag(found_key.deleted).flag(name.is_empty()).flag(is_unnamed(&found_key.computer));
    key.flag(domain.is_empty());
    for identifier in found_key.computer.identifiers() {
        key.flag(identifier.is_empty());
    }
    key.flag(found_key.repaired.is_some());
    newest_first(found_key.created, key);
    key.text(name);
}

/// Sorts by host name, then by computer and volume, with the newest key of each volume first.
fn by_volume(found_key: &FoundKey, key: &mut SortKey<'_>) {
    found_key.computer.add_name_to_sort_key(key);
    found_key.computer.add_to_sort_key(key);
    let is_label = matches!(found_key.volume, Some(VolumeName::Label(_)));
    key.flag(is_label);
    match &found_key.volume {
        None => key.uuid(None),
        Some(VolumeName::Guid(id)) => key.uuid(Some(VolumeId::as_bytes(id))),
        Some(VolumeName::Label(label)) => key.text(label),
    };
    newest_first(found_key.created, key);
}

fn newest_first(created: Option<Timestamp>, key: &mut SortKey<'_>) {
    // Keys without a time sort last. Inverting the bits of the time makes later times sort first.
    key.flag(created.is_none()).number(!created.unwrap_or_default().as_millis());
}

/// The result of matching the keys with the listings of their ids.
struct ResolvedListings {
    keys: SpillList<FoundKey>,
    /// The listed keys that no source provides, not even in a refused record.
    withheld: SpillList<ListedKey>,
}

/// Matches the keys with the listings of their ids. A key without a computer takes its metadata
/// from its listing. A listing that has no key is returned as withheld.
fn resolve_listed(
    keys: SpillList<FoundKey>,
    listed: SpillList<ListedKey>,
    refused: &SpillList<RefusedKey>,
) -> Result<ResolvedListings, SpillError> {
    if listed.is_empty() {
        return Ok(ResolvedListings { keys, withheld: listed });
    }

    let mut refused_ids = SpillList::<ProtectorId>::sorted(|id, key| _ = key.id(Some(*id)));
    for refused in refused.iter() {
        refused_ids.extend(refused?.protector);
    }

    let mut completed = keys.empty_like();
    let mut withheld = listed.empty_like();
    let keys = keys.into_sorted(by_id)?;
    let mut keys = keys.iter();
    let mut listed = listed.iter();
    let mut refused_ids = refused_ids.iter();

    // All three lists are sorted by id, so they can be walked together.
    while let Some(mut listing) = listed.next().transpose()? {
        let id = listing.protector;

        // If an id is listed several times, use its last listing.
        while let Some(later) = listed.next_if(|later| later.protector == id)? {
            listing = later;
        }

        while let Some(key) = keys.next_if(|key| key.protector < Some(id))? {
            completed.push(key);
        }

        if keys.peek()?.is_none_or(|key| key.protector != Some(id)) {
            if !refused_ids.skip_to(&id)? {
                withheld.push(listing);
            }
            continue;
        }

        while let Some(mut key) = keys.next_if(|key| key.protector == Some(id))? {
            if key.computer.name.is_empty() {
                key.computer.clone_from(&listing.computer);
                key.volume_kind = listing.volume_kind;
                key.volume = key.volume.or_else(|| listing.volume.clone());
                key.created = key.created.or(listing.created);
            }
            completed.push(key);
        }
    }

    for key in keys {
        completed.push(key?);
    }
    Ok(ResolvedListings { keys: completed, withheld })
}

/// Normalises the domain of each key's computer. Both lists are sorted by host name, and the result
/// is sorted by secret.
fn normalise_domains(
    keys: SpillList<FoundKey>,
    computers: &SpillList<Computer>,
) -> Result<SpillList<FoundKey>, SpillError> {
    let mut computers = computers.iter();
    let mut normalised = SpillList::sorted(by_secret);
    let mut group = SameName::read(&mut computers)?;

    for key in keys.iter() {
        let mut key = key?;
        let name = key.computer.name.to_lowercase();
        while group.as_ref().is_some_and(|group| group.name < name) {
            group = SameName::read(&mut computers)?;
        }

        if let Some(group) = group.as_ref().filter(|group| group.name == name) {
            group.normalise(&mut key.computer);
        }

        key.deleted |= key.computer.deleted;
        normalised.push(key);
    }

    Ok(normalised)
}

impl MergedImport {
    /// Keeps one copy of each key: with its id if any source has one, and with the most complete
    /// metadata. The keys are sorted by secret, and the result is sorted by id.
    fn remove_duplicates(
        &mut self,
        keys: SpillList<FoundKey>,
        counts: &mut Counts,
    ) -> Result<SpillList<FoundKey>, SpillError> {
        let mut keys = keys.iter();
        let mut distinct = SpillList::sorted(by_id);

        // The sort order puts the best copy of a key first. Following copies with the same id or
        // without an id are merged into it.
        while let Some(mut key) = keys.next().transpose()? {
            while let Some(mut duplicate) = keys.next_if(|next| {
                next.key == key.key && (next.protector == key.protector || next.protector.is_none())
            })? {
                counts.repeated += 1;
                key.fill_from(&mut duplicate);
                if are_different(&key.computer, &duplicate.computer) {
                    key.other_computers.push((duplicate.computer.clone(), duplicate.created));
                    self.shared.push(SharedKey {
                        location: duplicate.location,
                        protector: key.protector,
                        kept: key.computer.clone(),
                        other: duplicate.computer,
                    });
                } else if duplicate.created.is_some_and(|created| key.is_other_date(created)) {
                    // The name may have passed to another machine between the two dates.
                    key.other_computers.push((key.computer.clone(), duplicate.created));
                }
            }
            distinct.push(key);
        }

        Ok(distinct)
    }

    /// Refuses the keys whose id appears with several different secrets. The keys are sorted by id,
    /// and the remaining ones are returned sorted by volume. Their other computers are added to
    /// `holders`.
    fn refuse_ambiguous(
        &mut self,
        keys: SpillList<FoundKey>,
        holders: &mut SpillList<Computer>,
    ) -> Result<SpillList<FoundKey>, SpillError> {
        let mut keys = keys.iter();
        let mut remaining = SpillList::sorted(by_volume);
        while let Some(first) = keys.next().transpose()? {
            // Anybody can create an envelope, so its key must not get another key refused. Such
            // keys are sorted last, and the servers keep them all.
            let has_same_id = |key: &FoundKey| {
                key.protector.is_some() && key.protector == first.protector && !key.is_from_envelope
            };
            if let Some(next) = keys.peek()?
                && next.is_from_envelope
                && next.protector == first.protector
            {
                let (location, other) = (&next.location, &first.location);
                self.notes.push(format!(
                    "{location}: its envelope has another key with the id of the key at {other}. \
                     Both are kept."
                ));
            }
            let Some(second) = keys.peek()?.filter(|key| has_same_id(key)) else {
                holders.extend(first.other_computers.iter().map(|(computer, _)| computer.clone()));
                remaining.push(first);
                continue;
            };
            let second_location = second.location.clone();

            self.refuse_as_different(&first, &second_location);
            while let Some(key) = keys.next_if(has_same_id)? {
                // Each refusal names the location of another key with the same id.
                let other =
                    if key.location == first.location { &second_location } else { &first.location };
                self.refuse_as_different(&key, other);
            }
        }

        Ok(remaining)
    }

    /// Refuses a key because the one with the same id at `other` has a different secret.
    fn refuse_as_different(&mut self, key: &FoundKey, other: &SourceLocation) {
        self.refused.push(RefusedKey {
            location: key.location.clone(),
            computer: key.computer.name.clone(),
            protector: key.protector,
            reason: format!(
                "differs from the key with the same id at {other}: find out which one is right"
            ),
        });
    }

    /// Adds the keys, which are sorted by volume, counts the computers, and lists those without a
    /// key. The `holders`, which are sorted by name, have a key that is kept under another computer.
    fn add_by_computer(
        &mut self,
        keys: SpillList<FoundKey>,
        holders: &SpillList<Computer>,
        computers: &SpillList<Computer>,
        counts: &mut Counts,
    ) -> Result<(), SpillError> {
        let mut keys = keys.iter();
        let mut holders = holders.iter();
        let mut computers = computers.iter();
        while let Some(group) = SameName::read(&mut computers)? {
            let mut owners = BTreeSet::new();
            while let Some(holder) =
                holders.next_if(|next| next.name.to_lowercase() <= group.name)?
            {
                if holder.name.to_lowercase() == group.name {
                    owners.insert(KeyOwner::of(&holder));
                }
            }
            while let Some(key) = keys.peek()? {
                let name = key.computer.name.to_lowercase();
                if name > group.name {
                    break;
                }
                if name == group.name {
                    owners.insert(KeyOwner::of(&key.computer));
                }
                self.add_next_computer(&mut keys, counts)?;
            }

            self.computers += group.computers.len();
            counts.shared_names += u64::from(group.has_several_machines());
            for computer in group.computers {
                if !computer.deleted && !owners.iter().any(|owner| owner.may_be(&computer)) {
                    self.without_key.push(computer);
                }
            }
        }

        while keys.peek()?.is_some() {
            self.add_next_computer(&mut keys, counts)?;
        }

        Ok(())
    }

    /// Adds the keys of one computer. Clears the disclosed flag of each key that a newer key of the
    /// same volume has replaced, because it needs no rotation. If a key has no volume id, this is
    /// done only for the operating system volume, since a computer may have several volumes of the
    /// other kinds.
    fn add_next_computer(
        &mut self,
        keys: &mut Records<'_, FoundKey>,
        counts: &mut Counts,
    ) -> Result<(), SpillError> {
        let Some(computer) = keys.peek()?.map(|key| key.computer.clone()) else {
            return Ok(());
        };

        // Keys without a computer may come from different computers, so none replaces another.
        let has_name = !computer.name.is_empty();
        let mut newest = None;
        let mut system_volume = None;
        let mut has_several = false;
        while let Some(mut key) = keys.next_if(|key| key.computer == computer)? {
            let is_system = key.volume_kind == VolumeKind::OperatingSystem;
            if has_name && !key.is_from_envelope && (key.volume.is_some() || is_system) {
                // Each volume's newest key comes first, so start again when the volume changes.
                newest.take_if(|(volume, _)| *volume != key.volume);
                let (_, newest_time) =
                    newest.get_or_insert_with(|| (key.volume.clone(), key.created));
                let is_replaced = key.created.is_some() && key.created < *newest_time;
                if is_replaced {
                    key.disclosed = false;
                }
            }

            if has_name
                && is_system
                && let Some(volume) = &key.volume
            {
                let first_volume = system_volume.get_or_insert_with(|| volume.clone());
                has_several |= first_volume != volume;
            }

            counts.without_computer += u64::from(!has_name && key.protector.is_some());
            counts.only_device_id += u64::from(super::fields::is_guid(&computer.name));
            self.keys.push(key);
        }

        counts.several_system_volumes += u64::from(has_several);
        Ok(())
    }

    /// Reports the sources that withhold keys, and an import that has found nothing at all.
    fn report_incomplete(&mut self) -> Result<(), SpillError> {
        let mut counts: BTreeMap<WithholdingSource, u64> = BTreeMap::new();
        for listed in self.listed.iter() {
            let ListedKey { location, remedy, .. } = listed?;
            *counts.entry(WithholdingSource { source: location.source, remedy }).or_default() += 1;
        }

        for (WithholdingSource { source, remedy }, count) in counts {
            let symptom = format!("recovery keys that it lists without their secret: {count}");
            self.incomplete.push(IncompleteSource { source, symptom, remedy });
        }

        if self.keys.is_empty() && self.refused.is_empty() && self.incomplete.is_empty() {
            self.incomplete.push(IncompleteSource {
                source: "all sources".into(),
                symptom: "no recovery keys were found or recognised".to_owned(),
                remedy: "a source with the keys themselves, read by an account that may see them. \
                         If a column has keys, name it with --column key=NAME"
                    .to_owned(),
            });
        }

        Ok(())
    }

    fn check(&self) -> Result<(), SpillError> {
        let Self { keys, without_key, refused, incomplete, notes, listed, shared, .. } = self;
        keys.check()?;
        without_key.check()?;
        refused.check()?;
        incomplete.check()?;
        notes.check()?;
        listed.check()?;
        shared.check()
    }
}

/// A source that lists keys without their secret, and what it needs to return them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WithholdingSource {
    source: Arc<str>,
    remedy: String,
}

/// What distinguishes a computer that has a key from others with the same host name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyOwner {
    /// The domain in lower case.
    domain: String,
    identifiers: [String; 3],
}

impl KeyOwner {
    fn of(computer: &Computer) -> Self {
        Self {
            domain: computer.domain.to_lowercase(),
            identifiers: computer.identifiers().map(String::clone),
        }
    }

    /// Returns true if nothing that is known about `computer` contradicts this owner.
    fn may_be(&self, computer: &Computer) -> bool {
        let identifiers_agree = computer
            .identifiers()
            .into_iter()
            .zip(&self.identifiers)
            .all(|(value, own)| value.is_empty() || value == own);
        identifiers_agree && may_be_same_domain(&computer.domain.to_lowercase(), &self.domain)
    }
}

impl Counts {
    fn add_notes(&self, notes: &mut SpillList<String>) {
        let findings = [
            (
                self.without_computer,
                "keys without a computer, which can be found only by their ids",
                "",
            ),
            (
                self.redated,
                "recovery objects that were created more than a day from the time in their name",
                " The time in the name is imported, unless it is the later one.",
            ),
            (
                self.several_system_volumes,
                "computers with keys of several volumes that are all listed as operating system \
                 volumes",
                " Some may be data volumes, because Active Directory does not record the kind.",
            ),
            (
                self.repeated,
                "records that repeat a key, for example after a computer was deleted and joined \
                 again",
                " Each key is imported once.",
            ),
            (
                self.shared_names,
                "computer names that the sources use for several serial numbers or device ids",
                " Each becomes a device of its own, also if it is one machine that was joined \
                 again.",
            ),
            (
                self.only_device_id,
                "keys whose computer is known only by its device id",
                " Either the device was deleted, or the list of devices is not among the sources.",
            ),
        ];

        for (count, subject, advice) in findings {
            if count > 0 {
                notes.push(format!("{subject}: {count}.{advice}"));
            }
        }
    }
}

/// Returns true if a computer is known only by Entra's device id, or not at all.
fn is_unnamed(computer: &Computer) -> bool {
    computer.name.is_empty() || super::fields::is_guid(&computer.name)
}

/// Returns true if two records name different computers. One of them may lack the domain.
fn are_different(computer: &Computer, other: &Computer) -> bool {
    if is_unnamed(computer) || is_unnamed(other) {
        return false;
    }

    let has_domains = !computer.domain.is_empty() && !other.domain.is_empty();
    let domains_differ = has_domains && !computer.domain.eq_ignore_ascii_case(&other.domain);
    !computer.name.eq_ignore_ascii_case(&other.name)
        || identifiers_differ(computer.identifiers(), other.identifiers())
        || domains_differ
}

impl FoundKey {
    /// Returns true if no listing under the key's own computer is within a day of `time`. Sources
    /// state only the day, or use another time zone.
    fn is_other_date(&self, time: Timestamp) -> bool {
        let own = self.other_computers.iter().filter(|(computer, _)| *computer == self.computer);
        let mut dates = own.map(|(_, created)| *created).chain([self.created]).flatten();
        dates.all(|date| date.min(time).plus_days(1) <= date.max(time))
    }

    /// Fills in missing metadata from a duplicate of the same key.
    fn fill_from(&mut self, other: &mut Self) {
        self.package = self.package.take().or(other.package.take());
        self.user = self.user.take().or(other.user.take());
        self.created = self.created.or(other.created);
        // `max` prefers a GUID to a label, and either to `None`. A GUID identifies the volume best.
        self.volume = self.volume.take().max(other.volume.take());
        self.disclosed |= other.disclosed;

        // The operating system kind is also the default for an unknown kind, so the duplicate's
        // kind takes precedence over it.
        if self.volume_kind == VolumeKind::OperatingSystem {
            self.volume_kind = other.volume_kind;
        }
    }
}
