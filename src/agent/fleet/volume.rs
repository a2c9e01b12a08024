//! A simulated encrypted volume: its header is a list in memory, and there is no data behind it.
//!
//! It takes keys, proves and removes them as a LUKS2 volume with a user's passphrase does, so that a keeper goes through all of its steps.
//! Nothing is protected by it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_core::crypto::Secret;
use holdfast_core::domain::{ProtectorId, RecoveryKey, VolumeId, VolumeKind};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::VolumeError;
use crate::keeper::{Admin, DayToDay, Unlocks, Ways};
use crate::volume::{
    EncryptionPlan, Fingerprint, KeyName, Progress, Proof, Protector, ProtectorType, Settled,
    Slots, Standing, UnlockOrigin, UnlockSecret, Volume, VolumeProvider, VolumeState,
};

/// The name that the volume goes by.
pub(super) const PATH: &str = "/dev/paper";

/// Its header.
#[derive(Debug, Clone)]
pub(super) struct PaperVolume {
    id: VolumeId,
    /// Recovery keys, each with what its slot holds.
    keys: Arc<Mutex<Vec<(KeyName, Fingerprint)>>>,
}

impl PaperVolume {
    pub(super) fn new() -> Self {
        Self { id: VolumeId::new(uuid::Uuid::new_v4()), keys: Arc::default() }
    }

    fn slot(&self, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        let keys = self.keys.lock();
        let slot = keys.iter().find(|(name, _)| name.id == id);
        slot.map(|(_, slot)| *slot).ok_or_else(|| VolumeError::NotOurs { id, path: path() })
    }

    fn volume(&self) -> Volume {
        let passphrase = Protector { kind: ProtectorType::Passphrase, own: None, slot: Some(0) };
        let own = |(name, _): &(KeyName, Fingerprint)| Protector {
            kind: ProtectorType::RecoveryKey,
            own: Some((*name, Standing::Present)),
            slot: Some(31),
        };
        let mut protectors = vec![passphrase];
        protectors.extend(self.keys.lock().iter().map(own));
        Volume {
            path: path(),
            id: Some(self.id),
            kind: VolumeKind::OperatingSystem,
            bytes: 1 << 39,
            mount_points: vec![PathBuf::from("/")],
            state: VolumeState::Protected,
            cipher: Some("aes-xts-plain64".to_owned()),
            key_bits: Some(512),
            protectors,
            slots: Slots::default(),
        }
    }
}

fn path() -> PathBuf {
    PathBuf::from(PATH)
}

fn fingerprint(key: &RecoveryKey) -> Fingerprint {
    Fingerprint::new(Sha256::digest(key.expose_secret().as_bytes()).into())
}

/// It was never plain, and is never encrypted.
fn never<T>() -> Result<T, VolumeError> {
    Err(VolumeError::WrongState { path: path(), is: "encrypted" })
}

impl VolumeProvider for PaperVolume {
    async fn discover(&self) -> Result<Vec<Volume>, VolumeError> {
        Ok(vec![self.volume()])
    }

    async fn inspect(&self, _: &Path) -> Result<Volume, VolumeError> {
        Ok(self.volume())
    }

    async fn settle(&self, _: &Path) -> Result<Vec<Settled>, VolumeError> {
        Ok(Vec::new())
    }

    async fn add_recovery_key(
        &self,
        _: &Path,
        _: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        self.keys.lock().push((name, fingerprint(key)));
        Ok(())
    }

    async fn prove(
        &self,
        _: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<Proof, VolumeError> {
        let slot = self.slot(name.id)?;
        if slot == fingerprint(key) {
            Ok(Proof::new(self.id, name, slot))
        } else {
            Err(VolumeError::NotProven { id: name.id, path: path() })
        }
    }

    async fn fingerprint(&self, _: &Path, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        self.slot(id)
    }

    async fn remove_protector(
        &self,
        _: &Path,
        old: ProtectorId,
        _: &Proof,
        _: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        self.keys.lock().retain(|(name, _)| name.id != old);
        Ok(())
    }

    async fn add_unlock(
        &self,
        _: &Path,
        _: &UnlockSecret,
        _: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        Ok(())
    }

    async fn begin_encryption(
        &self,
        _: &Path,
        _: &EncryptionPlan,
        _: &RecoveryKey,
    ) -> Result<Proof, VolumeError> {
        never()
    }

    async fn abandon_encryption(&self, _: &Path) -> Result<(), VolumeError> {
        never()
    }

    async fn resume_encryption(
        &self,
        _: &Path,
        _: &UnlockSecret,
        _: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        never()
    }
}

impl Unlocks for PaperVolume {
    fn ways(&self, _: &Volume, _: VolumeId) -> Ways {
        Ways { admin: Admin::Needless, opens: true, let_in: false }
    }

    async fn opens(&self, _: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        let secret = Secret::new(b"it opens nothing".to_vec());
        Ok(UnlockSecret::new(UnlockOrigin::Passphrase, secret).ok())
    }

    async fn day_to_day(&self, _: &Volume) -> Result<Option<DayToDay>, VolumeError> {
        Ok(None)
    }
}
