//! The groups of a device.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, GroupName};

/// The groups of a device, and the exceptions to the rule that they cover all its keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceGroups {
    /// The group of the device's token, and those that administrators have added.
    pub(crate) groups: BTreeSet<GroupName>,
    /// The imported devices that were merged into the device automatically. Their keys keep their
    /// own groups until an administrator confirms the merge.
    pub(crate) unconfirmed_merges: BTreeSet<DeviceId>,
    /// Groups that restrict the device and give no access, from 0.1.0 or from a deleted device.
    pub(crate) restricting: BTreeSet<GroupName>,
    /// Those of `groups` that do not cover imported keys. Only records from 0.1.0 have them.
    pub(crate) without_imports: BTreeSet<GroupName>,
}

impl DeviceGroups {
    /// Puts the device into a group, without any exception from 0.1.0.
    pub(crate) fn add(&mut self, group: &GroupName) {
        self.remove(group);
        self.groups.insert(group.clone());
    }

    /// Ends the access and the restrictions of a group.
    pub(crate) fn remove(&mut self, group: &GroupName) {
        for set in [&mut self.groups, &mut self.restricting, &mut self.without_imports] {
            set.remove(group);
        }
    }
}
