//! A volume and a cluster that do what real ones do, and die when a test wants it.

mod servers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_client::Receipt;
use holdfast_core::crypto::Secret;
use holdfast_core::domain::{ProtectorId, VolumeKind};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Notify;

use super::super::*;
use crate::volume::{
    EncryptionPlan, Fingerprint, NewKey, Progress, Protector, ProtectorType, Settled, Slots,
    Standing, UnlockOrigin, UnlockSecret, Volume, VolumeState,
};

pub(super) const PATH: &str = "/dev/vdb";
/// What opens the volume day to day.
const PASSPHRASE: &[u8] = b"correct horse";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disk {
    Plain,
    Encrypting { done: u64 },
    Encrypted,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) disk: Disk,
    id: Option<VolumeId>,
    /// Recovery keys in the header, with their plaintext.
    pub(super) slots: Vec<(KeyName, String)>,
    pub(super) passphrase: bool,
    /// Whether no other key fits into the header.
    pub(super) full: bool,
    /// Whether the next key that is added is cut off half-way, and the one that was.
    pub(super) cuts_off: bool,
    unsettled: Option<KeyName>,
    /// A key of which somebody has removed the token alone.
    pub(super) nameless: Option<KeyName>,
    /// Whether the disk spoils the next key that is added.
    pub(super) spoils: bool,
    /// The plaintext of what was sealed.
    sealed: BTreeMap<ProtectorId, String>,
    /// A key package that comes with each new key, and the one that was sealed last.
    pub(super) package: Option<Vec<u8>>,
    pub(super) sealed_package: Option<Vec<u8>>,
    /// What the servers have: each with the receipt that a repetition gets.
    pub(super) escrowed: BTreeMap<ProtectorId, (KeyName, Receipt)>,
    pub(super) current: KeyVersion,
    pub(super) servers_up: bool,
    pub(super) forged: bool,
    /// Whether the servers refuse each key as one of an unknown epoch.
    pub(super) refuses_all: bool,
    /// The version that the server claims to have that is asked next.
    pub(super) claimed: Option<KeyVersion>,
    pub(super) rotation_due: bool,
    pub(super) secret_known: bool,
    /// Whether the TPM is to open the volume, and can't be enrolled.
    pub(super) no_tpm: bool,
    /// Whether nothing at hand opens the volume as it is.
    pub(super) shut: bool,
    /// The recovery keys that a person has typed and that are not forgotten, if nothing else is at hand.
    pub(super) typed: Option<Vec<String>>,
    /// Whether what was given for the volume is wrong.
    pub(super) wrong: bool,
    /// Whether the volume can't be looked at.
    pub(super) unseen: bool,
    /// Whether the key is kept while the volume is being encrypted, and the one that is.
    pub(super) keeps: bool,
    pub(super) kept: Option<(KeyName, String)>,
    /// How often what was given was forgotten.
    pub(super) forgotten: u32,
    /// What an encryption waits for before it goes on, if it is to wait.
    pub(super) pause: Option<Arc<Notify>>,
    steps: u64,
    pub(super) dies_at: Option<u64>,
}

#[derive(Debug, Clone)]
pub(super) struct World(pub(super) Arc<Mutex<Inner>>);

