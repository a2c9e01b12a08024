//! What unlocks the volumes of this machine besides the recovery keys: a secret that a person gave once, the TPM, and the agent itself.
//!
//! - What a person gave ([`SystemUnlocks::give`]) is in memory, and forgotten as soon as the volume needs it no more. Only while the
//!   volume waits for servers is it kept as well, where the admin key could be: nobody is to be asked twice because they are away.
//! - The **admin key** is the agent's own, in a slot of its own on each volume. With it the recovery key is replaced without
//!   asking anybody. It is kept as an encrypted systemd credential.
//! - While a volume is being encrypted its only key is the recovery key. It is kept the same way until there are others, so that the
//!   agent goes on by itself after a restart.
//!
//! `docs/agent-keys.md` says what each of these gives away, and to whom.

mod credential;
mod held;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use zeroize::Zeroizing;

use self::credential::{About, Behind, Credential, Credentials, Purpose};
use self::held::{Content, Held};
use super::VolumeError;
pub use super::config::SealWith;
pub use super::keeper::Given;
use holdfast_core::crypto::{Secret, system_rng};
use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeId};

use super::keeper::{Admin, DayToDay, KeptKey, Unlocks, Ways};
use super::luks2::Kernel;
use super::volume::{
    KeyName, Progress, ProtectorType, UnlockOrigin, UnlockSecret, Volume, VolumeState,
};

/// Longest secret that is kept while a volume is being encrypted, in bytes. A longer key file has to be given again after a restart.
pub const KEPT_SECRET_BYTES: usize = 64 * 1024;

/// What [`SystemUnlocks`] is told.
#[derive(Debug, Clone)]
pub struct UnlockOptions {
    /// A directory of its own on a disk.
    pub directory: PathBuf,
    /// By what keys are sealed.
    pub seal_with: SealWith,
    /// The TPM, as `systemd-creds --tpm2-device` takes it.
    pub tpm2_device: String,
    /// systemd-creds.
    pub systemd_creds: PathBuf,
    /// Where the kernel says what devices there are.
    pub kernel: Kernel,
    /// How long one call of systemd-creds may take.
    pub deadline: Duration,
}

impl Default for UnlockOptions {
    fn default() -> Self {
        Self {
            directory: "/var/lib/holdfast-agent/unlocks".into(),
            seal_with: SealWith::default(),
            tpm2_device: "auto".to_owned(),
            systemd_creds: "/usr/bin/systemd-creds".into(),
            kernel: Kernel::default(),
            deadline: Duration::from_secs(60),
        }
    }
}

/// The secrets of this machine, by systemd's means.
pub struct SystemUnlocks {
    credentials: Credentials,
    held: Mutex<BTreeMap<PathBuf, Held>>,
    /// Credentials that can never be opened any more: the TPM or the machine's key is another one.
    lost: Mutex<BTreeSet<ProtectorId>>,
}

impl SystemUnlocks {
    /// Nothing is done yet.
    pub fn new(options: UnlockOptions) -> Self {
        Self {
            credentials: Credentials::new(options),
            held: Mutex::default(),
            lost: Mutex::default(),
        }
    }

    /// Takes what a person gives for a volume, and adds it to what was given before. It is for this volume alone, and for no other one
    /// that comes to its path.
    ///
    /// # Errors
    /// If the volume can't be read, or the TPM is to open it and there is none.
    pub async fn give(&self, volume: &Volume, given: Given) -> Result<(), VolumeError> {
        let path = volume.path.clone();
        // Once the disk is encrypted it would be too late to find out.
        if given.tpm2
            && let Err(why) = self.credentials.try_tpm().await
        {
            return Err(VolumeError::Tpm { path, why });
        }
        let content = Content::of(volume, self.credentials.deadline()).await?;
        let mut all = self.held.lock();
        let held = all.entry(path).or_default();
        if !held.is_for(&content) {
            *held = Held::default();
        }
        // An encryption of which nothing is done may be taken back: then the volume holds again what nobody can see now.
        let may_change = matches!(volume.state, VolumeState::Encrypting(Progress { done: 0, .. }));
        if !may_change && !held.contents.contains(&content) {
            held.contents.push(content);
        }
        held.tpm2 |= given.tpm2;
        held.kept_for = None;
        if let Some(secret) = given.secret {
            match secret.recovery_key(ProtectorKind::Luks2RecoveryKey) {
                Some(key) => held.recovery = Some(UnlockSecret::of_recovery_key(&key)),
                None => held.secret = Some(secret),
            }
        }
        Ok(())
    }

