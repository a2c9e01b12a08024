//! What a system can do to the volumes of its machine.

use std::path::Path;

use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey};

use super::{
    EncryptionPlan, Fingerprint, KeyName, NewKey, Progress, Proof, Settled, UnlockSecret, Volume,
};
use crate::VolumeError;

/// What protects the volumes of a machine. Everything is done on the volume itself, so that a provider has nothing to forget.
///
/// Every method may fail because the system's program is missing, too old, hangs or makes no sense, or because the volume vanishes.
#[allow(clippy::missing_errors_doc, reason = "the sentence above, and each method's own")]
pub trait VolumeProvider: Send + Sync {
    /// All volumes of the machine, and those that are configured. A volume that can't be looked at is
    /// [`super::VolumeState::Unknown`].
    fn discover(&self) -> impl Future<Output = Result<Vec<Volume>, VolumeError>> + Send;

    /// One volume.
    fn inspect(&self, path: &Path) -> impl Future<Output = Result<Volume, VolumeError>> + Send;

    /// Finishes or undoes what an agent that ended has left half-done. To be called for each volume at start. No key slot is removed
    /// by it.
    fn settle(&self, path: &Path)
    -> impl Future<Output = Result<Vec<Settled>, VolumeError>> + Send;

    /// Makes the next recovery key of the volume, to be escrowed under the name that comes with it. For LUKS2 nothing happens to the
    /// volume. BitLocker names a key when it is put on a volume, and so it is put there by this; the keys before it stay, and
    /// nothing is encrypted. A key that this has made before for the same version and that stands there still may be given again.
    fn new_key(
        &self,
        _: &Path,
        kind: ProtectorKind,
        version: KeyVersion,
    ) -> impl Future<Output = Result<NewKey, VolumeError>> + Send {
        std::future::ready(Ok(NewKey::generate(kind, version)))
    }

    /// Checks that another recovery key can be put into an encrypted volume. To be asked before one is escrowed: the help desk would have a
    /// key that opens nothing.
    fn takes_key(&self, _path: &Path) -> impl Future<Output = Result<(), VolumeError>> + Send {
        async { Ok(()) }
    }

    /// Puts a recovery key into the volume, under the name that it was escrowed with, or the agent's own key
    /// ([`KeyName::is_admin`]). It is not proven by that.
    fn add_recovery_key(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send;

    /// Takes back a slot of ours that somebody has changed ([`super::Standing::Changed`]), if this is the recovery key that it was made for: then it can
    /// be removed like any other. Where it is another secret, nothing happens.
    fn take_back(
        &self,
        _path: &Path,
        _secret: &UnlockSecret,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send {
        async { Ok(()) }
    }

    /// Names the slot of this key again, where somebody has taken its name away and left the slot: the key opens the volume still. Says
    /// whether there was one.
    fn name_again(
        &self,
        _path: &Path,
        _name: KeyName,
    ) -> impl Future<Output = Result<bool, VolumeError>> + Send {
        async { Ok(false) }
    }

    /// Opens the volume with the key as a person would, by its own slot and no other.
    fn prove(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> impl Future<Output = Result<Proof, VolumeError>> + Send;

    /// What the slot of a key holds now. Where it differs from [`Proof::fingerprint`], the proof is void.
    fn fingerprint(
        &self,
        path: &Path,
        id: ProtectorId,
    ) -> impl Future<Output = Result<Fingerprint, VolumeError>> + Send;

    /// Removes a recovery key. `proof` is of another key of the same volume, which `key` is and which has to open the volume once
    /// more. A key of ours that is no longer as we made it is never removed; neither is the last one.
    fn remove_protector(
        &self,
        path: &Path,
        old: ProtectorId,
        proof: &Proof,
        key: &RecoveryKey,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send;

    /// Lets another secret unlock the volume: a user's, or the agent's own.
    fn add_unlock(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        new: &UnlockSecret,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send;

    /// Tries whether a secret opens the volume. Where the system asks for none, any does.
    fn opens(
        &self,
        _path: &Path,
        _unlock: &UnlockSecret,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send {
        async { Ok(()) }
    }

    /// Lets the machine's TPM unlock the volume. What it is bound to is the provider's business.
    fn add_tpm(
        &self,
        path: &Path,
        _unlock: &UnlockSecret,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send {
        let path = path.to_owned();
        async { Err(VolumeError::Tpm { path, why: "it is not done by this agent".to_owned() }) }
    }

    /// Makes the header of a plain volume, with this key in it, and proves the key. Nothing is encrypted by that, except that BitLocker
    /// begins at once.
    fn begin_encryption(
        &self,
        path: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> impl Future<Output = Result<Proof, VolumeError>> + Send;

    /// Takes back an encryption that was begun and of which nothing is done yet, without any key: the way on when the key that it was
    /// begun with is gone. The volume is plain then, as it was.
    fn abandon_encryption(
        &self,
        path: &Path,
    ) -> impl Future<Output = Result<(), VolumeError>> + Send;

    /// Encrypts what is not encrypted yet. Repairs first what a killed one has left. If it is dropped or the machine stops, it
    /// can be called again, also when nothing is left to do.
    fn resume_encryption(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> impl Future<Output = Result<(), VolumeError>> + Send;
}
