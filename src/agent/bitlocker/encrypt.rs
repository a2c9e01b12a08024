//! From a plain volume to a protected one, and back to protected after a suspension.

use std::time::Duration;

use holdfast_core::domain::{RecoveryKey, VolumeKind};

use super::Method;
use super::api::EncryptableVolumes;
use super::code::{Code, Fault};
use super::drive::{Drive, Extent};
use super::own::{DAY_TO_DAY, Found};
use crate::VolumeError;
use crate::volume::{EncryptionPlan, Progress, Proof, Settled, VolumeState};

/// How long after the start of Windows a suspension that has no end is taken for one from before it.
const JUST_STARTED: Duration = Duration::from_secs(30 * 60);

/// How to encrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Manner {
    pub(super) method: Option<Method>,
    pub(super) used_space_only: bool,
}

impl Manner {
    /// `EncryptionMethod` of `Encrypt`; 0 leaves it to Group Policy and Windows.
    const fn method(self) -> u32 {
        match self.method {
            None => 0,
            Some(Method::XtsAes128) => 6,
            Some(Method::XtsAes256) => 7,
        }
    }

    /// `EncryptionFlags` of `Encrypt`.
    const fn flags(self) -> u32 {
        if self.used_space_only { 1 } else { 0 }
    }
}

impl<W: EncryptableVolumes> Drive<'_, W> {
    fn wrong_state(&self, is: &'static str) -> VolumeError {
        VolumeError::WrongState { path: self.path().to_owned(), is }
    }

    /// Begins to encrypt, with a key that stands on the volume and is the one that was escrowed. Windows goes on by itself, also after a
    /// restart. A volume that is encrypted with its key in the clear loses that key.
    pub(super) fn begin(
        &self,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
        manner: Manner,
    ) -> Result<Proof, VolumeError> {
        if plan.volume != self.id()? {
            return Err(self.wrong_state("another volume than the key was escrowed for"));
        }
        if !matches!(self.state(&self.protectors()?)?, VolumeState::Plain { .. }) {
            return Err(self.wrong_state("not plain"));
        }
        let proof = self.prove(key, plan.key)?;
        self.let_in()?;
        let begun = self.windows.encrypt(self.name(), manner.method(), manner.flags());
        self.tried("begin to encrypt it", begun)?;
        self.turn_on()?;
        Ok(proof)
    }

    /// While a volume is being encrypted this says that it is to be protected at the end.
    fn turn_on(&self) -> Result<(), VolumeError> {
        self.tried("turn its protection on", self.windows.enable_key_protectors(self.name()))
    }

    /// Sees to it that Windows encrypts. `None` when all is done.
    pub(super) fn push_on(&self) -> Result<Option<Progress>, VolumeError> {
        match self.extent()? {
            Extent::Everything => Ok(None),
            Extent::Encrypting { percentage, paused } => {
                if paused {
                    let resumed = self.windows.resume_conversion(self.name());
                    self.tried("go on encrypting it", resumed)?;
                }
                Ok(Some(self.progress(percentage)))
            }
            Extent::Nothing => Err(self.wrong_state("plain")),
            Extent::Decrypting => Err(self.wrong_state("being decrypted")),
        }
    }

    /// An agent that ended between the beginning of an encryption and [`Drive::turn_on`] has left a volume that would be encrypted in vain.
    pub(super) fn push_on_after_start(&self) -> Result<Option<Progress>, VolumeError> {
        let progress = self.push_on()?;
        self.turn_on()?;
        Ok(progress)
    }

    /// Ends a suspension that would last for ever, once Windows has started anew, as MBAM did. A suspension for a number of restarts ends by
    /// itself, and before a restart nobody knows whether the firmware is just being changed: then the TPM would refuse the key, and a person be
    /// asked for it.
    pub(super) fn settle(&self) -> Result<Vec<Settled>, VolumeError> {
        if !self.is_suspended()? {
            return Ok(Vec::new());
        }
        let since = self.tried("see when Windows started", self.windows.since_start())?;
        if since > JUST_STARTED {
            return Ok(Vec::new());
        }
        if self.kind() == VolumeKind::OperatingSystem {
            let restarts = self.windows.get_suspend_count(self.name());
            if self.tried("see how long it is suspended", restarts)? > 0 {
                return Ok(Vec::new());
            }
        }
        self.turn_on()?;
        Ok(vec![Settled::Resumed])
    }

    /// Lets the machine unlock the volume by itself: that of Windows with the TPM, a data volume with a key that is kept on that of
    /// Windows. Where something else does already, such as a TPM with a PIN, nothing is added.
    pub(super) fn let_in(&self) -> Result<(), VolumeError> {
        let protectors = self.protectors()?;
        if self.kind() != VolumeKind::OperatingSystem {
            return self.unlock_automatically(&protectors);
        }
        if protectors.iter().any(Found::is_day_to_day) {
            return Ok(());
        }
        match self.windows.protect_key_with_tpm(self.name(), DAY_TO_DAY) {
            Err(Fault::Code(Code::FVE_E_PROTECTOR_EXISTS)) => Ok(()),
            added => self.tried("let the TPM unlock it", added).map(drop),
        }
    }

    fn unlock_automatically(&self, protectors: &[Found]) -> Result<(), VolumeError> {
        let external = protectors.iter().find(|found| found.is_external_key());
        if protectors.iter().any(|found| found.is_day_to_day() && !found.is_external_key()) {
            return Ok(());
        }
        let id = match external {
            Some(external) => {
                let enabled = self.windows.is_auto_unlock_enabled(self.name());
                if self.tried("see whether it is unlocked automatically", enabled)? {
                    return Ok(());
                }
                external.id.clone()
            }
            None => {
                let added = self.windows.protect_key_with_external_key(self.name(), DAY_TO_DAY);
                self.tried("add a key that unlocks it automatically", added)?
            }
        };
        let enabled = self.windows.enable_auto_unlock(self.name(), &id);
        self.tried("let it be unlocked automatically", enabled)
    }
}