    /// The credential of the agent's own key, if it can be used on this volume.
    fn admin(&self, volume: &Volume, id: VolumeId) -> Option<Credential> {
        let found = self.credentials.find(Purpose::Admin, id).unwrap_or_else(|error| {
            tracing::warn!(path = %volume.path.display(), %error, "the agent's own key is lost");
            None
        })?;
        let is_lost = self.lost.lock().contains(&found.name().id);
        (!is_lost).then_some(found)
    }

    /// The secret of the agent's own key; `None` if it is lost for ever. Only then does another key take its place: whatever else
    /// keeps it shut (a TPM that is busy, a machine short of memory) passes, and the error says that it is tried again.
    async fn open_admin(
        &self,
        volume: &Volume,
        credential: &Credential,
    ) -> Result<Option<Secret>, VolumeError> {
        let failed = match self.credentials.open(Purpose::Admin, credential).await {
            Ok(secret) => return Ok(Some(secret)),
            Err(error) => error,
        };
        if !self.credentials.can_open_others(Purpose::Admin, credential).await {
            return Err(failed);
        }
        // What kept it shut may have passed meanwhile.
        match self.credentials.open(Purpose::Admin, credential).await {
            Ok(secret) => Ok(Some(secret)),
            Err(error) => {
                tracing::error!(path = %volume.path.display(), %error, "the agent's own key is lost: making a new one");
                self.lost.lock().insert(credential.name().id);
                Ok(None)
            }
        }
    }

    /// Looks at what was given for a volume. Of a plain one it is not known here whether it is that one still.
    fn with_held<T>(&self, volume: &Volume, look: impl FnOnce(&Held) -> T) -> Option<T> {
        let is_for = |held: &&Held| volume.id.is_none_or(|id| held.is_for(&Content::Luks2(id)));
        self.held.lock().get(&volume.path).filter(is_for).map(look)
    }

    /// A plain volume that is being encrypted has this id from now on: what was given for it is for that as well.
    fn rename(&self, volume: &Volume, id: VolumeId) -> Vec<Content> {
        let mut all = self.held.lock();
        let Some(held) = all.get_mut(&volume.path) else { return Vec::new() };
        if !held.is_for(&Content::Luks2(id)) {
            held.contents.push(Content::Luks2(id));
        }
        held.contents.clone()
    }

    /// Takes back what was given for a volume before the agent started.
    async fn recall(&self, volume: &Volume, id: VolumeId) -> Result<(), VolumeError> {
        if self.held.lock().contains_key(&volume.path) {
            return Ok(());
        }
        let Some(credential) = self.credentials.find(Purpose::Given, id)? else { return Ok(()) };
        let secret = self.credentials.open(Purpose::Given, &credential).await?;
        let tpm2 = credential.behind == Some(Behind::Tpm2);
        let secret = if tpm2 { None } else { Some(secret) };
        let held = Held {
            secret: secret.and_then(|it| UnlockSecret::new(UnlockOrigin::Passphrase, it).ok()),
            recovery: None,
            tpm2,
            contents: credential.contents,
            kept_for: Some(id),
        };
        self.held.lock().entry(volume.path.clone()).or_insert(held);
        Ok(())
    }

    /// A secret that was given and opens the volume now.
    fn given(&self, volume: &Volume) -> Option<UnlockSecret> {
        // After an encryption the secret is not let in yet, and nothing else is there. A slot of ours that was changed may hold it.
        let opens = is_opened_by_others(volume)
            || volume.changed_keys().next().is_some()
            || matches!(volume.state, VolumeState::Encrypting(_));
        let find = |held: &Held| {
            let secret = held.secret.as_ref().filter(|_| opens);
            held.recovery.as_ref().or(secret).map(UnlockSecret::duplicate)
        };
        self.with_held(volume, find).flatten()
    }
}

