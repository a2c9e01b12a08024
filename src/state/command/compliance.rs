//! Commands about what is wanted of devices, and who is exempt from it.

use holdfast_core::domain::{DeviceId, PolicyText, Text, User};

/// Sets the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetCompliancePolicy {
    /// Version of the one that it takes the place of: nobody's change is taken back unseen. 0 for the first.
    pub replaces: u64,
    /// Its text.
    pub text: PolicyText,
}

/// Asks for an exemption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestExemption {
    /// The user.
    pub user: User,
    /// The device that they use: the actor, or one that the help desk names.
    pub device: Option<DeviceId>,
    /// Why, in words.
    pub reason: Text,
}

/// How many devices complied on a day.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DayTotal {
    /// The day, counted from the Unix epoch.
    pub day: u32,
    /// How many devices there were of each status, in the order of [`holdfast_core::domain::ComplianceStatus::ALL`].
    pub counts: Vec<u64>,
    /// Version of the policy by which they were judged.
    pub policy_version: u64,
    /// Log index of the state that was counted.
    pub index: u64,
}

/// Decides on an exemption. Nobody need have asked for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecideExemption {
    /// The user.
    pub user: User,
    /// Whether they are exempt.
    pub approve: bool,
    /// For how many days.
    pub days: u32,
    /// Why, in words.
    pub reason: Text,
}
