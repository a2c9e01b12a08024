//! What unlocks the volumes day to day: Windows itself, by the TPM or by a key that it keeps. The agent needs no secret for that.

use holdfast_core::domain::VolumeId;

use crate::VolumeError;
use crate::keeper::{Admin, DayToDay, Given, Unlocks, Ways};
use crate::volume::{UnlockSecret, Volume};

/// Windows itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct WindowsUnlocks;

impl WindowsUnlocks {
    /// Takes a volume as given into the agent's care.
    ///
    /// # Errors
    /// If a secret comes with it.
    #[allow(clippy::unused_async, reason = "on Linux the volume is looked at")]
    pub async fn give(&self, volume: &Volume, given: Given) -> Result<(), VolumeError> {
        let is = "opened by Windows itself, which takes no secret for that";
        match given.secret {
            Some(_) => Err(VolumeError::WrongState { path: volume.path.clone(), is }),
            None => Ok(()),
        }
    }
}

impl Unlocks for WindowsUnlocks {
    fn ways(&self, _: &Volume, _: VolumeId) -> Ways {
        Ways { admin: Admin::Needless, opens: true, let_in: false }
    }

    async fn opens(&self, _: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        Ok(Some(UnlockSecret::needless()))
    }

    /// Of a data volume it is a key that lies on the volume of Windows; which of the two is for the provider to say.
    async fn day_to_day(&self, _: &Volume) -> Result<Option<DayToDay>, VolumeError> {
        Ok(Some(DayToDay::Tpm))
    }
}
