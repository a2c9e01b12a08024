//! One harvest out of all sources.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use holdfast_core::domain::{ProtectorId, Timestamp, VolumeKind};

use super::directory::RIGHT;
use super::{Computer, Found, Harvest, Place, Refused, Shortfall};

/// Puts together what all sources have, after the last one was read: names of computers, and keys that several sources have or one has twice.
/// An id with two keys is refused at each of its places. Keys are in the order of their ids afterwards.
pub fn merge(harvest: &mut Harvest) {
    name_computers(harvest);
    name_domains(harvest);
    let keys = &mut harvest.keys;
    // The same key once, under its id if a source has one, and as the best of them has it.
    keys.sort_unstable_by(|one, other| order(one).cmp(&order(other)));
    keys.dedup_by(|next, kept| {
        let is_same =
            next.key == kept.key && (next.protector == kept.protector || next.protector.is_none());
        if is_same {
            kept.absorb(next);
        }
        is_same
    });
    keys.sort_unstable_by_key(|found| (found.protector, found.place.line));
    refuse_ambiguous(harvest);
    forget_old_disclosures(&mut harvest.keys);
    let is_alone = |found: &&Found| found.computer.name.is_empty() && found.protector.is_some();
    let alone = harvest.keys.iter().filter(is_alone).count();
    if alone > 0 {
        harvest.notes.push(format!(
            "keys that name no computer, and are found by their ids alone: {alone}."
        ));
    }
    let mut missing: BTreeMap<(Arc<str>, &str), u64> = BTreeMap::new();
    for listed in mem::take(&mut harvest.listed).into_values() {
        let count = missing.entry((listed.place.source, listed.wanted)).or_default();
        *count = count.saturating_add(1);
    }
    let missing = missing.into_iter().map(|((source, wanted), count)| Shortfall {
        source,
        what: format!("recovery keys that it names and doesn't give: {count}"),
        wanted: wanted.to_owned(),
    });
    harvest.short.extend(missing);
    if harvest.keys.is_empty() && harvest.refused.is_empty() && harvest.short.is_empty() {
        let what = "there is not one recovery key".to_owned();
        harvest.short.push(Shortfall {
            source: "all sources".into(),
            what,
            wanted: RIGHT.to_owned(),
        });
    }
}

/// Computers that have no key, in a harvest that was merged. Sources write domains in two ways, `CORP` and `corp.example`, or not at all.
pub fn without_key(harvest: &Harvest) -> Vec<&Computer> {
    let plain =
        |computer: &Computer| (computer.name.to_lowercase(), computer.domain.to_lowercase());
    let with_key: BTreeSet<_> = harvest.keys.iter().map(|found| plain(&found.computer)).collect();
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
    harvest.computers.iter().filter(|computer| !computer.deleted && !has_key(computer)).collect()
}

/// Writes the domain of each computer in one way: sources have `CORP` and `corp.example` for the same, or none. Else a computer would be several
/// devices, and the help desk would have to choose.
fn name_domains(harvest: &mut Harvest) {
    let short = |domain: &str| domain.split('.').next().unwrap_or_default().to_lowercase();
    let long = harvest.computers.iter().filter(|computer| computer.domain.contains('.'));
    let names = long.map(|one| ((one.name.to_lowercase(), short(&one.domain)), one.domain.clone()));
    let names: BTreeMap<_, _> = names.collect();
    rename_all(harvest, |computer| {
        if !computer.domain.contains('.')
            && let Some(domain) =
                names.get(&(computer.name.to_lowercase(), short(&computer.domain)))
        {
            computer.domain.clone_from(domain);
        }
    });
    let (plain, named): (Vec<_>, Vec<_>) =
        harvest.computers.iter().partition(|one| one.domain.is_empty());
    if plain.is_empty() || named.is_empty() {
        return;
    }
    // `None` for a name that several domains have.
    let mut only: BTreeMap<String, Option<Computer>> = BTreeMap::new();
    for one in named {
        let known = only.entry(one.name.to_lowercase()).or_insert_with(|| Some(one.clone()));
        known.take_if(|known| !known.domain.eq_ignore_ascii_case(&one.domain));
    }
    rename_all(harvest, |computer| {
        if computer.domain.is_empty()
            && let Some(Some(known)) = only.get(&computer.name.to_lowercase())
        {
            computer.name.clone_from(&known.name);
            computer.domain.clone_from(&known.domain);
        }
    });
}