impl World {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Inner {
            disk: Disk::Plain,
            id: None,
            slots: Vec::new(),
            passphrase: false,
            full: false,
            cuts_off: false,
            unsettled: None,
            nameless: None,
            spoils: false,
            sealed: BTreeMap::new(),
            package: None,
            sealed_package: None,
            escrowed: BTreeMap::new(),
            current: KeyVersion::NONE,
            servers_up: true,
            forged: false,
            refuses_all: false,
            claimed: None,
            rotation_due: false,
            secret_known: true,
            no_tpm: false,
            shut: false,
            typed: None,
            wrong: false,
            unseen: false,
            keeps: false,
            kept: None,
            forgotten: 0,
            pause: None,
            steps: 0,
            dies_at: None,
        })))
    }

    /// Somebody has begun to encrypt the volume by hand, and was cut off.
    pub(super) fn begun_by_hand(done: u64) -> Self {
        let world = Self::new();
        let mut inner = world.0.lock();
        (inner.disk, inner.passphrase) = (Disk::Encrypting { done }, true);
        inner.id = Some(VolumeId::new(uuid::Uuid::new_v4()));
        drop(inner);
        world
    }

    /// Does something that a death may come before, or after.
    fn act<T>(&self, act: impl FnOnce(&mut Inner) -> T) -> Result<T, VolumeError> {
        let mut inner = self.0.lock();
        inner.step()?;
        let done = act(&mut inner);
        inner.step()?;
        Ok(done)
    }
}

impl Inner {
    fn step(&mut self) -> Result<(), VolumeError> {
        if self.dies_at.is_some_and(|at| self.steps >= at) {
            return Err(VolumeError::io("the agent is dead", io::Error::other("dead")));
        }
        self.steps += 1;
        Ok(())
    }

    pub(super) const fn steps(&self) -> u64 {
        self.steps
    }

    fn has_receipt(&self, name: KeyName) -> bool {
        self.escrowed.get(&name.id).is_some_and(|(escrowed, _)| *escrowed == name)
    }

    /// Whether this string opens the volume.
    pub(super) fn opens(&self, text: &str) -> bool {
        self.slots.iter().any(|(_, key)| key == text)
    }

    fn unlocks(&self, secret: &UnlockSecret) -> bool {
        let bytes = secret.expose_secret();
        (self.passphrase && bytes == PASSPHRASE)
            || self.slots.iter().any(|(_, key)| key.as_bytes() == bytes)
    }

    /// The string that the help desk would give out for the newest version.
    pub(super) fn disclosed(&self) -> String {
        let newest = self.escrowed.values().max_by_key(|(name, _)| name.version);
        self.sealed[&newest.unwrap().0.id].clone()
    }
}

fn fingerprint(text: &str) -> Fingerprint {
    Fingerprint::new(Sha256::digest(text.as_bytes()).into())
}

impl VolumeProvider for World {
    async fn discover(&self) -> Result<Vec<Volume>, VolumeError> {
        Ok(vec![self.inspect(Path::new(PATH)).await?])
    }

    async fn inspect(&self, path: &Path) -> Result<Volume, VolumeError> {
        let inner = self.0.lock();
        if inner.unseen {
            return Err(VolumeError::Unreachable { path: path.to_owned() });
        }
        let named = inner.slots.iter().filter(|(name, _)| Some(*name) != inner.nameless);
        let own = named.map(|(name, _)| Protector {
            kind: ProtectorType::RecoveryKey,
            own: Some((*name, Standing::Present)),
            slot: Some(1),
        });
        let unsettled = inner.unsettled.map(|name| Protector {
            kind: ProtectorType::RecoveryKey,
            own: Some((name, Standing::Unsettled)),
            slot: None,
        });
        let other = Protector { kind: ProtectorType::Passphrase, own: None, slot: Some(0) };
        let state = match inner.disk {
            Disk::Plain => VolumeState::Plain { obstacle: None },
            Disk::Encrypting { done } => VolumeState::Encrypting(Progress { done, total: 2 }),
            Disk::Encrypted => VolumeState::Protected,
        };
        Ok(Volume {
            path: path.to_owned(),
            id: inner.id,
            kind: VolumeKind::FixedData,
            bytes: 1 << 30,
            mount_points: Vec::<PathBuf>::new(),
            state,
            cipher: None,
            key_bits: None,
            protectors: own.chain(unsettled).chain(inner.passphrase.then_some(other)).collect(),
            slots: Slots::default(),
        })
    }

