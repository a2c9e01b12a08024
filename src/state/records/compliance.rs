//! The compliance policy and the exemptions from it, as the tables hold them.

use holdfast_core::domain::{Actor, DeviceId, PolicyText, Text, Timestamp, User};

/// A version of the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyVersion {
    /// Its number, from 1.
    pub version: u64,
    /// Its text.
    pub text: PolicyText,
    /// Who set it.
    pub set_by: Actor,
    /// When.
    pub set_at: Timestamp,
}

/// Where an exemption stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExemptionState {
    /// Nobody has decided.
    Requested,
    /// The user is exempt.
    Approved,
    /// The user is not exempt, and can't ask again before it is over.
    Refused,
}

/// An exemption of a user. The audit trail has what came before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExemptionRecord {
    /// The user.
    pub user: User,
    /// Where it stands.
    pub state: ExemptionState,
    /// Until when.
    pub until: Timestamp,
    /// Who asked, or decided last.
    pub by: Actor,
    /// When.
    pub at: Timestamp,
    /// Why they did.
    pub reason: Text,
    /// The device that it was asked for at.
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
