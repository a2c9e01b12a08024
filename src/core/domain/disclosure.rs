//! Disclosure controls: quotas, approval by a second person, and mass recovery, which lifts the
//! quotas temporarily.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use super::{FieldError, GroupName, limits};

crate::named_enum! {
    /// How many administrators the sensitive changes of a cluster need.
    #[derive(Default)]
    pub enum Mode {
        /// One administrator can change everything, and only destruction waits.
        #[default]
        Standard = "standard",
        /// Sensitive changes need two administrators, and time never replaces the second.
        TwoPerson = "two-person",
    }
}

impl Mode {
    /// Creates a mode from the boolean flag that represents it in messages and records.
    pub const fn from_flag(is_two_person: bool) -> Self {
        if is_two_person { Self::TwoPerson } else { Self::Standard }
    }

    /// Returns true for [`Self::TwoPerson`].
    pub const fn is_two_person(self) -> bool {
        matches!(self, Self::TwoPerson)
    }
}

/// The number of an approval request, counted from 1 over the lifetime of the cluster. It is short
/// so that it can be read out on the phone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ApprovalId(u64);

impl ApprovalId {
    /// Creates an approval request's id from its number.
    pub fn new(number: u64) -> Result<Self, FieldError> {
        if number == 0 {
            return Err(FieldError::new("approval_id", "must be 1 or more"));
        }
        Ok(Self(number))
    }

    /// Returns the approval id that follows `last`. Pass 0 if no id has been assigned yet.
    pub const fn after(last: u64) -> Self {
        Self(last.saturating_add(1))
    }

    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for ApprovalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for ApprovalId {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let number =
            text.parse().map_err(|_| FieldError::new("approval_id", "must be a number"))?;
        Self::new(number)
    }
}

crate::named_enum! {
    /// The requesters and the time window that a disclosure quota applies to.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum QuotaScope {
        /// The quota on disclosures by one requester in an hour.
        RequesterHour = "requester-hour" => "disclosures of one requester in an hour",
        /// The quota on disclosures by one requester in a day.
        RequesterDay = "requester-day" => "disclosures of one requester in a day",
        /// The quota on disclosures by all requesters together in an hour.
        ClusterHour = "cluster-hour" => "disclosures of all requesters in an hour",
    }
}

/// The disclosure quotas and the groups under dual control.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisclosurePolicy {
    requester_hour: u32,
    requester_day: u32,
    cluster_hour: u32,
    approval_ms: u64,
    dual_control: BTreeSet<GroupName>,
}

/// The unvalidated fields of a [`DisclosurePolicy`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyParts {
    /// Maximum disclosures per requester per hour.
    pub requester_hour: u32,
    /// Maximum disclosures per requester per day.
    pub requester_day: u32,
    /// Maximum disclosures per hour across all requesters.
    pub cluster_hour: u32,
    /// Validity period of an approval, in milliseconds.
    pub approval_ms: u64,
    /// Device groups whose keys require approval by a second person.
    pub dual_control: BTreeSet<GroupName>,
}

impl DisclosurePolicy {
    /// Validates `parts` and creates a disclosure policy.
    pub fn new(parts: PolicyParts) -> Result<Self, FieldError> {
        let PolicyParts { requester_hour, requester_day, cluster_hour, approval_ms, dual_control } =
            parts;

        for (field, number, max) in [
            ("requester_per_hour", requester_hour, limits::MAX_REQUESTER_PER_HOUR),
            ("requester_per_day", requester_day, limits::MAX_REQUESTER_PER_DAY),
            ("cluster_per_hour", cluster_hour, limits::MAX_CLUSTER_PER_HOUR),
        ] {
            if !(1..=max).contains(&number) {
                return Err(FieldError::new(field, format!("must be 1 to {max}")));
            }
        }

        if !limits::APPROVAL_TTL_MS.contains(&approval_ms) {
            return Err(FieldError::new("approval_ms", "must be from a minute to 24 hours"));
        }
        if dual_control.len() > limits::MAX_DUAL_CONTROL_GROUPS {
            let problem = format!("are more than {}", limits::MAX_DUAL_CONTROL_GROUPS);
            return Err(FieldError::new("dual_control_groups", problem));
        }

        Ok(Self { requester_hour, requester_day, cluster_hour, approval_ms, dual_control })
    }