    async fn settle(&self, _: &Path) -> Result<Vec<Settled>, VolumeError> {
        let unsettled = self.0.lock().unsettled.take();
        Ok(unsettled.map(Settled::NoSlot).into_iter().collect())
    }

    async fn name_again(&self, _: &Path, name: KeyName) -> Result<bool, VolumeError> {
        Ok(self.0.lock().nameless.take_if(|nameless| *nameless == name).is_some())
    }

    async fn new_key(
        &self,
        _: &Path,
        kind: ProtectorKind,
        version: KeyVersion,
    ) -> Result<NewKey, VolumeError> {
        let package = self.0.lock().package.clone().map(Secret::new);
        Ok(NewKey { package, ..NewKey::generate(kind, version) })
    }

    async fn takes_key(&self, path: &Path) -> Result<(), VolumeError> {
        let is_full = self.0.lock().full;
        if is_full { Err(VolumeError::NoFreeSlot { path: path.to_owned() }) } else { Ok(()) }
    }

    async fn opens(&self, path: &Path, _: &UnlockSecret) -> Result<(), VolumeError> {
        let is_wrong = self.0.lock().wrong;
        if is_wrong { Err(VolumeError::WrongSecret { path: path.to_owned() }) } else { Ok(()) }
    }

    async fn add_recovery_key(
        &self,
        _: &Path,
        unlock: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        self.act(|inner| {
            assert!(inner.unlocks(unlock));
            assert!(inner.has_receipt(name), "{name:?} is added and has no receipt");
            assert_eq!(inner.disk, Disk::Encrypted);
            assert!(!inner.full && inner.unsettled.is_none());
            if std::mem::take(&mut inner.cuts_off) {
                inner.unsettled = Some(name);
                return Err(VolumeError::io("the disk", io::Error::other("was busy")));
            }
            let spoilt = std::mem::take(&mut inner.spoils).then(|| "a bad sector".to_owned());
            inner.slots.push((name, spoilt.unwrap_or_else(|| key.expose_secret().to_owned())));
            Ok(())
        })?
    }

