//! Merges the results of all sources.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use holdfast_core::domain::{ProtectorId, Timestamp, VolumeKind};

use super::directory::REQUIRED_RIGHTS;
use super::{
    Computer, FoundKey, ImportResult, IncompleteSource, RefusedKey, SharedKey, SourceLocation,
    VolumeName,
};

/// Merges the import results after the last source was read: resolves computer names, and removes
/// duplicate keys within and across sources. An id with two different keys is refused at each of
/// its locations. Afterwards the keys are sorted by id.
pub fn merge(results: &mut ImportResult) {
    resolve_computer_names(results);
    normalise_domains(results);
    let (keys, shared) = (&mut results.keys, &mut results.shared);
    // Keep one copy of each key: with its id if any source has one, and with the most complete
    // metadata.
    keys.sort_unstable_by(|one, other| dedup_order(one).cmp(&dedup_order(other)));
    let records = keys.len();
    keys.dedup_by(|next, kept| {
        let is_same =
            next.key == kept.key && (next.protector == kept.protector || next.protector.is_none());
        if is_same {
            if are_different(&kept.computer, &next.computer) {
                shared.push(SharedKey {
                    location: next.location.clone(),
                    protector: kept.protector,
                    kept: kept.computer.clone(),
                    other: next.computer.clone(),
                });
            }
            kept.fill_from(next);
        }
        is_same
    });
    keys.sort_unstable_by_key(|found| (found.protector, found.location.line));
    let repeated = records - keys.len();
    refuse_ambiguous(results);
    clear_superseded_disclosures(&mut results.keys);
    let is_alone = |found: &&FoundKey| found.computer.name.is_empty() && found.protector.is_some();
    let alone = results.keys.iter().filter(is_alone).count();
    if alone > 0 {
        results.notes.push(format!(
            "keys without a computer, which can be found only by their ids: {alone}."
        ));
    }
    note_assumptions(results);
    note_counts(results, repeated);
    for id in results.refused.iter().filter_map(|refused| refused.protector) {
        results.listed.remove(&id);
    }
    let mut missing: BTreeMap<(Arc<str>, &str), u64> = BTreeMap::new();
    for listed in results.listed.values() {
        let source = Arc::clone(&listed.location.source);
        let count = missing.entry((source, listed.remedy)).or_default();
        *count = count.saturating_add(1);
    }
    let missing = missing.into_iter().map(|((source, remedy), count)| IncompleteSource {
        source,
        symptom: format!("recovery keys that it lists without their secret: {count}"),
        remedy: remedy.to_owned(),
    });
    results.incomplete.extend(missing);
    if results.keys.is_empty() && results.refused.is_empty() && results.incomplete.is_empty() {
        let what = "no recovery keys were found".to_owned();
        results.incomplete.push(IncompleteSource {
            source: "all sources".into(),
            symptom: what,
            remedy: REQUIRED_RIGHTS.to_owned(),
        });
    }
}

/// Returns true if a computer is known only by Entra's device id, or not at all.
fn is_unnamed(computer: &Computer) -> bool {
    computer.name.is_empty() || super::fields::is_guid(&computer.name)
}

/// Returns true if two records name different computers. One of them may lack the domain.
fn are_different(one: &Computer, other: &Computer) -> bool {
    let has_domains = !one.domain.is_empty() && !other.domain.is_empty();
    !is_unnamed(one)
        && !is_unnamed(other)
        && (!one.name.eq_ignore_ascii_case(&other.name)
            || has_domains && !one.domain.eq_ignore_ascii_case(&other.domain))
}

/// Adds notes about the records that repeat a key, and about the computers that have no name.
fn note_counts(results: &mut ImportResult, repeated: usize) {
    if repeated > 0 {
        results.notes.push(format!(
            "records that repeat a key, for example after a computer was deleted and joined again: {repeated}. Each key is imported once."
        ));
    }
    let keys = results.keys.iter();
    let unnamed = keys.filter(|found| super::fields::is_guid(&found.computer.name)).count();
    if unnamed > 0 {
        results.notes.push(format!(
            "keys whose computer is known only by its device id: {unnamed}. Either the device was deleted, or the list of devices is not among the sources."
        ));
    }
}