fn rename_all(harvest: &mut Harvest, rename: impl Fn(&mut Computer)) {
    let computers = mem::take(&mut harvest.computers).into_iter().map(|mut computer| {
        rename(&mut computer);
        computer
    });
    harvest.computers = computers.collect();
    harvest.keys.iter_mut().for_each(|found| rename(&mut found.computer));
}

fn name_computers(harvest: &mut Harvest) {
    let known_as = mem::take(&mut harvest.known_as);
    let rename = |computer: Computer| known_as.get(&computer).cloned().unwrap_or(computer);
    if !known_as.is_empty() {
        harvest.computers = mem::take(&mut harvest.computers).into_iter().map(rename).collect();
    }
    for found in &mut harvest.keys {
        if let Some(listed) = found.protector.and_then(|id| harvest.listed.remove(&id))
            && found.computer.name.is_empty()
        {
            found.computer = listed.computer;
            found.volume_kind = listed.volume_kind;
            found.created = found.created.or(listed.created);
        }
        found.computer = rename(mem::take(&mut found.computer));
    }
    for refused in &mut harvest.refused {
        let computer = Computer { name: mem::take(&mut refused.computer), ..Computer::default() };
        refused.computer = rename(computer).name;
    }
}

/// By key; of the same key with and without an id, with one first; and then what is known best and newest.
fn order(found: &Found) -> impl Ord {
    let Computer { name, domain, deleted, .. } = &found.computer;
    let lacks = (*deleted, name.is_empty(), domain.is_empty(), found.repaired.is_some());
    let id = (found.protector.is_none(), found.protector);
    (found.key.expose_secret(), id, lacks, Reverse(found.created))
}

impl Found {
    /// Takes from the same key in another place what isn't known here.
    fn absorb(&mut self, other: &mut Self) {
        self.package = self.package.take().or(other.package.take());
        self.created = self.created.or(other.created);
        self.disclosed |= other.disclosed;
        if self.volume_kind == VolumeKind::OperatingSystem {
            self.volume_kind = other.volume_kind;
        }
    }
}

/// Refuses ids that stand with several keys. The keys are sorted by their ids.
fn refuse_ambiguous(harvest: &mut Harvest) {
    let mut places: BTreeMap<ProtectorId, [Place; 2]> = BTreeMap::new();
    for (one, other) in harvest.keys.iter().zip(harvest.keys.iter().skip(1)) {
        if let Some(id) = one.protector.filter(|_| one.protector == other.protector) {
            places.entry(id).or_insert_with(|| [one.place.clone(), other.place.clone()]);
        }
    }
    harvest.keys.retain(|found| {
        let Some((id, [first, second])) =
            found.protector.and_then(|id| Some((id, places.get(&id)?)))
        else {
            return true;
        };
        let other = if found.place == *first { second } else { first };
        harvest.refused.push(Refused {
            place: found.place.clone(),
            computer: found.computer.name.clone(),
            protector: Some(id),
            why: format!(
                "is another one than that of {other}, by the same id: find out which one is right"
            ),
        });
        false
    });
}

/// A key that was disclosed and has been replaced since needs no new one. Known for the system's volume only: of others there may be several.
fn forget_old_disclosures(keys: &mut [Found]) {
    let is_system = |found: &Found| found.volume_kind == VolumeKind::OperatingSystem;
    let mut newest: BTreeMap<Computer, Option<Timestamp>> =
        keys.iter().filter(|key| key.disclosed).map(|key| (key.computer.clone(), None)).collect();
    for found in keys.iter().filter(|found| is_system(found)) {
        if let Some(newest) = newest.get_mut(&found.computer) {
            *newest = found.created.max(*newest);
        }
    }
    for found in keys.iter_mut().filter(|found| found.disclosed && is_system(found)) {
        let newest = newest.get(&found.computer).copied().flatten();
        found.disclosed = found.created >= newest || found.created.is_none();
    }
}
