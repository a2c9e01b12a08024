//! Secrets besides the recovery keys: those that unlock a volume day to day, and the agent's own key.

use std::future::Future;
use std::sync::Arc;

use holdfast_core::domain::{ProtectorId, RecoveryKey, VolumeId};

use crate::VolumeError;
use crate::volume::{KeyName, UnlockSecret, Volume};

/// What is to open a volume day to day.
#[derive(Debug)]
pub enum DayToDay {
    /// A passphrase or a key file.
    Secret(UnlockSecret),
    /// The machine's TPM.
    Tpm,
}

/// What a person gives for a volume, once.
#[derive(Debug, Default)]
pub struct Given {
    /// Its passphrase or key file: the one that opens it, or is to open it once it is encrypted. Or its recovery key from the help
    /// desk.
    pub secret: Option<UnlockSecret>,
    /// Whether the TPM is to open it.
    pub tpm2: bool,
}

/// How it stands with the agent's own key for a volume, by which it replaces the recovery key without asking anybody.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admin {
    /// The system lets the agent in without one.
    Needless,
    /// It is kept on this machine.
    Kept(ProtectorId),
    /// There is none, and one could be kept.
    Possible,
    /// None can be kept here; why, for a person.
    Impossible(String),
}

/// What is at hand for a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ways {
    /// The agent's own key.
    pub admin: Admin,
    /// Whether there is a secret that should open the volume as it is now.
    pub opens: bool,
    /// Whether something is to open it day to day that does not yet.
    pub let_in: bool,
}

/// A recovery key that is kept while a volume is being encrypted.
pub type KeptKey = (KeyName, RecoveryKey);

/// Secrets besides the recovery keys, from whoever has them. Nobody is ever prompted: what isn't there is `None`.
#[allow(
    clippy::missing_errors_doc,
    reason = "if what is kept can't be read or written, for all of them"
)]
pub trait Unlocks: Send + Sync {
    /// What is at hand for a volume. `id` is the one that a plain volume will get. Quick: asked at every look.
    fn ways(&self, volume: &Volume, id: VolumeId) -> Ways;

    /// A secret that opens a volume as it is now.
    fn opens(
        &self,
        volume: &Volume,
    ) -> impl Future<Output = Result<Option<UnlockSecret>, VolumeError>> + Send;

    /// What is to open a volume day to day and does not yet; of a plain volume, once it is encrypted.
    fn day_to_day(
        &self,
        volume: &Volume,
    ) -> impl Future<Output = Result<Option<DayToDay>, VolumeError>> + Send;

    /// The agent's own key for a volume; made, and kept for good, if there is none. `None` where there can be none.
    fn admin_key(
        &self,
        _volume: &Volume,
    ) -> impl Future<Output = Result<Option<KeptKey>, VolumeError>> + Send {
        async { Ok(None) }
    }

    /// Keeps the only key of a volume for as long as it is being encrypted, so that the agent can go on after a restart. Says
    /// whether it does.
    fn keep(
        &self,
        _volume: &Volume,
        _id: VolumeId,
        _name: KeyName,
        _key: &RecoveryKey,
    ) -> impl Future<Output = Result<bool, VolumeError>> + Send {
        async { Ok(false) }
    }

    /// The key that was kept.
    fn kept(
        &self,
        _volume: &Volume,
        _id: VolumeId,
    ) -> impl Future<Output = Result<Option<KeptKey>, VolumeError>> + Send {
        async { Ok(None) }
    }

    /// Keeps what a person has given for a volume that waits for servers, so that nobody is asked for it once more after a restart. Does
    /// nothing where it can't be kept safely.
    fn keep_given(
        &self,
        _volume: &Volume,
        _id: VolumeId,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send {
        async { Ok(()) }
    }

    /// Wipes what was kept: the volume has another key now.
    fn end_keeping(&self, _id: VolumeId) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Takes this in the place of the secret that was given for a volume: it is the same but for its line end, and opens it.
    fn correct(&self, _volume: &Volume, _secret: UnlockSecret) {}

    /// Takes the agent's own key for lost: it does not open the volume. Another one takes its place.
    fn lose_admin_key(&self, _volume: &Volume) {}

    /// Forgets what was given for a volume: it is of no use any more.
    fn forget(&self, _volume: &Volume) {}

    /// Forgets the recovery key that was given for a volume: a newer one has taken its place. What is to open the volume day to day stays.
    fn forget_recovery(&self, _volume: &Volume) {}
}

impl<U: Unlocks> Unlocks for Arc<U> {
    fn ways(&self, volume: &Volume, id: VolumeId) -> Ways {
        U::ways(self, volume, id)
    }

    async fn opens(&self, volume: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        U::opens(self, volume).await
    }

    async fn day_to_day(&self, volume: &Volume) -> Result<Option<DayToDay>, VolumeError> {
        U::day_to_day(self, volume).await
    }

    async fn admin_key(&self, volume: &Volume) -> Result<Option<KeptKey>, VolumeError> {
        U::admin_key(self, volume).await
    }

    async fn keep(
        &self,
        volume: &Volume,
        id: VolumeId,
        name: KeyName,
        key: &RecoveryKey,
    ) -> Result<bool, VolumeError> {
        U::keep(self, volume, id, name, key).await
    }

    async fn kept(&self, volume: &Volume, id: VolumeId) -> Result<Option<KeptKey>, VolumeError> {
        U::kept(self, volume, id).await
    }

    async fn keep_given(&self, volume: &Volume, id: VolumeId) -> Result<(), VolumeError> {
        U::keep_given(self, volume, id).await
    }

    fn end_keeping(&self, id: VolumeId) -> Result<(), VolumeError> {
        U::end_keeping(self, id)
    }

    fn correct(&self, volume: &Volume, secret: UnlockSecret) {
        U::correct(self, volume, secret);
    }

    fn lose_admin_key(&self, volume: &Volume) {
        U::lose_admin_key(self, volume);
    }

    fn forget(&self, volume: &Volume) {
        U::forget(self, volume);
    }

    fn forget_recovery(&self, volume: &Volume) {
        U::forget_recovery(self, volume);
    }
}
