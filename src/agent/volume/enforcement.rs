//! The inputs and results of enforcing the policy on a volume that the operating system encrypts.

use std::time::Duration;

use holdfast_core::domain::{Rules, Timestamp};
use serde::{Deserialize, Serialize};

use super::{Progress, ProtectorType, Volume, VolumeState};

/// What the policy and the administrator require of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demands {
    /// The cluster's rules for this device.
    pub rules: Rules,
    /// The end of the device's grace period by the local clock; `None` if it has ended.
    pub grace_ends: Option<Timestamp>,
    /// True if an administrator of the machine has asked for the volume to be protected.
    pub is_requested: bool,
    /// True if the volume or its device is exempt from the policy.
    pub is_exempt: bool,
    /// False while the response to a report may still change the rules or the exemptions.
    pub is_current: bool,
    /// What the agent has observed of the volume's protection.
    pub history: ProtectionHistory,
    /// The time by the local clock.
    pub now: Timestamp,
}

impl Demands {
    /// Returns true if the grace period keeps the volume from being encrypted.
    pub const fn may_postpone(&self) -> bool {
        self.grace_ends.is_some() && !self.is_requested
    }
}

/// The state of a volume after the policy has been enforced as far as possible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enforcement {
    /// No work remains.
    Done,
    /// The operating system is encrypting the volume.
    Encrypting(Progress),
    /// A user has to choose a PIN.
    Pin,
    /// The encryption starts when the grace period ends.
    GracePeriod,
    /// The next step waits for the response to a report.
    Report,
    /// The volume cannot be protected now, with the reason and the remedy.
    Blocked(String),
}

/// What the agent has observed of a volume's protection. Windows does not reveal when or why
/// protection was turned off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProtectionHistory {
    /// Whether protection has been on since the volume was encrypted; `None` before the first
    /// observation.
    was_on: Option<bool>,
    /// True if the volume had a PIN or password when it was last protected, or has had one since.
    had_secret: bool,
    /// When protection was first seen to be off, in milliseconds since the Unix epoch.
    off_since_ms: Option<u64>,
}

impl ProtectionHistory {
    /// Updates the history with the volume's present state.
    pub fn observe(&mut self, volume: &Volume, now: Timestamp) {
        use ProtectorType::{Passphrase, RecoveryKey, RecoveryPassword, TpmPin, TpmPinStartupKey};
        let kinds = || volume.protectors.iter().map(|protector| &protector.kind);
        let has_secret = kinds().any(|kind| matches!(kind, TpmPin | TpmPinStartupKey | Passphrase));
        match volume.state {
            VolumeState::Plain { .. } | VolumeState::Encrypting(_) => self.end_suspension(),
            VolumeState::Protected | VolumeState::Locked => {
                *self = Self { was_on: Some(true), had_secret: has_secret, off_since_ms: None };
            }
            VolumeState::Suspended => {
                // No machine is delivered with a recovery password.
                let has_password =
                    kinds().any(|it| matches!(it, RecoveryKey | RecoveryPassword(_)));
                self.was_on.get_or_insert(has_password);
                self.had_secret |= has_secret;
                // A clock that was set back must not prolong the suspension.
                let now = now.as_millis();
                self.off_since_ms = Some(self.off_since_ms.map_or(now, |since| since.min(now)));
            }
            _ => {}
        }
    }

    /// Records that protection may be turned on without waiting, as on a new volume.
    pub fn end_suspension(&mut self) {
        *self = Self { was_on: Some(false), ..Self::default() };
    }

    /// Returns true if the volume has been protected, so that protection being off is a suspension
    /// that somebody may depend on.
    pub fn was_protected(&self) -> bool {
        self.was_on == Some(true)
    }

    /// Returns true if the volume needed a PIN or password before its protection was suspended.
    pub const fn had_secret(&self) -> bool {
        self.had_secret
    }

    /// Returns the time since protection was first seen to be off.
    pub fn suspended_for(&self, now: Timestamp) -> Duration {
        let since = self.off_since_ms.unwrap_or(u64::MAX);
        Duration::from_millis(now.as_millis().saturating_sub(since))
    }
}