impl Unlocks for SystemUnlocks {
    fn ways(&self, volume: &Volume, id: VolumeId) -> Ways {
        let kept = self.admin(volume, id).map(|credential| credential.name().id);
        let stands = kept.is_some_and(|key| volume.standing(key).is_some());
        let admin = match (kept, self.credentials.means(Purpose::Admin)) {
            (Some(key), _) => Admin::Kept(key),
            (None, Ok(_)) => Admin::Possible,
            (None, Err(why)) => Admin::Impossible(why),
        };
        Ways {
            admin,
            opens: stands || self.given(volume).is_some(),
            let_in: self.with_held(volume, |held| next(volume, held).is_some()).unwrap_or(false),
        }
    }

    async fn opens(&self, volume: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        let admin = volume.id.and_then(|id| self.admin(volume, id));
        if let Some(credential) = admin.filter(|one| volume.standing(one.name().id).is_some()) {
            match self.open_admin(volume, &credential).await {
                Ok(Some(secret)) => {
                    return Ok(UnlockSecret::new(UnlockOrigin::AdminKey, secret).ok());
                }
                Ok(None) => {}
                // What a person gave serves as well, if there is anything.
                Err(error) => return self.given(volume).map(Some).ok_or(error),
            }
        }
        Ok(self.given(volume))
    }

    async fn day_to_day(&self, volume: &Volume) -> Result<Option<DayToDay>, VolumeError> {
        let Some(next) = next_of(self, volume) else { return Ok(None) };
        let content = Content::of(volume, self.credentials.deadline()).await?;
        // Without a secret nothing is encrypted: this is what another disk at the path is kept safe by.
        match self.with_held(volume, |held| held.is_for(&content)) {
            Some(true) => Ok(Some(next)),
            Some(false) | None => Err(VolumeError::Replaced { path: volume.path.clone() }),
        }
    }