/// Adds notes about the times and the volume kinds that the import had to choose.
fn note_assumptions(results: &mut ImportResult) {
    if results.redated > 0 {
        results.notes.push(format!(
            "recovery objects that were created more than a day from the time in their name: {}. The time in the name is imported, unless it is the later one.",
            results.redated
        ));
    }
    let mut volumes: BTreeMap<&Computer, BTreeSet<&VolumeName>> = BTreeMap::new();
    for found in results.keys.iter().filter(|found| !found.computer.name.is_empty()) {
        if let (VolumeKind::OperatingSystem, Some(volume)) = (found.volume_kind, &found.volume) {
            volumes.entry(&found.computer).or_default().insert(volume);
        }
    }
    let several = volumes.values().filter(|volumes| volumes.len() > 1).count();
    if several > 0 {
        results.notes.push(format!(
            "computers with keys of several volumes that are all listed as operating system volumes: {several}. Some may be data volumes, because Active Directory does not record the kind."
        ));
    }
}

/// Returns the computers of a merged import result that are not deleted and have no recovery key.
/// The match allows for sources that write a domain as `CORP` or as `corp.example`, or omit it.
pub fn computers_without_key(results: &ImportResult) -> Vec<&Computer> {
    let plain =
        |computer: &Computer| (computer.name.to_lowercase(), computer.domain.to_lowercase());
    let with_key: BTreeSet<_> = results.keys.iter().map(|found| plain(&found.computer)).collect();
    let begins = |name: &str, domain: String| {
        let from = (name.to_owned(), domain);
        let next = with_key.range(&from..).next();
        next.is_some_and(|(name, domain)| *name == from.0 && domain.starts_with(&from.1))
    };
    let has_key = |computer: &Computer| {
        let (name, domain) = plain(computer);
        let is = |domain: &str| with_key.contains(&(name.clone(), domain.to_owned()));
        is(&domain)
            || is("")
            || match domain.split_once('.') {
                Some((short, _)) => is(short),
                None if domain.is_empty() => begins(&name, domain),
                None => begins(&name, format!("{domain}.")),
            }
    };
    results.computers.iter().filter(|computer| !computer.deleted && !has_key(computer)).collect()
}

/// Normalises the domain of each computer, because sources write the same domain as `CORP` or
/// `corp.example`, or omit it. Otherwise one computer would become several devices, and the help
/// desk would have to choose between them.
fn normalise_domains(results: &mut ImportResult) {
    let short = |domain: &str| domain.split('.').next().unwrap_or_default().to_lowercase();
    let long = results.computers.iter().filter(|computer| computer.domain.contains('.'));
    let names = long.map(|one| ((one.name.to_lowercase(), short(&one.domain)), one.domain.clone()));
    let names: BTreeMap<_, _> = names.collect();
    rename_all(results, |computer| {
        if !computer.domain.contains('.')
            && let Some(domain) =
                names.get(&(computer.name.to_lowercase(), short(&computer.domain)))
        {
            computer.domain.clone_from(domain);
        }
    });
    let (plain, named): (Vec<_>, Vec<_>) =
        results.computers.iter().partition(|one| one.domain.is_empty());
    if plain.is_empty() || named.is_empty() {
        return;
    }
    // `None` marks a name that occurs in several domains.
    let mut only: BTreeMap<String, Option<Computer>> = BTreeMap::new();
    for one in named {
        let known = only.entry(one.name.to_lowercase()).or_insert_with(|| Some(one.clone()));
        known.take_if(|known| !known.domain.eq_ignore_ascii_case(&one.domain));
    }
    rename_all(results, |computer| {
        if computer.domain.is_empty()
            && let Some(Some(known)) = only.get(&computer.name.to_lowercase())
        {
            computer.name.clone_from(&known.name);
            computer.domain.clone_from(&known.domain);
        }
    });
}

fn rename_all(results: &mut ImportResult, rename: impl Fn(&mut Computer)) {
    let computers = mem::take(&mut results.computers).into_iter().map(|mut computer| {
        rename(&mut computer);
        computer
    });
    results.computers = computers.collect();
    results.keys.iter_mut().for_each(|found| rename(&mut found.computer));
}

