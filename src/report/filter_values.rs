//! The values that a list of devices offers in its filters.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceScope, Text, limits};

use super::fleet::{Fleet, is_in};
use super::pool::DeviceAttributes;
use super::selection::Filter;

/// Maximum number of values of an attribute. Devices choose them, so the most common are kept.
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
        let mut distinct = BTreeMap::new();
        let rows = (0..self.rows.len()).filter_map(|slot| self.rows.entry(slot));
        for entry in rows.filter(|entry| is_in(&within, entry)) {
            distinct.entry(entry.row.attributes).or_insert((entry, 0)).1 += 1;
        }

        let values = |attribute: fn(&DeviceAttributes) -> &Text| {
            let counted = distinct.values().filter_map(|(entry, count)| {
                Some((attribute(entry.attributes()?).as_str(), *count))
            });
            most_common(counted, MAX_REPORTED_VALUES)
        };

        let groups = self.group_counts().filter(|group| scope.includes(group.name));
        let groups = groups.map(|group| (group.name.as_str(), group.devices));
        FilterValues {
            groups: most_common(groups, limits::MAX_CREATED_GROUPS),
            operating_systems: values(|attributes| &attributes.operating_system),
            agent_versions: values(|attributes| &attributes.agent_version),
        }
    }
}

/// Returns the `limit` values with the highest total counts, in ascending order.
fn most_common<'a>(counted: impl Iterator<Item = (&'a str, u64)>, limit: usize) -> Vec<String> {
    let mut totals = BTreeMap::<_, u64>::new();
    for (value, count) in counted.filter(|(value, _)| !value.is_empty()) {
        *totals.entry(value).or_default() += count;
    }

    let mut totals = Vec::from_iter(totals);
    totals.sort_by_key(|(_, total)| Reverse(*total));
    totals.truncate(limit);
    totals.sort_unstable();
    totals.into_iter().map(|(value, _)| value.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_values_do_not_displace_common_ones() {
        let counted = [("a", 1), ("z", 3), ("", 9), ("m", 1), ("m", 1)];
        assert_eq!(most_common(counted.into_iter(), 2), ["m", "z"]);
    }
}
