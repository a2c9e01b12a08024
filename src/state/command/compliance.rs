//! Commands for the compliance policy and exemptions from it.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    CompliancePolicy, DeviceId, ExemptionSubject, FieldError, GroupName, PolicyText, Text,
};

/// A command that sets the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetCompliancePolicy {
    /// The version of the compliance policy that the new one replaces, or 0 for the first. It
    /// prevents overwriting a concurrent change unnoticed.
    pub replaces: u64,
    pub text: PolicyText,
    /// The groups that the text names. The state machine does not parse the text, because two
    /// versions of the TOML library could accept different texts.
    pub groups: BTreeSet<GroupName>,
}

impl SetCompliancePolicy {
    /// Creates the command, unless the text is not a valid policy.
    pub fn new(replaces: u64, text: PolicyText) -> Result<Self, FieldError> {
        let groups = CompliancePolicy::parse(text.as_str())?.groups().cloned().collect();
        Ok(Self { replaces, text, groups })
    }
}

/// A command that requests an exemption from the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestExemption {
    pub subject: ExemptionSubject,
    /// The device that is the subject, or that has the volume or the user; `None` only if the
    /// subject is a user for whom no device is named.
    pub device: Option<DeviceId>,
    pub reason: Text,
}

/// The number of devices in each compliance status on one day.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DayTotal {
    /// The day of the compliance totals, in days since the Unix epoch.
    pub day: u32,
    /// The number of devices in each status, in the order of
    /// [`holdfast_core::domain::ComplianceStatus::ALL`].
    pub counts: Vec<u64>,
    /// The version of the policy against which the devices were evaluated.
    pub policy_version: u64,
    /// The log index of the state in which the devices were counted.
    pub index: u64,
}

/// A command that approves or refuses an exemption from the compliance policy. No prior request is
/// needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecideExemption {
    pub subject: ExemptionSubject,
    /// The device that is the subject or has the volume; `None` if the subject is a user.
    pub device: Option<DeviceId>,
    /// True to approve the exemption from the compliance policy, false to refuse it.
    pub approve: bool,
    /// The duration of an approved exemption, in days.
    pub days: u32,
    pub reason: Text,
    /// The sequence number of the newest audit record at the time when the decider read the
    /// exemption. The command is rejected if another decision was made after that. With `None`, it
    /// replaces any decision.
    pub seen: Option<u64>,
}
