//! Decides what the policy requires next on a volume whose recovery key is escrowed. Nothing here
//! changes the volume.

use std::time::Duration;

use holdfast_core::domain::{Requirement, TpmRequirement, VolumeKind};

use super::api::EncryptableVolumes;
use super::code::{BitLockerError, Code};
use super::drive::Drive;
use super::own::ProtectorInfo;
use crate::VolumeError;
use crate::volume::{Demands, Enforcement, Progress, VolumeState};

/// Time after which the agent ends an indefinite suspension although Windows has not restarted.
/// With Fast Startup, a machine that is shut down every evening never restarts.
pub(super) const SUSPENSION_LIMIT: Duration = Duration::from_secs(4 * 3600);

const SUSPENDED: &str = "its protection is suspended: the agent resumes it after a restart of Windows, or after 4 hours";
const SUSPENDED_FOR_RESTARTS: &str =
    "its protection is suspended for a number of restarts: restart Windows until it resumes";
const RESTART_PENDING: &str = "its protection stays off until the pending restart of Windows, because a firmware update would lock the user out: restart Windows";
const WEAK_CIPHER: &str =
    "Group Policy selects a weaker cipher than the compliance policy permits: change one of them";
const NEEDS_PASSWORD: &str =
    "it needs a password: an administrator has to add one (manage-bde -protectors -add -password)";
const STARTUP_KEY: &str = "the policy requires a PIN, and the agent does not replace a startup key: an administrator has to add the PIN (manage-bde -protectors -add)";

/// The next action on a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Change nothing, with this result.
    None(Enforcement),
    /// Start the encryption with this `EncryptionMethod`, and turn protection on.
    Encrypt(u32),
    /// Resume the encryption if it is paused.
    Continue(Progress),
    /// Turn protection on.
    Protect,
}

fn blocked(why: &str) -> Action {
    Action::None(Enforcement::Blocked(why.to_owned()))
}

/// Returns true if the machine cannot start without a PIN.
fn asks_for_pin(protectors: &[ProtectorInfo]) -> bool {
    let bypasses =
        |one: &ProtectorInfo| one.is_tpm_only() || one.has_startup_key() && !one.has_pin();
    protectors.iter().any(ProtectorInfo::has_pin) && !protectors.iter().any(bypasses)
}

/// The inputs of the decision for one volume.
pub(super) struct Decision<'a, W> {
    pub(super) drive: &'a Drive<'a, W>,
    pub(super) protectors: &'a [ProtectorInfo],
    pub(super) demands: &'a Demands,
    pub(super) has_tpm: bool,
}

impl<W: EncryptableVolumes> Decision<'_, W> {
    pub(super) fn action(&self) -> Result<Action, VolumeError> {
        let done = Action::None(Enforcement::Done);
        match self.drive.state()? {
            VolumeState::Plain { blocker: Some(blocker) } => Ok(blocked(&blocker.to_string())),
            VolumeState::Plain { blocker: None } => self.for_plain(),
            VolumeState::Encrypting(progress) => Ok(Action::Continue(progress)),
            VolumeState::Suspended => self.for_suspended(),
            VolumeState::Protected if self.lacks_pin()? => self.ask_for_pin(),
            _ => Ok(done),
        }
    }

    fn for_plain(&self) -> Result<Action, VolumeError> {
        let Some(method) = self.drive.encryption_method(&self.demands.rules)? else {
            return Ok(blocked(WEAK_CIPHER));
        };
        if self.lacks_pin()? {
            return self.ask_for_pin();
        }
        // A user who has set the PIN has chosen not to postpone the encryption.
        if self.demands.may_postpone() && !asks_for_pin(self.protectors) {
            return Ok(Action::None(Enforcement::GracePeriod));
        }
        self.unless_held_back(Action::Encrypt(method))
    }

    fn for_suspended(&self) -> Result<Action, VolumeError> {
        let history = &self.demands.history;
        if self.restarts_until_resumed()? > 0 {
            return Ok(blocked(SUSPENDED_FOR_RESTARTS));
        }
        // A volume that was protected without a PIN is better off with that protection again.
        let needs_pin_first = !history.was_protected() || !self.has_regular_unlock();
        if needs_pin_first && self.lacks_pin()? {
            return self.ask_for_pin();
        }
        if history.was_protected() {
            let uptime = self.drive.windows.uptime();
            let uptime = self.drive.with_context("read the Windows boot time", uptime)?;
            if history.suspended_for(self.demands.now) <= uptime.min(SUSPENSION_LIMIT) {
                return Ok(blocked(SUSPENDED));
            }
        }
        // The TPM alone would be a way around the secret that the volume had.
        if history.had_secret() && !self.has_regular_unlock() && self.is_system() {
            return self.ask_for_pin();
        }
        self.unless_held_back(Action::Protect)
    }

    /// Returns an action that turns protection on, or the reason why it has to wait.
    fn unless_held_back(&self, action: Action) -> Result<Action, VolumeError> {
        let Demands { rules, history, is_current, .. } = self.demands;
        let may_unlock_automatically = self.drive.kind() == VolumeKind::FixedData
            && rules.auto_unlock != Some(Requirement::Forbidden)
            && rules.password != Some(Requirement::Required)
            && !history.had_secret();
        if !self.is_system() && !self.has_regular_unlock() && !may_unlock_automatically {
            return Ok(blocked(NEEDS_PASSWORD));
        }
        // Turning protection on seals the key to the present state of the firmware.
        let pending = || self.drive.windows.is_restart_pending();
        if self.is_system() && self.drive.with_context("check for a pending restart", pending())? {
            return Ok(blocked(RESTART_PENDING));
        }
        let may_act = *is_current || history.was_protected();
        Ok(if may_act { action } else { Action::None(Enforcement::Report) })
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
        // Without a TPM, Windows' startup options do not apply.
        Ok(self.demands.rules.tpm == Some(TpmRequirement::WithPin)
            || self.has_tpm && self.drive.windows_requires_pin()?)
    }

    /// Returns the request for a PIN, unless it is known that the agent could not add it.
    fn ask_for_pin(&self) -> Result<Action, VolumeError> {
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
            // The result for a volume that was never protected is not documented.
            Err(BitLockerError::Code(code)) if !code.is_transient() => Ok(0),
            count => self.drive.with_context("read its suspend count", count),
        }
    }
}
