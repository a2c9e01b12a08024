//! The groups of a device that do not come from an enrolment token.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, GroupName};

use super::installation::InstallationId;

/// The groups of a device that do not come from an enrolment token, and the keys that each covers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceGroups {
    /// The groups that administrators assigned. They cover all keys except those in `matches`.
    pub(crate) assigned: BTreeSet<GroupName>,
    pub(crate) of_installations: Vec<InstallationGroup>,
    pub(crate) matches: Vec<MatchedImport>,
}

/// A group that one installation has from a placement or from a shared id. Like the group of a
/// token, it gives access only to the keys of that installation, and restricts all later keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InstallationGroup {
    pub(crate) installation: InstallationId,
    pub(crate) group: GroupName,
    /// The log index after which the group's restrictions apply to the keys of any installation.
    pub(crate) since: u64,
}

/// An imported device that was merged into the device automatically. Its keys keep their groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MatchedImport {
    pub(crate) imported: DeviceId,
    /// The groups that administrators have assigned to the device since the merge.
    pub(crate) groups: BTreeSet<GroupName>,
}

impl DeviceGroups {
    /// Returns all groups, whichever keys they cover.
    pub(crate) fn all(self) -> BTreeSet<GroupName> {
        let of_installations = self.of_installations.into_iter().map(|one| one.group);
        self.assigned.into_iter().chain(of_installations).collect()
    }

    /// Returns the automatic merge of an imported device, unless an administrator has confirmed it.
    pub(crate) fn match_of(&self, imported: DeviceId) -> Option<&MatchedImport> {
        self.matches.iter().find(|one| one.imported == imported)
    }

    /// Returns true if a group covers every key of the device.
    pub(crate) fn covers_all_keys(&self, group: &GroupName) -> bool {
        self.assigned.contains(group) && self.matches.iter().all(|one| one.groups.contains(group))
    }

    /// Makes a group cover every key of the device.
    pub(crate) fn assign(&mut self, group: &GroupName) {
        self.assigned.insert(group.clone());
        for one in &mut self.matches {
            one.groups.insert(group.clone());
        }
    }

    /// Gives a group to one installation, unless the installation has it.
    pub(crate) fn add(&mut self, new: InstallationGroup) {
        let is_same = |one: &InstallationGroup| {
            one.installation == new.installation && one.group == new.group
        };
        if !self.of_installations.iter().any(is_same) {
            self.of_installations.push(new);
        }
    }

    /// Removes a group, whichever keys it covers.
    pub(crate) fn remove(&mut self, group: &GroupName) {
        self.assigned.remove(group);
        self.of_installations.retain(|one| one.group != *group);
        for one in &mut self.matches {
            one.groups.remove(group);
        }
    }
}
