//! The regular unlock method on Windows: the TPM, or a key that Windows stores. The agent needs no
//! secret for either.

use holdfast_core::domain::VolumeId;

use crate::VolumeError;
use crate::decisions::reconciler::{
    AdminKeyStatus, RegularUnlock, UnlockAvailability, UnlockInput, UnlockProvider,
};
use crate::volume::{UnlockSecret, Volume};

/// The unlock provider for Windows, which unlocks volumes itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct WindowsUnlocks;

impl WindowsUnlocks {
    /// Checks the unlock input that a user gave for a newly managed volume. Windows needs none, so
    /// nothing is stored.
    ///
    /// # Errors
    /// Fails if a secret is supplied.
    #[allow(clippy::unused_async, reason = "the Linux version inspects the volume")]
    pub async fn supply(&self, volume: &Volume, input: UnlockInput) -> Result<(), VolumeError> {
        let is = "unlocked by Windows itself, which needs no secret";
        match input.secret {
            Some(_) => Err(VolumeError::WrongState { path: volume.path.clone(), is }),
            None => Ok(()),
        }
    }
}

impl UnlockProvider for WindowsUnlocks {
    fn availability(&self, _: &Volume, _: VolumeId) -> UnlockAvailability {
        UnlockAvailability {
            admin: AdminKeyStatus::NotNeeded,
            can_unlock: true,
            unlock_method_pending: false,
        }
    }

    async fn unlock_secret(&self, _: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        Ok(Some(UnlockSecret::placeholder()))
    }

    /// Returns the TPM as the regular unlock method to add, for every volume. A data volume uses a
    /// key stored on the operating system volume instead; the volume provider chooses between the
    /// two.
    async fn pending_regular_unlock(
        &self,
        _: &Volume,
    ) -> Result<Option<RegularUnlock>, VolumeError> {
        Ok(Some(RegularUnlock::Tpm))
    }
}