    pub fn parts(&self) -> PolicyParts {
        PolicyParts {
            requester_hour: self.requester_hour,
            requester_day: self.requester_day,
            cluster_hour: self.cluster_hour,
            approval_ms: self.approval_ms,
            dual_control: self.dual_control.clone(),
        }
    }

    /// Returns the number of disclosures that the quota allows.
    pub const fn quota(&self, scope: QuotaScope) -> u32 {
        match scope {
            QuotaScope::RequesterHour => self.requester_hour,
            QuotaScope::RequesterDay => self.requester_day,
            QuotaScope::ClusterHour => self.cluster_hour,
        }
    }

    /// Returns the validity period of an approval, in milliseconds.
    pub const fn approval_ms(&self) -> u64 {
        self.approval_ms
    }

    /// Returns true if keys of devices in `group` require approval by a second person.
    pub fn requires_dual_control(&self, group: &GroupName) -> bool {
        self.dual_control.contains(group)
    }

    /// Returns true if any group is under dual control.
    pub fn has_dual_control(&self) -> bool {
        !self.dual_control.is_empty()
    }
}

impl Default for DisclosurePolicy {
    fn default() -> Self {
        Self {
            requester_hour: limits::DEFAULT_REQUESTER_PER_HOUR,
            requester_day: 1000,
            cluster_hour: 2000,
            approval_ms: 3_600_000,
            dual_control: BTreeSet::new(),
        }
    }
}

impl fmt::Display for DisclosurePolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "one requester {} an hour and {} a day, all {} an hour; approvals good for {} min",
            self.requester_hour,
            self.requester_day,
            self.cluster_hour,
            self.approval_ms / 60_000
        )?;

        let groups: Vec<_> = self.dual_control.iter().map(GroupName::as_str).collect();
        if groups.is_empty() {
            f.write_str("; dual control for no group")
        } else {
            write!(f, "; dual control for {}", groups.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{AuditDetails, Detail};

    type Change = fn(&mut PolicyParts);

    fn with(change: impl FnOnce(&mut PolicyParts)) -> Result<DisclosurePolicy, FieldError> {
        let mut parts = DisclosurePolicy::default().parts();
        change(&mut parts);
        DisclosurePolicy::new(parts)
    }

    fn groups(count: usize) -> BTreeSet<GroupName> {
        (0..count).map(|n| format!("{n:064}").parse().unwrap()).collect()
    }

    #[test]
    fn policy_field_out_of_range_is_rejected_by_name() {
        assert!(with(|_| {}).is_ok());

        let faults: [(Change, &str); 7] = [
            (|parts| parts.requester_hour = 0, "requester_per_hour"),
            (
                |parts| parts.requester_hour = limits::MAX_REQUESTER_PER_HOUR + 1,
                "requester_per_hour",
            ),
            (|parts| parts.requester_day = limits::MAX_REQUESTER_PER_DAY + 1, "requester_per_day"),
            (|parts| parts.cluster_hour = limits::MAX_CLUSTER_PER_HOUR + 1, "cluster_per_hour"),
            (|parts| parts.approval_ms = 59_999, "approval_ms"),
            (|parts| parts.approval_ms = 24 * 3_600_000 + 1, "approval_ms"),
            (
                |parts| parts.dual_control = groups(limits::MAX_DUAL_CONTROL_GROUPS + 1),
                "dual_control_groups",
            ),
        ];

        for (change, field) in faults {
            assert_eq!(with(change).unwrap_err().field, field);
        }
    }

    #[test]
    fn the_longest_policy_fits_an_audit_record() {
        let policy = with(|parts| {
            parts.requester_hour = limits::MAX_REQUESTER_PER_HOUR;
            parts.requester_day = limits::MAX_REQUESTER_PER_DAY;
            parts.cluster_hour = limits::MAX_CLUSTER_PER_HOUR;
            parts.dual_control = groups(limits::MAX_DUAL_CONTROL_GROUPS);
        });

        let groups = policy.unwrap().parts().dual_control;
        assert!(
            !AuditDetails::default().with_all(Detail::DualControl, groups).has(Detail::Omitted)
        );
    }

    #[test]
    fn approval_ids_start_at_one() {
        assert_eq!("17".parse::<ApprovalId>().unwrap().to_string(), "17");
        for bad in ["0", "", "-1", "x"] {
            assert_eq!(bad.parse::<ApprovalId>().unwrap_err().field, "approval_id", "{bad}");
        }
    }
}
