//! The inputs and results of enforcing the policy on a volume that the operating system encrypts.

use std::time::Duration;

use holdfast_core::domain::{Rules, Timestamp, VolumeKind};
use serde::{Deserialize, Serialize};

use super::other_keys::OtherOwner;
use super::{Progress, ProtectorType, Volume, VolumeState};

/// The minimum length of a startup PIN, unless the operating system requires more.
pub const MIN_PIN_DIGITS: u32 = 6;

/// What the policy and the administrator require of one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent of each other")]
pub struct Demands {
    /// The cluster's rules for this device.
    pub rules: Rules,
    /// The end of the device's grace period by the local clock; `None` if it has ended.
    pub grace_ends: Option<Timestamp>,
    /// True if an administrator of the machine has asked for the volume to be protected.
    pub is_requested: bool,
    /// True if the volume or its device is exempt from the policy.
    pub is_exempt: bool,
    /// The system that manages the volume instead of this one, if there is one.
    pub other_owner: Option<OtherOwner>,
    /// True if the volume is removable.
    pub is_removable: bool,
    /// False while the response to a report may still change the rules or the exemptions.
    pub is_current: bool,
    /// True while a disclosed key stays on the volume, because the user may have forgotten the PIN.
    pub is_key_disclosed: bool,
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
    /// Like `had_secret`, but for a startup key, a smart card or another factor that the agent
    /// cannot restore.
    #[serde(default)]
    had_token: bool,
    /// True if the volume has been seen protected with a regular unlock method.
    #[serde(default)]
    knows_method: bool,
    /// When protection was first seen to be off, in milliseconds since the Unix epoch.
    off_since_ms: Option<u64>,
    /// When the protected volume was first seen without a regular unlock method, in the same unit.
    recovery_only_since_ms: Option<u64>,
}

impl Volume {
    /// Returns true if only recovery keys unlock the volume.
    pub(crate) fn lacks_regular_unlock(&self) -> bool {
        use ProtectorType::{RecoveryKey, RecoveryPassword};
        self.protectors
            .iter()
            .all(|protector| matches!(protector.kind, RecoveryKey | RecoveryPassword(_)))
    }

    /// Returns true if the TPM unlocks the volume only with a PIN.
    pub(crate) fn asks_for_pin(&self) -> bool {
        use ProtectorType::{Tpm, TpmPin, TpmPinStartupKey, TpmStartupKey};
        let protector_kinds = || self.protectors.iter().map(|protector| &protector.kind);
        protector_kinds().any(|kind| matches!(kind, TpmPin | TpmPinStartupKey))
            && !protector_kinds().any(|kind| matches!(kind, Tpm | TpmStartupKey))
    }
}

/// Returns the time since `since_ms`; zero if it is `None` or in the future.
fn elapsed(since_ms: Option<u64>, now: Timestamp) -> Duration {
    Duration::from_millis(now.as_millis().saturating_sub(since_ms.unwrap_or(u64::MAX)))
}

impl ProtectionHistory {
    /// Updates the history with the volume's present state.
    pub fn observe(&mut self, volume: &Volume, now: Timestamp) {
        use ProtectorType as Type;

        let is_system = volume.kind == VolumeKind::OperatingSystem;
        let other_protector_kinds = || {
            volume
                .protectors
                .iter()
                .filter(|protector| protector.own.is_none())
                .map(|protector| &protector.kind)
        };
        let had_secret = other_protector_kinds()
            .any(|kind| matches!(kind, Type::TpmPin | Type::TpmPinStartupKey | Type::Passphrase));
        let had_token = other_protector_kinds().any(|kind| match kind {
            Type::TpmStartupKey | Type::TpmPinStartupKey => true,
            // If the volume also has a TPM protector, a key file serves only for recovery and is
            // not a factor of the regular unlock.
            Type::ExternalKey => {
                is_system
                    && !other_protector_kinds().any(|kind| matches!(kind, Type::Tpm | Type::TpmPin))
            }
            Type::SmartCard | Type::Other(_) => volume.depends_on_unlock_methods(),
            _ => false,
        });

        // Remember a factor even after its protector has disappeared. The flags are reset only
        // below, when the volume is unencrypted or has a regular unlock method while protected.
        self.had_secret |= had_secret;
        self.had_token |= had_token;

        // Keeps an existing start time, but never one in the future, so that setting the clock back
        // does not prolong a wait.
        let start_time_or_now =
            |since: Option<u64>| Some(since.unwrap_or(u64::MAX).min(now.as_millis()));
        match volume.state {
            VolumeState::Plain { .. } => self.end_suspension(),
            VolumeState::Encrypting(_) => {
                self.was_on = Some(false);
                self.off_since_ms = None;
            }
            VolumeState::Protected | VolumeState::Locked if volume.lacks_regular_unlock() => {
                self.was_on = Some(true);
                self.off_since_ms = None;
                self.recovery_only_since_ms = start_time_or_now(self.recovery_only_since_ms);
            }
            VolumeState::Protected | VolumeState::Locked => {
                *self = Self {
                    was_on: Some(true),
                    had_secret,
                    had_token,
                    knows_method: true,
                    ..Self::default()
                };
            }
            VolumeState::Suspended => {
                // If the volume is suspended at the first observation, a recovery password shows
                // that it has been protected before, because no new machine is delivered with one.
                let has_password =
                    volume.protectors.iter().any(|protector| protector.own.is_some())
                        || other_protector_kinds()
                            .any(|kind| matches!(kind, Type::RecoveryPassword(_)));
                self.was_on.get_or_insert(has_password);
                self.off_since_ms = start_time_or_now(self.off_since_ms);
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

    /// Returns true if the volume needed a PIN or password when it last had an unlock method.
    pub const fn had_secret(&self) -> bool {
        self.had_secret
    }

    /// Returns true if the volume needed a startup key, a smart card or a similar factor.
    pub const fn had_token(&self) -> bool {
        self.had_token
    }

    /// Returns true if the agent has seen how the volume was unlocked.
    pub const fn knows_method(&self) -> bool {
        self.knows_method
    }

    /// Returns the time since protection was first seen to be off.
    pub fn suspended_for(&self, now: Timestamp) -> Duration {
        elapsed(self.off_since_ms, now)
    }

    /// Returns the time since the volume was first seen without a regular unlock method.
    pub fn recovery_only_for(&self, now: Timestamp) -> Duration {
        elapsed(self.recovery_only_since_ms, now)
    }
}
