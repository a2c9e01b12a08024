//! Devices that an import knows by their names alone, and which others they may be.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceId, Timestamp};

use super::Fleet;
use super::row::Entry;

/// Two devices of one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namesake {
    /// The one that an import knows by its name.
    pub imported: DeviceId,
    /// Its name.
    pub imported_name: String,
    /// The one that has reported.
    pub device: DeviceId,
    /// Its name.
    pub host_name: String,
    /// Whether it takes a person to say that they are one: others have the name as well, or the device has none of the keys. A device gives itself
    /// any name.
    pub is_ambiguous: bool,
}

/// Devices of one name, without its domain.
#[derive(Default)]
struct Named<'a> {
    imported: Vec<Entry<'a>>,
    reporting: Vec<Entry<'a>>,
}

impl Fleet {
    /// At most some `limit` devices that an import knows by their names alone, each with those of the same name that have reported, in the
    /// order of their ids; the first, or those after one. Where only one of two names has a domain, that doesn't count.
    pub fn namesakes(&self, after: Option<DeviceId>, limit: usize) -> Vec<Namesake> {
        let rows = || (0..self.rows.len()).filter_map(|place| self.rows.entry(place));
        let is_wanted = |row: &Entry<'_>| {
            row.last_contact == Timestamp::default()
                && !row.joined
                && row.id == DeviceId::of_name(row.host_name())
        };
        let mut by_name: BTreeMap<String, Named<'_>> = BTreeMap::new();
        for row in rows().filter(is_wanted) {
            by_name.entry(short(row)).or_default().imported.push(row);
        }
        for row in rows().filter(|row| row.last_contact != Timestamp::default()) {
            by_name.get_mut(&short(row)).into_iter().for_each(|named| named.reporting.push(row));
        }
        let mut all: Vec<_> = by_name.values().flat_map(Named::pairs).collect();
        all.retain(|both| after.is_none_or(|after| both.imported > after));
        all.sort_unstable_by_key(|both| both.imported);
        // Those of one device stay together: the next page begins after it.
        if let Some(last) = all.get(limit.saturating_sub(1)).map(|both| both.imported) {
            all.retain(|both| both.imported <= last);
        }
        all
    }
}

impl Named<'_> {
    fn pairs(&self) -> Vec<Namesake> {
        let fits = |one: &Entry<'_>, other: &Entry<'_>| {
            let (one, other) = (one.domain(), other.domain());
            one.is_empty() || other.is_empty() || is_same_domain(one, other)
        };
        // The domains of one machine are one; two machines in two domains may both seem to be the one that names none.
        let are_one = |row: &Entry<'_>| {
            let of_it: Vec<_> = self.imported.iter().filter(|one| fits(one, row)).collect();
            of_it.iter().all(|one| of_it.iter().all(|other| fits(one, other)))
        };
        let pairs = self.imported.iter().flat_map(|imported| {
            let found: Vec<_> = self.reporting.iter().filter(|row| fits(imported, row)).collect();
            let is_alone = found.len() == 1;
            found.into_iter().map(move |row| (imported, row, is_alone))
        });
        pairs
            .map(|(imported, row, is_alone)| Namesake {
                imported: imported.id,
                imported_name: imported.host_name().to_owned(),
                device: row.id,
                host_name: row.host_name().to_owned(),
                is_ambiguous: !is_alone || !are_one(row),
            })
            .collect()
    }
}

/// Domains are written in two ways, `CORP` and `corp.example`.
fn is_same_domain(one: &str, other: &str) -> bool {
    let short = |domain: &str| domain.split('.').next().unwrap_or_default().to_ascii_lowercase();
    one.eq_ignore_ascii_case(other)
        || (!one.contains('.') || !other.contains('.')) && short(one) == short(other)
}

/// The name without its domain, in lower case.
fn short(row: Entry<'_>) -> String {
    let name = row.host_name();
    name.split_once('.').map_or(name, |(name, _)| name).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::super::pool::Traits;
    use super::super::row::Row;
    use super::*;
    use crate::MemoryStore;

    #[test]
    fn a_name_that_several_have_is_for_a_person_to_decide() {
        let mut fleet = Fleet::read(&MemoryStore::default(), Timestamp::default()).unwrap();
        let mut add = |id: DeviceId, name: &str, called: u64| {
            let last_contact = Timestamp::from_millis(called);
            fleet.rows.put(Row { last_contact, ..Row::empty(id) }, name, Traits::default());
        };
        let imported =
            ["PC-1.corp.example", "PC-1.CORP", "pc-2.a.example", "pc-2.b.example", "pc-3", "pc-4"];
        for name in imported {
            add(DeviceId::of_name(name), name, 0);
        }
        // The second says of itself that it is the third, and the last two are in two domains.
        for (n, name) in [(1, "pc-1"), (2, "pc-2"), (3, "PC-3"), (4, "pc-3"), (5, "pc-5")] {
            add(DeviceId::from_bytes([n; 16]), name, 1);
        }
        fleet.rows.settle();
        let found = fleet.namesakes(None, 100);
        let clear: Vec<_> = found.iter().filter(|both| !both.is_ambiguous).collect();
        assert_eq!(clear.len(), 2);
        assert!(clear.iter().all(|both| both.device == DeviceId::from_bytes([1; 16])));
        assert_eq!(found.len(), 6, "{found:?}");
        let paged = fleet.namesakes(Some(found[0].imported), 1);
        assert_eq!(
            paged[0].imported,
            found.iter().find(|both| both.imported > found[0].imported).unwrap().imported
        );
    }
}
