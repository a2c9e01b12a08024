//! The values that a list of devices offers in its filters.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceScope, limits};

use super::fleet::{Fleet, is_in};
use super::row::Entry;
use super::selection::Filter;

/// Maximum number of values that a filter offers for one attribute. Devices can report any values,
/// so only the most common are kept.
const MAX_REPORTED_VALUES: usize = 100;

/// The values that the devices in a scope have, each list in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterValues {
    /// The groups in the scope that have devices.
    pub groups: Vec<String>,
    /// The most common operating systems.
    pub operating_systems: Vec<String>,
    /// The most common versions of the agent.
    pub agent_versions: Vec<String>,
}

impl Fleet {
    /// Returns the values by which the devices in `scope` can be filtered.
    pub fn filter_values(&self, scope: &DeviceScope) -> FilterValues {
        let within = self.within(&Filter::default(), scope);
        let mut by_attributes = BTreeMap::new();
        for slot in 0..self.rows.len() {
            if let Some(entry) = self.rows.entry(slot)
                && is_in(&within, &entry)
            {
                by_attributes
                    .entry(entry.row.attributes)
                    .or_insert(AttributeCount { example: entry, devices: 0 })
                    .devices += 1;
            }
        }

        let mut operating_systems = ValueCounts::default();
        let mut agent_versions = ValueCounts::default();
        for count in by_attributes.values() {
            let Some(attributes) = count.example.attributes() else { continue };
            operating_systems.add(attributes.operating_system.as_str(), count.devices);
            agent_versions.add(attributes.agent_version.as_str(), count.devices);
        }

        let mut groups = ValueCounts::default();
        for group in self.group_counts().filter(|group| scope.includes(group.name)) {
            groups.add(group.name.as_str(), group.devices);
        }

        FilterValues {
            groups: groups.most_common(limits::MAX_CREATED_GROUPS),
            operating_systems: operating_systems.most_common(MAX_REPORTED_VALUES),
            agent_versions: agent_versions.most_common(MAX_REPORTED_VALUES),
        }
    }
}

/// The number of devices that have the same attributes.
struct AttributeCount<'a> {
    /// One of these devices.
    example: Entry<'a>,
    devices: u64,
}

/// The number of devices with each non-empty value.
#[derive(Default)]
struct ValueCounts<'a>(BTreeMap<&'a str, u64>);

impl<'a> ValueCounts<'a> {
    fn add(&mut self, value: &'a str, devices: u64) {
        if !value.is_empty() {
            *self.0.entry(value).or_default() += devices;
        }
    }

    /// Returns the `limit` values with the highest counts, in ascending order.
    fn most_common(self, limit: usize) -> Vec<String> {
        let mut totals = Vec::from_iter(self.0);
        totals.sort_by_key(|(_, total)| Reverse(*total));
        totals.truncate(limit);
        totals.sort_unstable();
        totals.into_iter().map(|(value, _)| value.to_owned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_values_do_not_displace_common_ones() {
        let mut counts = ValueCounts::default();
        for (value, devices) in [("a", 1), ("z", 3), ("", 9), ("m", 1), ("m", 1)] {
            counts.add(value, devices);
        }
        assert_eq!(counts.most_common(2), ["m", "z"]);
    }
}