    async fn admin_key(&self, volume: &Volume) -> Result<Option<KeptKey>, VolumeError> {
        let Some(id) = volume.id else { return Ok(None) };
        if let Some(credential) = self.admin(volume, id) {
            let name = credential.name();
            if let Some(secret) = self.open_admin(volume, &credential).await? {
                return read_key(secret.expose_secret()).map(|key| Some((name, key)));
            }
        }
        let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
        let name =
            KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::NONE };
        let secret = (key.expose_secret().as_bytes(), About::default());
        self.credentials.keep(Purpose::Admin, id, name, secret).await?;
        Ok(Some((name, key)))
    }

    async fn keep(
        &self,
        volume: &Volume,
        id: VolumeId,
        name: KeyName,
        key: &RecoveryKey,
    ) -> Result<bool, VolumeError> {
        let contents = self.rename(volume, id);
        if let Err(why) = self.credentials.means(Purpose::Kept) {
            tracing::warn!(path = %volume.path.display(), why, "the recovery key can't be saved on this machine during the encryption");
            return Ok(false);
        }
        // A recovery key is replaced afterwards, and a person's passphrase is not: it is kept only where a key may lie for years.
        let may_lie = self.credentials.means(Purpose::Admin).is_ok();
        let text = key.expose_secret().as_bytes();
        let (secret, behind) = match next_of(self, volume) {
            Some(DayToDay::Tpm) => (Zeroizing::new(text.to_vec()), Some(Behind::Tpm2)),
            Some(DayToDay::Secret(secret))
                if may_lie && secret.expose_secret().len() <= KEPT_SECRET_BYTES =>
            {
                (
                    Zeroizing::new([text, b"\n", secret.expose_secret()].concat()),
                    Some(Behind::Secret),
                )
            }
            Some(DayToDay::Secret(_)) | None => (Zeroizing::new(text.to_vec()), None),
        };
        let about = About { behind, contents };
        self.credentials.keep(Purpose::Kept, id, name, (&secret, about)).await?;
        Ok(true)
    }

    async fn kept(&self, volume: &Volume, id: VolumeId) -> Result<Option<KeptKey>, VolumeError> {
        let Some(credential) = self.credentials.find(Purpose::Kept, id)? else {
            return self.recall(volume, id).await.map(|()| None);
        };
        let secret = self.credentials.open(Purpose::Kept, &credential).await?;
        let bytes = secret.expose_secret();
        let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
        let (key, behind) = bytes.split_at(end);
        let key = read_key(key)?;
        let mut all = self.held.lock();
        let held = all.entry(volume.path.clone()).or_default();
        if held.contents.is_empty() {
            held.contents.clone_from(&credential.contents);
        }
        held.tpm2 |= credential.behind == Some(Behind::Tpm2);
        if credential.behind == Some(Behind::Secret) && held.secret.is_none() {
            let behind = Secret::new(behind.get(1..).unwrap_or_default().to_vec());
            held.secret = UnlockSecret::new(UnlockOrigin::Passphrase, behind).ok();
        }
        Ok(Some((credential.name(), key)))
    }

    async fn keep_given(&self, volume: &Volume, id: VolumeId) -> Result<(), VolumeError> {
        let look = |held: &Held| {
            let secret = held.secret.as_ref().map(UnlockSecret::duplicate);
            let is_new = held.kept_for != Some(id) && (secret.is_some() || held.tpm2);
            is_new.then(|| (secret, held.contents.clone()))
        };
        let Some((secret, contents)) = self.with_held(volume, look).flatten() else {
            return Ok(());
        };
        let behind = if secret.is_some() { Behind::Secret } else { Behind::Tpm2 };
        // Nothing can't be sealed.
        let bytes = secret.as_ref().map_or(&b"-"[..], UnlockSecret::expose_secret);
        // A person's passphrase may lie only where a key may for years.
        if bytes.len() > KEPT_SECRET_BYTES || self.credentials.means(Purpose::Admin).is_err() {
            return Ok(());
        }
        let name =
            KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::NONE };
        let about = About { behind: Some(behind), contents };
        self.credentials.keep(Purpose::Given, id, name, (bytes, about)).await?;
        if let Some(held) = self.held.lock().get_mut(&volume.path) {
            held.kept_for = Some(id);
        }
        Ok(())
    }

    fn end_keeping(&self, id: VolumeId) -> Result<(), VolumeError> {
        self.credentials.wipe(Purpose::Kept, id)?;
        self.credentials.wipe(Purpose::Given, id)?;
        for held in self.held.lock().values_mut().filter(|held| held.kept_for == Some(id)) {
            held.kept_for = None;
        }
        Ok(())
    }

    fn correct(&self, volume: &Volume, secret: UnlockSecret) {
        if let Some(held) = self.held.lock().get_mut(&volume.path) {
            // What lies on the disk is the one before.
            (held.secret, held.kept_for) = (Some(secret), None);
        }
    }

    fn lose_admin_key(&self, volume: &Volume) {
        if let Some(credential) = volume.id.and_then(|id| self.admin(volume, id)) {
            self.lost.lock().insert(credential.name().id);
        }
    }

    fn forget(&self, volume: &Volume) {
        self.held.lock().remove(&volume.path);
    }

    fn forget_recovery(&self, volume: &Volume) {
        if let Some(held) = self.held.lock().get_mut(&volume.path) {
            held.recovery = None;
        }
    }
}

fn next_of(unlocks: &SystemUnlocks, volume: &Volume) -> Option<DayToDay> {
    unlocks.with_held(volume, |held| next(volume, held)).flatten()
}

/// What is to open the volume day to day and does not yet.
fn next(volume: &Volume, held: &Held) -> Option<DayToDay> {
    if !is_opened_by_others(volume)
        && let Some(secret) = &held.secret
    {
        return Some(DayToDay::Secret(secret.duplicate()));
    }
    let has_tpm = volume
        .protectors
        .iter()
        .any(|protector| matches!(protector.kind, ProtectorType::Tpm | ProtectorType::TpmPin));
    (held.tpm2 && !has_tpm).then_some(DayToDay::Tpm)
}

fn is_opened_by_others(volume: &Volume) -> bool {
    volume.protectors.iter().any(|protector| protector.own.is_none())
}

fn read_key(text: &[u8]) -> Result<RecoveryKey, VolumeError> {
    let text = std::str::from_utf8(text).unwrap_or_default();
    RecoveryKey::parse(ProtectorKind::Luks2RecoveryKey, text).map_err(|error| {
        let why = error.to_string();
        VolumeError::Credential { name: "of a key".to_owned(), what: "understood", why }
    })
}
