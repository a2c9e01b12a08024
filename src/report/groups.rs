//! The list of groups, with their devices and rules.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceScope, GroupName};
use holdfast_state::{Store, StoreError, query};

use super::fleet::Fleet;

/// The devices and the rules of a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupSummary {
    /// The number of devices, including retired and unmanaged ones.
    pub devices: u64,
    /// The number of active devices that meet their policy.
    pub compliant_devices: u64,
    /// Whether the policy has a section for the group.
    pub has_policy: bool,
    /// Whether the group's keys need a second person's approval.
    pub dual_control: bool,
    has_rule: bool,
}

impl GroupSummary {
    /// Returns true if a device, a usable token, a grant or a rule names the group.
    pub fn is_in_use(&self) -> bool {
        *self != Self::default()
    }
}

impl Fleet {
    /// Returns the groups in `scope`. No device is read from the store.
    pub fn groups(
        &self,
        store: &impl Store,
        scope: &DeviceScope,
    ) -> Result<BTreeMap<GroupName, GroupSummary>, StoreError> {
        let mut groups: BTreeMap<_, _> = query::created_groups(store)?
            .into_iter()
            .map(|name| (name, GroupSummary::default()))
            .collect();
        for count in self.group_counts() {
            let group = groups.entry(count.name.clone()).or_default();
            group.devices += count.devices;
            group.compliant_devices += count.compliant;
        }

        for name in query::compliance_policy(store)?.1.groups() {
            groups.entry(name.clone()).or_default().has_policy = true;
        }
        if let Some(version) = query::disclosure_policy(store)? {
            for name in version.policy.parts().dual_control {
                groups.entry(name).or_default().dual_control = true;
            }
        }
        for name in query::groups_of_rules(store)? {
            groups.entry(name).or_default().has_rule = true;
        }

        groups.retain(|name, _| scope.includes(name));
        Ok(groups)
    }
}
