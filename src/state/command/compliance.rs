//! Commands for the compliance policy and exemptions from it.

use holdfast_core::domain::{DeviceId, PolicyText, Text, User};

/// A command that sets the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetCompliancePolicy {
    /// The version of the policy that this one replaces, or 0 for the first. It prevents
    /// overwriting a concurrent change unnoticed.
    pub replaces: u64,
    pub text: PolicyText,
}

/// A command that requests an exemption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestExemption {
    pub user: User,
    /// The device that the user uses: the actor, or a device that the help desk names.
    pub device: Option<DeviceId>,
    pub reason: Text,
}

/// The compliance totals of one day.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DayTotal {
    /// The day, counted from the Unix epoch.
    pub day: u32,
    /// The number of devices in each status, in the order of
    /// [`holdfast_core::domain::ComplianceStatus::ALL`].
    pub counts: Vec<u64>,
    /// The version of the policy against which the devices were evaluated.
    pub policy_version: u64,
    /// Log index of the state that was counted.
    pub index: u64,
}

/// A command that approves or refuses an exemption. No prior request is needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecideExemption {
    pub user: User,
    /// Whether the user is exempt.
    pub approve: bool,
    /// The duration of an approved exemption.
    pub days: u32,
    pub reason: Text,
}
