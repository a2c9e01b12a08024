//! Device groups and the scope of a grant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer};

use super::{FieldError, Right, Role, limits};

/// Name of a group of devices: letters, digits and any of `. - _`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupName(String);

impl GroupName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for GroupName {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let has_valid_length = (1..=limits::MAX_GROUP_NAME_BYTES).contains(&text.len());
        if has_valid_length
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        {
            Ok(Self(text.to_owned()))
        } else {
            Err(FieldError::new("group", "must be 1 to 64 letters, digits and any of . - _"))
        }
    }
}

impl<'de> Deserialize<'de> for GroupName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The scope of a grant: all devices, or the devices in at least one of the listed groups.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeviceScope(Option<BTreeSet<GroupName>>);

impl DeviceScope {
    /// The unrestricted scope, which includes all devices.
    pub const ALL: Self = Self(None);

    /// Creates a scope from a list of groups, as requests and the Raft log carry it. An empty list
    /// means all devices.
    pub fn of(groups: impl IntoIterator<Item = GroupName>) -> Result<Self, FieldError> {
        let groups: BTreeSet<_> = groups.into_iter().collect();
        let max = limits::MAX_GRANT_GROUPS;
        if groups.len() > max {
            let problem = format!("are {}, at most {max} are allowed", groups.len());
            return Err(FieldError::new("groups", problem));
        }

        let scope = if groups.is_empty() { None } else { Some(groups) };
        Ok(Self(scope))
    }

    /// Returns the groups of the scope in ascending order; empty if the scope is all devices.
    pub fn groups(&self) -> impl Iterator<Item = &GroupName> {
        self.0.iter().flatten()
    }

    /// Returns true if the scope is limited to specific groups.
    pub const fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// Returns true if the scope includes a device that is in `groups`.
    pub fn covers(&self, groups: &BTreeSet<GroupName>) -> bool {
        let Some(scope) = &self.0 else { return true };
        !scope.is_disjoint(groups)
    }

    /// Returns true if the scope includes all devices of `group`.
    pub fn includes(&self, group: &GroupName) -> bool {
        self.0.as_ref().is_none_or(|scope| scope.contains(group))
    }

    /// Returns whether this scope includes every device that `other` includes.
    pub fn contains(&self, other: &Self) -> bool {
        if !self.is_limited() {
            return true;
        }

        other.is_limited() && other.groups().all(|group| self.includes(group))
    }

    /// Returns the union of both scopes.
    pub fn union(self, other: &Self) -> Self {
        let (Some(mut groups), Some(others)) = (self.0, &other.0) else { return Self::ALL };
        groups.extend(others.iter().cloned());
        Self(Some(groups))
    }

    /// Checks that a grant of `role` may have this scope. Some roles apply to the cluster, not to
    /// devices.
    ///
    /// # Errors
    /// Fails if the scope is limited and the role cannot be.
    pub fn check(&self, role: Role) -> Result<(), FieldError> {
        if self.is_limited() && !role.may_be_limited() {
            let problem = format!(
                "the role {role} does not apply to devices and cannot be limited to groups"
            );
            return Err(FieldError::new("groups", problem));
        }

        Ok(())
    }
}

impl fmt::Display for DeviceScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.is_limited() {
            return f.write_str("all devices");
        }

        let names: Vec<_> = self.groups().map(GroupName::as_str).collect();
        write!(f, "devices of {}", names.join(", "))
    }
}

/// A user's roles, each with its scope.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Grants(BTreeMap<Role, DeviceScope>);

impl Grants {
    pub fn roles(&self) -> BTreeSet<Role> {
        self.0.keys().copied().collect()
    }

    /// Returns true if no role is granted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each role with its scope.
    pub fn iter(&self) -> impl Iterator<Item = (Role, &DeviceScope)> {
        self.0.iter().map(|(role, scope)| (*role, scope))
    }

    /// Returns the scope of `role`, or `None` if the role is not granted.
    pub fn scope_of(&self, role: Role) -> Option<&DeviceScope> {
        self.0.get(&role)
    }

    /// Returns the union of the scopes of all granted roles that hold `right`, or `None` if there
    /// is no such role.
    pub fn scope(&self, right: Right) -> Option<DeviceScope> {
        let mut scopes = right.roles().iter().filter_map(|role| self.scope_of(*role));
        let first = scopes.next()?.clone();
        Some(scopes.fold(first, DeviceScope::union))
    }
}

/// Grants one role for all devices.
impl From<Role> for Grants {
    fn from(role: Role) -> Self {
        Self([(role, DeviceScope::ALL)].into())
    }
}