    async fn prove(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<Proof, VolumeError> {
        self.act(|inner| {
            let text = key.expose_secret().to_owned();
            let proof = Proof::new(inner.id.unwrap(), name, fingerprint(&text));
            let not_proven = VolumeError::NotProven { id: name.id, path: path.to_owned() };
            if inner.slots.contains(&(name, text)) { Ok(proof) } else { Err(not_proven) }
        })?
    }

    async fn fingerprint(&self, path: &Path, id: ProtectorId) -> Result<Fingerprint, VolumeError> {
        let inner = self.0.lock();
        let slot = inner.slots.iter().find(|(name, _)| name.id == id);
        let gone = VolumeError::NotOurs { id, path: path.to_owned() };
        slot.map(|(_, text)| fingerprint(text)).ok_or(gone)
    }

    async fn remove_protector(
        &self,
        _: &Path,
        old: ProtectorId,
        proof: &Proof,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        self.act(|inner| {
            assert!(inner.opens(key.expose_secret()) && inner.has_receipt(proof.key()));
            assert_ne!(proof.key().id, old);
            inner.slots.retain(|(name, _)| name.id != old);
        })
    }

    async fn add_unlock(
        &self,
        _: &Path,
        unlock: &UnlockSecret,
        new: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        assert_eq!(new.expose_secret(), PASSPHRASE);
        self.act(|inner| {
            assert!(inner.unlocks(unlock));
            inner.passphrase = true;
        })
    }

    async fn add_tpm(&self, path: &Path, _: &UnlockSecret) -> Result<(), VolumeError> {
        Err(VolumeError::Tpm { path: path.to_owned(), why: "the TPM is broken".to_owned() })
    }

    async fn begin_encryption(
        &self,
        _: &Path,
        plan: &EncryptionPlan,
        key: &RecoveryKey,
    ) -> Result<Proof, VolumeError> {
        self.act(|inner| {
            assert!(inner.has_receipt(plan.key), "a header is made without a receipt");
            assert_eq!(inner.disk, Disk::Plain);
            inner.disk = Disk::Encrypting { done: 0 };
            inner.id = Some(plan.volume);
            inner.slots = vec![(plan.key, key.expose_secret().to_owned())];
            Proof::new(plan.volume, plan.key, fingerprint(key.expose_secret()))
        })
    }

    async fn abandon_encryption(&self, _: &Path) -> Result<(), VolumeError> {
        self.act(|inner| {
            assert_eq!(inner.disk, Disk::Encrypting { done: 0 });
            (inner.disk, inner.id) = (Disk::Plain, None);
            inner.slots.clear();
        })
    }

    async fn resume_encryption(
        &self,
        _: &Path,
        unlock: &UnlockSecret,
        progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<(), VolumeError> {
        let pause = self.0.lock().pause.clone();
        if let Some(pause) = pause {
            pause.notified().await;
        }
        for done in 1..=2 {
            self.act(|inner| {
                assert!(inner.unlocks(unlock), "what was given opens nothing");
                assert_ne!(inner.disk, Disk::Plain);
                progress(Progress { done, total: 2 });
                inner.disk = if done == 2 { Disk::Encrypted } else { Disk::Encrypting { done } };
            })?;
        }
        Ok(())
    }
}

fn secret(bytes: Vec<u8>) -> UnlockSecret {
    UnlockSecret::new(UnlockOrigin::Passphrase, Secret::new(bytes)).unwrap()
}

impl Unlocks for World {
    fn ways(&self, _: &Volume, _: VolumeId) -> Ways {
        let inner = self.0.lock();
        let let_in = inner.no_tpm || (!inner.passphrase && inner.secret_known);
        Ways { admin: Admin::Needless, opens: !inner.shut, let_in }
    }

    /// What the user types, or has been told by the help desk.
    async fn opens(&self, _: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        let inner = self.0.lock();
        if inner.shut {
            return Ok(None);
        }
        if let Some(typed) = &inner.typed {
            return Ok(typed.last().map(|key| secret(key.clone().into_bytes())));
        }
        let known =
            if inner.passphrase { PASSPHRASE.to_vec() } else { inner.disclosed().into_bytes() };
        Ok(inner.secret_known.then(|| secret(known)))
    }

    async fn day_to_day(&self, _: &Volume) -> Result<Option<DayToDay>, VolumeError> {
        let inner = self.0.lock();
        if inner.no_tpm {
            return Ok(Some(DayToDay::Tpm));
        }
        Ok(inner.secret_known.then(|| DayToDay::Secret(secret(PASSPHRASE.to_vec()))))
    }

    async fn keep(
        &self,
        _: &Volume,
        _: VolumeId,
        name: KeyName,
        key: &RecoveryKey,
    ) -> Result<bool, VolumeError> {
        let mut inner = self.0.lock();
        inner.kept = inner.keeps.then(|| (name, key.expose_secret().to_owned()));
        Ok(inner.keeps)
    }

    async fn kept(&self, _: &Volume, _: VolumeId) -> Result<Option<KeptKey>, VolumeError> {
        let inner = self.0.lock();
        let read = |text| RecoveryKey::parse(ProtectorKind::Luks2RecoveryKey, text).unwrap();
        Ok(inner.kept.as_ref().map(|(name, text)| (*name, read(text))))
    }

    fn end_keeping(&self, _: VolumeId) -> Result<(), VolumeError> {
        self.0.lock().kept = None;
        Ok(())
    }

    fn forget(&self, _: &Volume) {
        let mut inner = self.0.lock();
        inner.forgotten += 1;
        inner.shut |= inner.wrong;
    }

    fn forget_recovery(&self, _: &Volume) {
        self.0.lock().typed.iter_mut().for_each(Vec::clear);
    }
}
