//! Decides what the policy requires next on a volume whose recovery key is escrowed. Nothing here
//! changes the volume.

use std::time::Duration;

use holdfast_core::domain::{Requirement, TpmRequirement, VolumeKind};

use super::api::EncryptableVolumes;
use super::code::{BitLockerError, Code};
use super::drive::{ConversionStatus, Drive};
use super::own::ProtectorInfo;
use crate::VolumeError;
use crate::volume::{Change, Demands, Enforcement, Progress, VolumeState};

/// Time after which the agent ends an indefinite suspension although Windows has not restarted.
/// With Fast Startup, a machine that is shut down every evening never restarts.
pub(super) const SUSPENSION_LIMIT: Duration = Duration::from_secs(4 * 3600);

const SUSPENDED: &str = "its protection is suspended: the agent resumes it after a restart of \
     Windows, or after 4 hours";
const SUSPENDED_FOR_RESTARTS: &str =
    "its protection is suspended for a number of restarts: restart Windows until it resumes";
const RESTART_PENDING: &str = "the agent waits for the pending restart of Windows, because a \
     firmware update would lock the user out: restart Windows";
const WEAK_CIPHER: &str =
    "Group Policy selects a weaker cipher than the compliance policy permits: change one of them";
const NEEDS_PASSWORD: &str =
    "it needs a password: an administrator has to add one (manage-bde -protectors -add -password)";
const STARTUP_KEY: &str = "the policy requires a PIN, and the agent does not replace a startup \
     key: an administrator has to add the PIN (manage-bde -protectors -add)";
const RECOVERY_ONLY: &str = "only a recovery key unlocks it: an administrator may have forced \
     that, so the agent repairs it after the next restart of Windows and a report";
const UNKNOWN_METHOD: &str = "only a recovery key unlocks it, and the agent does not know whether \
     it had a PIN or password: set the policy rule tpm or auto_unlock, or add a protector \
     (manage-bde -protectors -add)";
const LOCKED: &str =
    "it is locked, and only a recovery key unlocks it: ask the help desk for that key";
const LOST_STARTUP_KEY: &str = "it had a startup key, which the agent cannot restore: an \
     administrator has to add one (manage-bde -protectors -add)";

/// The next action on a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Change nothing, with this result.
    None(Enforcement),
    /// Start the encryption with this `EncryptionMethod`, and turn protection on.
    Encrypt(u32),
    /// Resume the paused encryption.
    Resume(Progress),
    /// Add the TPM or automatic unlocking to a protected volume.
    AddUnlock,
    /// Turn protection on.
    Protect,
}

fn blocked(reason: &str) -> Action {
    Action::None(Enforcement::Blocked(reason.to_owned()))
}

/// Returns true if the machine cannot start without a PIN.
pub(super) fn asks_for_pin(protectors: &[ProtectorInfo]) -> bool {
    protectors.iter().any(ProtectorInfo::has_pin) && !protectors.iter().any(bypasses_pin)
}

/// Returns true if the machine starts with this protector and no PIN.
fn bypasses_pin(protector: &ProtectorInfo) -> bool {
    protector.is_tpm_only() || (protector.has_startup_key() && !protector.has_pin())
}

/// The inputs of the decision for one volume.
pub(super) struct Decision<'a, W> {
    pub(super) drive: &'a Drive<'a, W>,
    pub(super) protectors: &'a [ProtectorInfo],
    pub(super) demands: &'a Demands,
    pub(super) has_tpm: bool,
}

