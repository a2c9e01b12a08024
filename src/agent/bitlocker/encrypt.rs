//! Encrypts a BitLocker volume, and resumes its protection after a suspension.

use std::time::Duration;

use holdfast_core::domain::{RecoveryKey, VolumeKind};

use super::Method;
use super::api::EncryptableVolumes;
use super::code::{BitLockerError, Code};
use super::drive::{ConversionStatus, Drive};
use super::own::{ProtectorInfo, REGULAR_UNLOCK_NAME};
use crate::VolumeError;
use crate::volume::{EncryptionPlan, KeyVerification, Progress, RecoveryOutcome, VolumeState};

/// Time after a Windows boot during which an indefinite BitLocker suspension is assumed to date
/// from before the boot, so that the agent resumes protection.
const RECENT_BOOT_WINDOW: Duration = Duration::from_secs(30 * 60);

/// The cipher and the scope (used space or whole volume) for a new BitLocker encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct EncryptionSettings {
    pub(super) method: Option<Method>,
    pub(super) used_space_only: bool,
}

impl EncryptionSettings {
    /// Returns the `EncryptionMethod` argument of `Encrypt`; 0 leaves the choice to Group Policy
    /// and Windows.
    const fn method(self) -> u32 {
        match self.method {
            None => 0,
            Some(Method::XtsAes128) => 6,
            Some(Method::XtsAes256) => 7,
        }
    }

    /// Returns the `EncryptionFlags` argument of `Encrypt`.
    const fn flags(self) -> u32 {
        if self.used_space_only { 1 } else { 0 }
    }
}

impl<W: EncryptableVolumes> Drive<'_, W> {
    fn wrong_state(&self, is: &'static str) -> VolumeError {
        VolumeError::WrongState { path: self.path().to_owned(), is }
    }

    /// Starts the encryption, after verifying that the escrowed key is on the volume. Windows
    /// continues automatically, even after a reboot. If the volume is already encrypted with a
    /// clear key, that key is removed.
    pub(super) fn begin(
        &self,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
        manner: EncryptionSettings,
    ) -> Result<KeyVerification, VolumeError> {
        if plan.volume != self.id()? {
            return Err(self.wrong_state("another volume than the key was escrowed for"));
        }
        if !matches!(self.state(&self.protectors()?)?, VolumeState::Plain { .. }) {
            return Err(self.wrong_state("not plain"));
        }
        let verification = self.verify_key(key, plan.key)?;
        self.add_regular_unlock()?;
        let begun = self.windows.encrypt(self.name(), manner.method(), manner.flags());
        self.with_context("begin to encrypt it", begun)?;
        self.enable_protection()?;
        Ok(verification)
    }

    /// Turns protection on. While the volume is still being encrypted, this requests protection
    /// once the encryption completes.
    fn enable_protection(&self) -> Result<(), VolumeError> {
        self.with_context("turn its protection on", self.windows.enable_key_protectors(self.name()))
    }

    /// Resumes the encryption if it is paused, and returns its progress. Returns `None` when it is
    /// complete.
    pub(super) fn ensure_encrypting(&self) -> Result<Option<Progress>, VolumeError> {
        match self.conversion_status()? {
            ConversionStatus::FullyEncrypted => Ok(None),
            ConversionStatus::Encrypting { percentage, paused } => {
                if paused {
                    let resumed = self.windows.resume_conversion(self.name());
                    self.with_context("resume its encryption", resumed)?;
                }
                Ok(Some(self.progress(percentage)))
            }
            ConversionStatus::FullyDecrypted => Err(self.wrong_state("plain")),
            ConversionStatus::Decrypting => Err(self.wrong_state("being decrypted")),
        }
    }

    /// Like [`Drive::ensure_encrypting`], and also turns protection on. An agent that exited
    /// between starting an encryption and [`Drive::enable_protection`] leaves a volume that would
    /// be encrypted but unprotected.
    pub(super) fn ensure_encrypting_after_restart(&self) -> Result<Option<Progress>, VolumeError> {
        let progress = self.ensure_encrypting()?;
        self.enable_protection()?;
        Ok(progress)
    }

    /// Ends an indefinite suspension once Windows has rebooted, as MBAM did. A suspension for a
    /// number of reboots ends automatically. Before a reboot, a firmware update may be in progress:
    /// the TPM would then refuse to release the key, and the user would be prompted for it.
    pub(super) fn resume_protection_after_boot(&self) -> Result<Vec<RecoveryOutcome>, VolumeError> {
        if !self.is_suspended()? {
            return Ok(Vec::new());
        }
        let since = self.with_context("read the Windows boot time", self.windows.uptime())?;
        if since > RECENT_BOOT_WINDOW {
            return Ok(Vec::new());
        }
        if self.kind() == VolumeKind::OperatingSystem {
            let restarts = self.windows.get_suspend_count(self.name());
            if self.with_context("read its suspend count", restarts)? > 0 {
                return Ok(Vec::new());
            }
        }
        self.enable_protection()?;
        Ok(vec![RecoveryOutcome::Resumed])
    }

    /// Lets the machine unlock the volume automatically: the operating system volume with the TPM,
    /// and a data volume with a key stored on the operating system volume. Adds nothing if the
    /// volume already has a regular unlock method, such as TPM and PIN.
    pub(super) fn add_regular_unlock(&self) -> Result<(), VolumeError> {
        let protectors = self.protectors()?;
        if self.kind() != VolumeKind::OperatingSystem {
            return self.unlock_automatically(&protectors);
        }
        if protectors.iter().any(ProtectorInfo::is_regular_unlock) {
            return Ok(());
        }
        match self.windows.protect_key_with_tpm(self.name(), REGULAR_UNLOCK_NAME) {
            Err(BitLockerError::Code(Code::FVE_E_PROTECTOR_EXISTS)) => Ok(()),
            added => self.with_context("add a TPM protector", added).map(drop),
        }
    }

    fn unlock_automatically(&self, protectors: &[ProtectorInfo]) -> Result<(), VolumeError> {
        let external = protectors.iter().find(|found| found.is_external_key());
        if protectors.iter().any(|found| found.is_regular_unlock() && !found.is_external_key()) {
            return Ok(());
        }
        let id = match external {
            Some(external) => {
                let enabled = self.windows.is_auto_unlock_enabled(self.name());
                if self.with_context("read its auto-unlock status", enabled)? {
                    return Ok(());
                }
                external.id.clone()
            }
            None => {
                let added =
                    self.windows.protect_key_with_external_key(self.name(), REGULAR_UNLOCK_NAME);
                self.with_context("add a key that unlocks it automatically", added)?
            }
        };
        let enabled = self.windows.enable_auto_unlock(self.name(), &id);
        self.with_context("enable automatic unlocking", enabled)
    }
}
