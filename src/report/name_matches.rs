//! Matches imported devices that are known only by host name to the enrolled devices that they may
//! be.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceId, Timestamp, may_be_same_domain};

use super::Fleet;
use super::row::Entry;
use holdfast_state::DeviceState;

/// An imported device and a reporting device with the same host name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostNameMatch {
    /// The id of the imported device, which is known only by its host name.
    pub imported: DeviceId,
    /// The host name of the imported device.
    pub imported_name: String,
    /// The id of the reporting device whose host name matches that of the imported device.
    pub device: DeviceId,
    /// The host name of the device that has reported.
    pub host_name: String,
    /// True if a person has to confirm that the two are the same device, because other devices have
    /// the name too or the device has none of the keys. A device can claim any name.
    pub is_ambiguous: bool,
}

/// The devices that share a host name, ignoring the domain.
#[derive(Default)]
struct SameNameDevices<'a> {
    imported: Vec<Entry<'a>>,
    reporting: Vec<Entry<'a>>,
}

impl Fleet {
    /// Returns about `limit` matches between imported devices that are known only by name and
    /// reporting devices of the same name. The matches are ordered by the imported device's id,
    /// starting after `after` if given. If only one of two names has a domain, the domain is
    /// ignored.
    pub fn host_name_matches(&self, after: Option<DeviceId>, limit: usize) -> Vec<HostNameMatch> {
        let rows = || (0..self.rows.len()).filter_map(|slot| self.rows.entry(slot));
        let is_imported_by_name = |row: &Entry<'_>| {
            row.last_contact == Timestamp::default()
                && row.state != DeviceState::Merged
                && row.id.is_name_derived()
                && !row.host_name().is_empty()
        };

        let mut by_name: BTreeMap<String, SameNameDevices<'_>> = BTreeMap::new();
        for row in rows().filter(is_imported_by_name) {
            by_name.entry(short(row)).or_default().imported.push(row);
        }
        for row in rows().filter(|row| row.last_contact != Timestamp::default()) {
            if let Some(named) = by_name.get_mut(&short(row)) {
                named.reporting.push(row);
            }
        }

        let mut matches: Vec<_> = by_name.values().flat_map(SameNameDevices::pairs).collect();
        matches.retain(|pair| after.is_none_or(|after| pair.imported > after));
        matches.sort_unstable_by_key(|pair| pair.imported);

        // Keep all matches of one device on the same page, because the next page starts after that
        // device.
        if let Some(last) = matches.get(limit.saturating_sub(1)).map(|pair| pair.imported) {
            matches.retain(|pair| pair.imported <= last);
        }

        matches
    }
}

impl SameNameDevices<'_> {
    fn pairs(&self) -> Vec<HostNameMatch> {
        let fits = |entry: &Entry<'_>, other: &Entry<'_>| {
            may_be_same_domain(host_domain(*entry), host_domain(*other))
        };

        // The domains of one machine are equivalent. Two machines in different domains may both
        // match a device that reports no domain.
        let is_one_machine = |row: &Entry<'_>| {
            let candidates: Vec<_> =
                self.imported.iter().filter(|entry| fits(entry, row)).collect();
            // Only their serial numbers keep apart imported devices that have the same name.
            let is_same = |entry: &Entry<'_>, other: &Entry<'_>| {
                entry.id == other.id
                    || fits(entry, other)
                        && !entry.host_name().eq_ignore_ascii_case(other.host_name())
            };
            candidates.iter().all(|entry| candidates.iter().all(|other| is_same(entry, other)))
        };

        let pairs = self.imported.iter().flat_map(|imported| {
            let reporting: Vec<_> =
                self.reporting.iter().filter(|row| fits(imported, row)).collect();
            let is_alone = reporting.len() == 1;
            reporting.into_iter().map(move |row| (imported, row, is_alone))
        });
        pairs
            .map(|(imported, row, is_alone)| HostNameMatch {
                imported: imported.id,
                imported_name: imported.host_name().to_owned(),
                device: row.id,
                host_name: row.host_name().to_owned(),
                is_ambiguous: !is_alone || !is_one_machine(row),
            })
            .collect()
    }
}

/// Returns the domain in the host name, or an empty string. The domain of the device's users is no
/// substitute: a user may be a local account, or belong to another domain than the computer.
fn host_domain(row: Entry<'_>) -> &str {
    row.host_name().split_once('.').map_or("", |(_, domain)| domain)
}

/// Returns the host name without its domain, in lower case.
fn short(row: Entry<'_>) -> String {
    let name = row.host_name();
    name.split_once('.').map_or(name, |(name, _)| name).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::super::pool::DeviceAttributes;
    use super::super::row::Row;
    use super::*;
    use holdfast_state::MemoryStore;

    #[test]
    fn name_shared_by_several_devices_is_ambiguous() {
        let mut fleet = Fleet::read(&MemoryStore::default(), Timestamp::default()).unwrap();
        let mut add = |id: DeviceId, name: &str, called: u64| {
            let last_contact = Timestamp::from_millis(called);
            fleet.rows.put(
                Row { last_contact, ..Row::empty(id) },
                name,
                DeviceAttributes::default(),
            );
        };

        let imported =
            ["PC-1.corp.example", "PC-1.CORP", "pc-2.a.example", "pc-2.b.example", "pc-3", "pc-4"];
        for name in imported {
            add(DeviceId::of_name(name), name, 0);
        }
        // The second device matches imports from two domains, and the third and fourth claim the
        // same name.
        for (n, name) in [(1, "pc-1"), (2, "pc-2"), (3, "PC-3"), (4, "pc-3"), (5, "pc-5")] {
            add(DeviceId::from_bytes([n; 16]), name, 1);
        }
        fleet.rows.update_name_order();

        let matches = fleet.host_name_matches(None, 100);
        let clear: Vec<_> = matches.iter().filter(|pair| !pair.is_ambiguous).collect();
        assert_eq!(clear.len(), 2);
        assert!(clear.iter().all(|pair| pair.device == DeviceId::from_bytes([1; 16])));
        assert_eq!(matches.len(), 6, "{matches:?}");

        let paged = fleet.host_name_matches(Some(matches[0].imported), 1);
        assert_eq!(
            paged[0].imported,
            matches.iter().find(|pair| pair.imported > matches[0].imported).unwrap().imported
        );
    }
}