/// Lists the roles, such as `help-desk (devices of berlin), auditor`.
impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let descriptions: Vec<_> =
            self.iter()
                .map(|(role, scope)| {
                    if scope.is_limited() { format!("{role} ({scope})") } else { role.to_string() }
                })
                .collect();
        f.write_str(&descriptions.join(", "))
    }
}

/// Collects grants. A role that occurs several times gets the union of its scopes.
impl FromIterator<(Role, DeviceScope)> for Grants {
    fn from_iter<I: IntoIterator<Item = (Role, DeviceScope)>>(grants: I) -> Self {
        let mut scopes: BTreeMap<Role, DeviceScope> = BTreeMap::new();
        for (role, scope) in grants {
            let scope = match scopes.remove(&role) {
                Some(earlier) => earlier.union(&scope),
                None => scope,
            };
            scopes.insert(role, scope);
        }

        Self(scopes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> GroupName {
        text.parse().unwrap()
    }

    fn scope(groups: &[&str]) -> DeviceScope {
        DeviceScope::of(groups.iter().map(|group| name(group))).unwrap()
    }

    fn set(groups: &[&str]) -> BTreeSet<GroupName> {
        groups.iter().map(|group| name(group)).collect()
    }

    #[test]
    fn a_group_has_a_name_of_at_most_64_bytes_that_needs_no_quoting() {
        assert_eq!(name("Berlin.2-floor_3").to_string(), "Berlin.2-floor_3");
        assert_eq!(name(&"x".repeat(64)).as_str().len(), 64);
        for bad in ["", "two words", "a/b", "ä", "line\n", &"x".repeat(65)] {
            assert_eq!(bad.parse::<GroupName>().unwrap_err().field, "group", "{bad:?}");
        }
    }

    #[test]
    fn scope_covers_all_devices_or_only_those_of_its_groups() {
        let berlin = scope(&["berlin"]);
        assert!(DeviceScope::ALL.covers(&set(&[])) && DeviceScope::ALL.covers(&set(&["berlin"])));
        assert_eq!(DeviceScope::of([]).unwrap(), DeviceScope::ALL);
        assert!(berlin.covers(&set(&["berlin", "vip"])));
        for others in [set(&[]), set(&["munich"]), set(&["Berlin"])] {
            assert!(!berlin.covers(&others), "{others:?}");
        }
        assert!(berlin.includes(&name("berlin")) && !berlin.includes(&name("munich")));
    }

    #[test]
    fn a_grant_has_at_most_10_groups() {
        let groups = |n: usize| (0..n).map(|n| name(&format!("site-{n}"))).collect::<Vec<_>>();
        assert_eq!(DeviceScope::of(groups(10)).unwrap().groups().count(), 10);
        assert_eq!(DeviceScope::of(groups(11)).unwrap_err().field, "groups");
    }

    #[test]
    fn union_of_scopes_covers_the_devices_of_either() {
        let both = scope(&["berlin"]).union(&scope(&["munich"]));
        assert!(both.covers(&set(&["berlin"])) && both.covers(&set(&["munich"])));
        assert!(!both.covers(&set(&["paris"])));

        assert_eq!(scope(&["berlin"]).union(&DeviceScope::ALL), DeviceScope::ALL);
        assert_eq!(DeviceScope::ALL.union(&scope(&["berlin"])), DeviceScope::ALL);
    }

    #[test]
    fn scope_of_a_right_is_the_union_over_its_roles() {
        let grants: Grants = [
            (Role::HelpDesk, scope(&["berlin"])),
            (Role::AdvancedHelpDesk, scope(&["munich"])),
            (Role::Administrator, DeviceScope::ALL),
        ]
        .into_iter()
        .collect();

        assert_eq!(grants.scope(Right::DiscloseKeys), Some(scope(&["berlin", "munich"])));
        assert_eq!(grants.scope(Right::ReadDevices), Some(DeviceScope::ALL));
        assert_eq!(grants.scope(Right::ReadAudit), None);
    }

    #[test]
    fn cluster_wide_roles_cannot_be_limited_to_groups() {
        use Role::{AdvancedHelpDesk, DataMigration, HelpDesk, ReportReader};

        let limited = Role::ALL.into_iter().filter(|role| scope(&["berlin"]).check(*role).is_ok());
        let roles = [HelpDesk, AdvancedHelpDesk, ReportReader, DataMigration];
        assert_eq!(limited.collect::<Vec<_>>(), roles);

        for role in Role::ALL {
            assert_eq!(DeviceScope::ALL.check(role), Ok(()));
        }
    }
}
