//! Stored records of the compliance policy and exemptions.

use holdfast_core::domain::{Actor, DeviceId, PolicyText, Text, Timestamp, User};

/// A version of the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyVersion {
    /// The version number, starting at 1.
    pub version: u64,
    pub text: PolicyText,
    pub set_by: Actor,
    pub set_at: Timestamp,
}

/// The status of an exemption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExemptionState {
    /// The request has not been decided.
    Requested,
    /// The user is exempt.
    Approved,
    /// The user is not exempt, and cannot request an exemption again until the refusal expires.
    Refused,
}

/// A user's current exemption. Its history is in the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExemptionRecord {
    pub user: User,
    pub state: ExemptionState,
    /// The expiry time.
    pub until: Timestamp,
    /// The actor who made the request or the latest decision.
    pub by: Actor,
    /// The time of that request or decision.
    pub at: Timestamp,
    /// The reason for that request or decision.
    pub reason: Text,
    /// The device for which the exemption was requested.
    pub device: Option<DeviceId>,
    /// Whether it counts only on that device. This is so for a request by the device itself or by
    /// a help desk that is limited to groups, since neither has authority over other devices.
    pub device_only: bool,
}

impl ExemptionRecord {
    /// Returns the one device on which the exemption counts, or `None` if it counts on all.
    pub fn scope(&self) -> Option<DeviceId> {
        self.device.filter(|_| self.device_only)
    }
}