impl<W: EncryptableVolumes> Decision<'_, W> {
    pub(super) fn decide_action(&self) -> Result<Action, VolumeError> {
        let state = self.drive.state()?;
        let is_recovery_only = self.protectors.iter().all(|protector| protector.is_for_recovery);

        match state {
            VolumeState::Plain { blocker: Some(blocker) } => Ok(blocked(&blocker.to_string())),
            VolumeState::Plain { blocker: None } => {
                self.if_permitted(Change::Encrypt, Self::decide_for_plain)
            }
            VolumeState::Encrypting(progress) => match self.drive.conversion_status()? {
                ConversionStatus::Encrypting { paused: true, .. } => {
                    self.if_permitted(Change::RestoreProtection, |_| Ok(Action::Resume(progress)))
                }
                _ => Ok(Action::None(Enforcement::Encrypting(progress))),
            },
            VolumeState::Suspended if self.demands.history.was_protected() => {
                self.if_permitted(Change::RestoreProtection, Self::decide_for_suspended)
            }
            VolumeState::Suspended => {
                self.if_permitted(Change::Encrypt, Self::decide_for_suspended)
            }
            VolumeState::Locked if is_recovery_only => Ok(blocked(LOCKED)),
            VolumeState::Protected if is_recovery_only => {
                self.if_permitted(Change::RestoreProtection, Self::decide_for_recovery_only)
            }
            VolumeState::Protected if self.lacks_pin()? => {
                self.if_permitted(Change::AddRequiredPin, Self::ask_for_pin)
            }
            _ => Ok(Action::None(Enforcement::Done)),
        }
    }

    /// Calls `next` to decide if the change is permitted, and otherwise returns the refusal as the
    /// reason for waiting. Every action that changes the volume passes through this check.
    fn if_permitted(
        &self,
        change: Change,
        next: impl FnOnce(&Self) -> Result<Action, VolumeError>,
    ) -> Result<Action, VolumeError> {
        match self.drive.check_change(change, self.demands) {
            Ok(()) => next(self),
            Err(VolumeError::Refused { refusal, .. }) => Ok(blocked(&refusal.to_string())),
            Err(error) => Err(error),
        }
    }

    fn decide_for_recovery_only(&self) -> Result<Action, VolumeError> {
        let Demands { rules, history, now, is_current, .. } = self.demands;
        if self.needs_password() {
            return Ok(blocked(NEEDS_PASSWORD));
        }

        // The system volume needs a PIN if it had a secret or a token before, or if a policy
        // requires a PIN. Without that need, the agent adds an unlock method only if it has seen
        // the previous method or the policy prescribes one.
        let needs_pin = self.is_system()
            && (history.had_secret() || history.had_token() || self.lacks_pin()?);
        let is_prescribed =
            if self.is_system() { rules.tpm.is_some() } else { rules.auto_unlock.is_some() };
        if !needs_pin && !history.knows_method() && !is_prescribed {
            return Ok(blocked(UNKNOWN_METHOD));
        }

        // If the volume became recovery-only after Windows last started, an administrator may have
        // forced a recovery, so the repair waits for a restart.
        if history.recovery_only_for(*now) <= self.uptime()? {
            return Ok(blocked(RECOVERY_ONLY));
        }
        if needs_pin {
            return self.ask_for_pin();
        }

        // Repair only after the servers have accepted a report. They refuse the reports of a device
        // that is marked as lost, and such a device must stay in recovery.
        self.unless_held_back(if *is_current { Action::AddUnlock } else { blocked(RECOVERY_ONLY) })
    }

    fn uptime(&self) -> Result<Duration, VolumeError> {
        self.drive.with_context("read the Windows boot time", self.drive.windows.uptime())
    }

    fn is_restart_pending(&self) -> Result<bool, VolumeError> {
        self.drive
            .with_context("check for a pending restart", self.drive.windows.is_restart_pending())
    }

    fn decide_for_plain(&self) -> Result<Action, VolumeError> {
        let Some(method) = self.drive.encryption_method(&self.demands.rules)? else {
            return Ok(blocked(WEAK_CIPHER));
        };

        // Ask for the PIN before the encryption if Group Policy requires one. Do the same during
        // the grace period, when the encryption starts only once the user has set the PIN.
        if self.lacks_pin()? && (self.demands.may_postpone() || self.is_tpm_alone_forbidden()?) {
            return self.ask_for_pin();
        }

        // A user who has set the PIN has chosen not to postpone the encryption.
        if self.demands.may_postpone() && !asks_for_pin(self.protectors) {
            return Ok(Action::None(Enforcement::GracePeriod));
        }

        self.unless_held_back(Action::Encrypt(method))
    }

    fn decide_for_suspended(&self) -> Result<Action, VolumeError> {
        let history = &self.demands.history;
        if self.restarts_until_resumed()? > 0 {
            return Ok(blocked(SUSPENDED_FOR_RESTARTS));
        }

        // Usually protection is turned on first and the PIN is added later, because the TPM alone
        // is safer than a clear key. There are two exceptions: a formerly protected volume has lost
        // its unlock method, which may have included a PIN; or Group Policy forbids the TPM alone.
        let needs_pin_first = if history.was_protected() {
            !self.has_regular_unlock()
        } else {
            self.is_tpm_alone_forbidden()?
        };
        if needs_pin_first && self.lacks_pin()? {
            return self.ask_for_pin();
        }

        // Leave a suspension in place until Windows has restarted since it began, or until
        // `SUSPENSION_LIMIT` has passed.
        if history.was_protected()
            && history.suspended_for(self.demands.now) <= self.uptime()?.min(SUSPENSION_LIMIT)
        {
            return Ok(blocked(SUSPENDED));
        }

        // The volume used to need a secret or a token. Adding the TPM alone would bypass that, so a
        // PIN is required.
        if (history.had_secret() || history.had_token())
            && !self.has_regular_unlock()
            && self.is_system()
        {
            return self.ask_for_pin();
        }

        self.unless_held_back(Action::Protect)
    }

    /// Returns an action that turns protection on, or the reason why it has to wait.
    fn unless_held_back(&self, action: Action) -> Result<Action, VolumeError> {
        let Demands { history, is_current, .. } = self.demands;
        if self.needs_password() {
            return Ok(blocked(NEEDS_PASSWORD));
        }

        // Turning protection on seals the key to the present state of the firmware. A pending
        // restart may install a firmware update, which would then lock the user out.
        if self.is_system() && self.is_restart_pending()? {
            return Ok(blocked(RESTART_PENDING));
        }

        let may_act = *is_current || history.was_protected();
        Ok(if may_act { action } else { Action::None(Enforcement::Report) })
    }

    /// Returns true for a data volume that has no regular unlock method, and must not get automatic
    /// unlocking.
    fn needs_password(&self) -> bool {
        let Demands { rules, history, .. } = self.demands;
        let may_unlock_automatically = self.drive.kind() == VolumeKind::FixedData
            && rules.auto_unlock != Some(Requirement::Forbidden)
            && rules.password != Some(Requirement::Required)
            && !history.had_secret()
            && !history.had_token();

        !self.is_system() && !self.has_regular_unlock() && !may_unlock_automatically
    }

    fn is_system(&self) -> bool {
        self.drive.kind() == VolumeKind::OperatingSystem
    }

    fn has_regular_unlock(&self) -> bool {
        self.protectors.iter().any(ProtectorInfo::is_regular_unlock)
    }

    /// Returns true if either policy requires a PIN, and the machine starts without one.
    fn lacks_pin(&self) -> Result<bool, VolumeError> {
        if !self.is_system() || self.demands.is_exempt || asks_for_pin(self.protectors) {
            return Ok(false);
        }

        Ok(self.demands.rules.tpm == Some(TpmRequirement::WithPin)
            || self.is_tpm_alone_forbidden()?)
    }

    /// Returns true if Group Policy does not let the TPM unlock the volume without a PIN.
    fn is_tpm_alone_forbidden(&self) -> Result<bool, VolumeError> {
        // Without a TPM, Windows' startup options do not apply.
        Ok(self.is_system() && self.has_tpm && self.drive.windows_requires_pin()?)
    }

    /// Returns the request for a PIN, unless it is known that the agent could not add it.
    fn ask_for_pin(&self) -> Result<Action, VolumeError> {
        if self.demands.history.had_token() && !self.has_regular_unlock() {
            return Ok(blocked(LOST_STARTUP_KEY));
        }
        if !self.has_tpm {
            return self.drive.with_context("add a PIN", Err(Code::TBS_E_TPM_NOT_FOUND.into()));
        }
        if self.protectors.iter().any(ProtectorInfo::has_startup_key) {
            return Ok(blocked(STARTUP_KEY));
        }

        self.drive.check_pin_is_allowed()?;
        Ok(Action::None(Enforcement::Pin))
    }

    /// Returns the number of restarts after which Windows resumes protection; 0 for never.
    fn restarts_until_resumed(&self) -> Result<u32, VolumeError> {
        if !self.is_system() {
            return Ok(0);
        }

        match self.drive.windows.get_suspend_count(self.drive.name()) {
            // Microsoft does not document the result for a volume that was never protected, so any
            // permanent error is treated as "no suspend count".
            Err(BitLockerError::Code(code)) if !code.is_transient() => Ok(0),
            count => self.drive.with_context("read its suspend count", count),
        }
    }
}