fn resolve_computer_names(results: &mut ImportResult) {
    let known_as = mem::take(&mut results.aliases);
    let rename = |computer: Computer| known_as.get(&computer).cloned().unwrap_or(computer);
    if !known_as.is_empty() {
        results.computers = mem::take(&mut results.computers).into_iter().map(rename).collect();
    }
    for found in &mut results.keys {
        if let Some(listed) = found.protector.and_then(|id| results.listed.remove(&id))
            && found.computer.name.is_empty()
        {
            found.computer = listed.computer;
            found.volume_kind = listed.volume_kind;
            found.volume = found.volume.take().or(listed.volume);
            found.created = found.created.or(listed.created);
        }
        found.computer = rename(mem::take(&mut found.computer));
        found.deleted |= found.computer.deleted;
    }
    for listed in results.listed.values_mut() {
        listed.computer = rename(mem::take(&mut listed.computer));
    }
    for refused in &mut results.refused {
        let computer = Computer { name: mem::take(&mut refused.computer), ..Computer::default() };
        refused.computer = rename(computer).name;
    }
}

/// Returns the sort key for deduplication: the secret first, then records with an id before those
/// without, then the most complete and the newest record.
fn dedup_order(found: &FoundKey) -> impl Ord {
    let Computer { name, domain, .. } = &found.computer;
    let is_nameless = (name.is_empty(), is_unnamed(&found.computer));
    let lacks = (found.deleted, is_nameless, domain.is_empty(), found.repaired.is_some());
    let id = (found.protector.is_none(), found.protector);
    (found.key.expose_secret(), id, lacks, Reverse(found.created), name)
}

impl FoundKey {
    /// Fills in missing metadata from a duplicate of the same key.
    fn fill_from(&mut self, other: &mut Self) {
        self.package = self.package.take().or(other.package.take());
        self.created = self.created.or(other.created);
        // A GUID is the greater, and the better id.
        self.volume = self.volume.take().max(other.volume.take());
        self.disclosed |= other.disclosed;
        if self.volume_kind == VolumeKind::OperatingSystem {
            self.volume_kind = other.volume_kind;
        }
    }
}

/// Moves found keys to the refused list if their id appears with several different secrets. The
/// keys must be sorted by id.
fn refuse_ambiguous(results: &mut ImportResult) {
    let mut locations: BTreeMap<ProtectorId, [SourceLocation; 2]> = BTreeMap::new();
    for (one, other) in results.keys.iter().zip(results.keys.iter().skip(1)) {
        if let Some(id) = one.protector.filter(|_| one.protector == other.protector) {
            locations.entry(id).or_insert_with(|| [one.location.clone(), other.location.clone()]);
        }
    }
    results.keys.retain(|found| {
        let Some((id, [first, second])) =
            found.protector.and_then(|id| Some((id, locations.get(&id)?)))
        else {
            return true;
        };
        let other = if found.location == *first { second } else { first };
        results.refused.push(RefusedKey {
            location: found.location.clone(),
            computer: found.computer.name.clone(),
            protector: Some(id),
            reason: format!(
                "differs from the key with the same id at {other}: find out which one is right"
            ),
        });
        false
    });
}

/// Clears the disclosed flag of keys that have since been replaced, because they need no rotation.
/// Without a volume id, this is known only for the operating system volume: a computer may have
/// several volumes of the other kinds.
fn clear_superseded_disclosures(keys: &mut [FoundKey]) {
    // Keys without a computer may come from different computers, so none replaces another.
    let volume_of = |found: &FoundKey| {
        let has_computer = !found.computer.name.is_empty() || found.computer.device.is_some();
        let is_known = found.volume.is_some() || found.volume_kind == VolumeKind::OperatingSystem;
        (has_computer && is_known).then(|| (found.computer.clone(), found.volume.clone()))
    };
    let disclosed = keys.iter().filter(|key| key.disclosed).filter_map(volume_of);
    let mut newest: BTreeMap<_, Option<Timestamp>> = disclosed.map(|at| (at, None)).collect();
    for found in keys.iter() {
        if let Some(newest) = volume_of(found).and_then(|at| newest.get_mut(&at)) {
            *newest = found.created.max(*newest);
        }
    }
    for found in keys.iter_mut().filter(|found| found.disclosed) {
        let newest = volume_of(found).and_then(|at| *newest.get(&at)?);
        found.disclosed = found.created >= newest || found.created.is_none();
    }
}
