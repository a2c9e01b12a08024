//! The unlock methods of this machine's volumes other than recovery keys: a secret that a user
//! supplied once, the TPM, and the agent's admin key.
//!
//! - A user's input ([`SystemUnlocks::supply`]) is held in memory, and discarded as soon as the
//!   volume no longer needs it. Only while the volume is waiting for the servers is it also saved,
//!   and only where an admin key could be: a user should not have to supply it twice because of an
//!   outage.
//! - The **admin key** is the agent's own key, in a separate slot on each volume. It lets the agent
//!   rotate the recovery key without user interaction, and is stored as an encrypted systemd
//!   credential.
//! - While a volume is being encrypted, its only key is the recovery key. That key is stored in the
//!   same way until there are others, so that the agent resumes automatically after a restart.
//!
//! `docs/operate/agent-keys.md` has the warnings for administrators.

mod credential;
mod held;
mod installer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use zeroize::Zeroizing;

use self::credential::{Credential, CredentialMetadata, Credentials, Purpose, SavedUnlockMethod};
use self::held::{ContentId, HeldInput};
use crate::VolumeError;
pub use crate::config::SealWith;
pub use crate::decisions::reconciler::UnlockInput;
use holdfast_core::crypto::{Secret, system_rng};
use holdfast_core::domain::{KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, VolumeId};

use crate::decisions::reconciler::{
    AdminKeyStatus, RegularUnlock, SavedKey, UnlockAvailability, UnlockProvider,
};
use crate::providers::luks2::KernelPaths;
use crate::volume::{KeyName, Progress, UnlockOrigin, UnlockSecret, Volume, VolumeState};

/// Maximum size in bytes of a secret that is saved while a volume is being encrypted. A longer key
/// file must be supplied again after a restart.
pub const MAX_SAVED_SECRET_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone)]
pub struct UnlockOptions {
    /// A dedicated directory on persistent storage for the agent's encrypted credentials.
    pub directory: PathBuf,
    /// How stored keys are encrypted.
    pub seal_with: SealWith,
    /// The TPM device, as for `systemd-creds --tpm2-device`.
    pub tpm2_device: String,
    /// Path of systemd-creds.
    pub systemd_creds: PathBuf,
    /// The kernel file systems from which devices are discovered.
    pub kernel: KernelPaths,
    /// Timeout of one systemd-creds call.
    pub deadline: Duration,
}

impl Default for UnlockOptions {
    fn default() -> Self {
        Self {
            directory: "/var/lib/holdfast-agent/unlocks".into(),
            seal_with: SealWith::default(),
            tpm2_device: "auto".to_owned(),
            systemd_creds: "/usr/bin/systemd-creds".into(),
            kernel: KernelPaths::default(),
            deadline: Duration::from_secs(60),
        }
    }
}

/// The unlock provider for Linux, based on systemd credentials.
pub struct SystemUnlocks {
    credentials: Credentials,
    held: Mutex<BTreeMap<PathBuf, HeldInput>>,
    /// Ids of admin keys that are permanently unusable: their credential cannot be decrypted
    /// because the TPM or host key has changed, or they no longer unlock the volume.
    lost: Mutex<BTreeSet<ProtectorId>>,
}

impl SystemUnlocks {
    /// Creates the Linux unlock provider without doing any I/O.
    pub fn new(options: UnlockOptions) -> Self {
        Self {
            credentials: Credentials::new(options),
            held: Mutex::default(),
            lost: Mutex::default(),
        }
    }

    /// Accepts a user's input for a volume, and merges it with earlier input. The input applies
    /// only to this volume, not to another one that later appears at its path.
    ///
    /// # Errors
    /// Fails if the volume cannot be read, or if TPM unlocking is requested and there is no working
    /// TPM.
    pub async fn supply(&self, volume: &Volume, input: UnlockInput) -> Result<(), VolumeError> {
        let path = volume.path.clone();
        // Check the TPM now: once the disk is encrypted, it would be too late.
        if input.tpm2
            && let Err(reason) = self.credentials.try_tpm().await
        {
            return Err(VolumeError::Tpm { path, reason });
        }

        let content = ContentId::of(volume, self.credentials.deadline()).await?;
        let mut inputs = self.held.lock();
        let held = inputs.entry(path).or_default();
        if !held.is_for(&content) {
            *held = HeldInput::default();
        }

        // An encryption without progress may be rolled back, which restores content that cannot be
        // read now.
        let may_change = matches!(volume.state, VolumeState::Encrypting(Progress { done: 0, .. }));
        if !may_change && !held.contents.contains(&content) {
            held.contents.push(content);
        }

        held.tpm2 |= input.tpm2;
        held.saved_for = None;
        if let Some(secret) = input.secret {
            match secret.recovery_key(ProtectorKind::Luks2RecoveryKey) {
                Some(key) => held.recovery = Some(UnlockSecret::of_recovery_key(&key)),
                None => held.secret = Some(secret),
            }
        }

        Ok(())
    }

    /// Returns the admin key's credential, if it is usable for this volume.
    fn admin(&self, volume: &Volume, id: VolumeId) -> Option<Credential> {
        let credential = self.credentials.find(Purpose::Admin, id).unwrap_or_else(|error| {
            tracing::warn!(
                path = %volume.path.display(),
                %error,
                event = "agent.admin_key_unreadable",
                "the agent's own key is lost"
            );
            None
        })?;

        let is_lost = self.lost.lock().contains(&credential.name().id);
        (!is_lost).then_some(credential)
    }

    /// Decrypts the admin key. Returns `None` if it is permanently lost; only then is it replaced.
    /// Any other failure (a busy TPM, low memory) is transient, and is returned as an error so that
    /// it is retried.
    async fn open_admin(
        &self,
        volume: &Volume,
        credential: &Credential,
    ) -> Result<Option<Secret>, VolumeError> {
        let first_error = match self.credentials.open(Purpose::Admin, credential).await {
            Ok(secret) => return Ok(Some(secret)),
            Err(error) => error,
        };

        // A TPM in lockout can refuse an old credential and still accept a new one, so the round
        // trip proves nothing in that state.
        let is_lockout = |error: &VolumeError| {
            matches!(error, VolumeError::Credential { is_tpm_lockout: true, .. })
        };
        if is_lockout(&first_error)
            || !self.credentials.round_trip_works(Purpose::Admin, credential).await
        {
            return Err(first_error);
        }

        // The failure may have been transient, so try once more.
        match self.credentials.open(Purpose::Admin, credential).await {
            Ok(secret) => Ok(Some(secret)),
            Err(error) if is_lockout(&error) => Err(error),
            Err(error) => {
                tracing::error!(
                    path = %volume.path.display(),
                    %error,
                    event = "agent.admin_key_lost",
                    "the agent's own key is lost: generating a new one"
                );
                self.lost.lock().insert(credential.name().id);
                Ok(None)
            }
        }
    }

    /// Applies a function to the input that was supplied for a volume. For an unencrypted volume,
    /// this does not check that it is still the same volume.
    fn with_held<T>(&self, volume: &Volume, read: impl FnOnce(&HeldInput) -> T) -> Option<T> {
        let is_for =
            |held: &&HeldInput| volume.id.is_none_or(|id| held.is_for(&ContentId::Luks2(id)));
        self.held.lock().get(&volume.path).filter(is_for).map(read)
    }

    /// Records that an unencrypted volume has this id from the start of its encryption, so that its
    /// input applies to that id too.
    fn bind_to_id(&self, volume: &Volume, id: VolumeId) -> Vec<ContentId> {
        let mut inputs = self.held.lock();
        let Some(held) = inputs.get_mut(&volume.path) else { return Vec::new() };
        if !held.is_for(&ContentId::Luks2(id)) {
            held.contents.push(ContentId::Luks2(id));
        }
        held.contents.clone()
    }

    /// Loads the input that was saved for a volume before the agent started.
    async fn load_saved_input(&self, volume: &Volume, id: VolumeId) -> Result<(), VolumeError> {
        if self.held.lock().contains_key(&volume.path) {
            return Ok(());
        }
        let Some(credential) = self.credentials.find(Purpose::UserInput, id)? else {
            return Ok(());
        };

        let secret = self.credentials.open(Purpose::UserInput, &credential).await?;
        let tpm2 = credential.behind == Some(SavedUnlockMethod::Tpm2);
        let secret = if tpm2 { None } else { Some(secret) };

        let held = HeldInput {
            secret: secret
                .and_then(|bytes| UnlockSecret::new(UnlockOrigin::Passphrase, bytes).ok()),
            recovery: None,
            local: None,
            tpm2,
            contents: credential.contents,
            saved_for: Some(id),
        };

        self.held.lock().entry(volume.path.clone()).or_insert(held);
        Ok(())
    }

    /// Returns a supplied secret that should unlock the volume now.
    fn supplied_secret(&self, volume: &Volume) -> Option<UnlockSecret> {
        // Just after an encryption, the secret has not been added yet, and the volume has no other
        // unlock method. An externally changed slot of the agent may contain the secret.
        let secret_unlocks = has_other_unlock_method(volume)
            || volume.changed_keys().next().is_some()
            || matches!(volume.state, VolumeState::Encrypting(_));

        let find = |held: &HeldInput| {
            let secret = held.secret.as_ref().filter(|_| secret_unlocks);
            held.recovery.as_ref().or(secret).or(held.local.as_ref()).map(UnlockSecret::duplicate)
        };
        self.with_held(volume, find).flatten()
    }
}

impl UnlockProvider for SystemUnlocks {
    fn availability(&self, volume: &Volume, id: VolumeId) -> UnlockAvailability {
        if volume.is_managed_by_snapd() {
            let admin = AdminKeyStatus::NotNeeded;
            return UnlockAvailability { admin, can_unlock: true, unlock_method_pending: false };
        }

        let stored = self.admin(volume, id).map(|credential| credential.name().id);
        let is_on_volume = stored.is_some_and(|key| volume.key_status(key).is_some());
        let admin = match (stored, self.credentials.key_sources(Purpose::Admin)) {
            (Some(key), _) => AdminKeyStatus::Stored(key),
            (None, Ok(_)) => AdminKeyStatus::Possible,
            (None, Err(reason)) => AdminKeyStatus::Impossible(reason),
        };

        UnlockAvailability {
            admin,
            can_unlock: is_on_volume || self.supplied_secret(volume).is_some(),
            unlock_method_pending: self
                .with_held(volume, |held| next(volume, held).is_some())
                .unwrap_or(false),
        }
    }

    async fn unlock_secret(&self, volume: &Volume) -> Result<Option<UnlockSecret>, VolumeError> {
        if volume.is_managed_by_snapd() {
            return Ok(Some(UnlockSecret::placeholder()));
        }

        let admin = volume.id.and_then(|id| self.admin(volume, id));
        if let Some(credential) =
            admin.filter(|credential| volume.key_status(credential.name().id).is_some())
        {
            match self.open_admin(volume, &credential).await {
                Ok(Some(secret)) => {
                    return Ok(UnlockSecret::new(UnlockOrigin::AdminKey, secret).ok());
                }
                Ok(None) => {}
                // Fall back to the user's input, if there is any.
                Err(error) => return self.supplied_secret(volume).map(Some).ok_or(error),
            }
        }

        Ok(self.supplied_secret(volume))
    }

    async fn pending_regular_unlock(
        &self,
        volume: &Volume,
    ) -> Result<Option<RegularUnlock>, VolumeError> {
        let Some(next) = pending_unlock_of(self, volume) else { return Ok(None) };

        let content = ContentId::of(volume, self.credentials.deadline()).await?;
        // Nothing is encrypted without a secret, so this check protects another disk that appears
        // at the path.
        match self.with_held(volume, |held| held.is_for(&content)) {
            Some(true) => Ok(Some(next)),
            Some(false) | None => Err(VolumeError::Replaced { path: volume.path.clone() }),
        }
    }

    async fn admin_key(&self, volume: &Volume) -> Result<Option<SavedKey>, VolumeError> {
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

        let secret = key.expose_secret().as_bytes();
        self.credentials
            .store(Purpose::Admin, id, name, secret, CredentialMetadata::default())
            .await?;

        Ok(Some((name, key)))
    }

    async fn save_key(
        &self,
        volume: &Volume,
        id: VolumeId,
        name: KeyName,
        key: &RecoveryKey,
    ) -> Result<bool, VolumeError> {
        let contents = self.bind_to_id(volume, id);
        if let Err(reason) = self.credentials.key_sources(Purpose::InterimKey) {
            tracing::warn!(
                path = %volume.path.display(),
                why = reason,
                event = "agent.key_save_unavailable",
                "the recovery key can't be saved on this machine during the encryption"
            );
            return Ok(false);
        }

        // The recovery key is rotated afterwards, but a user's passphrase is not, so it is saved
        // only where a long-lived key may be stored.
        let may_store_long_term = self.credentials.key_sources(Purpose::Admin).is_ok();
        let text = key.expose_secret().as_bytes();
        let (secret, behind) = match pending_unlock_of(self, volume) {
            Some(RegularUnlock::Tpm) => {
                (Zeroizing::new(text.to_vec()), Some(SavedUnlockMethod::Tpm2))
            }
            Some(RegularUnlock::Secret(secret))
                if may_store_long_term
                    && secret.expose_secret().len() <= MAX_SAVED_SECRET_BYTES =>
            {
                (
                    Zeroizing::new([text, b"\n", secret.expose_secret()].concat()),
                    Some(SavedUnlockMethod::Secret),
                )
            }
            Some(RegularUnlock::Secret(_)) | None => (Zeroizing::new(text.to_vec()), None),
        };

        let metadata = CredentialMetadata { behind, contents };
        self.credentials.store(Purpose::InterimKey, id, name, &secret, metadata).await?;
        Ok(true)
    }

    async fn saved_key(
        &self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<Option<SavedKey>, VolumeError> {
        let Some(credential) = self.credentials.find(Purpose::InterimKey, id)? else {
            return self.load_saved_input(volume, id).await.map(|()| None);
        };

        let secret = self.credentials.open(Purpose::InterimKey, &credential).await?;
        let bytes = secret.expose_secret();
        let end = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
        let (key, suffix) = bytes.split_at(end);
        let key = read_key(key)?;

        let mut inputs = self.held.lock();
        let held = inputs.entry(volume.path.clone()).or_default();
        if held.contents.is_empty() {
            held.contents.clone_from(&credential.contents);
        }
        held.tpm2 |= credential.behind == Some(SavedUnlockMethod::Tpm2);
        if credential.behind == Some(SavedUnlockMethod::Secret) && held.secret.is_none() {
            let suffix = Secret::new(suffix.get(1..).unwrap_or_default().to_vec());
            held.secret = UnlockSecret::new(UnlockOrigin::Passphrase, suffix).ok();
        }

        Ok(Some((credential.name(), key)))
    }

    async fn save_input(&self, volume: &Volume, id: VolumeId) -> Result<(), VolumeError> {
        let read = |held: &HeldInput| {
            let secret = held.secret.as_ref().map(UnlockSecret::duplicate);
            let is_new = held.saved_for != Some(id) && (secret.is_some() || held.tpm2);
            is_new.then(|| (secret, held.contents.clone()))
        };
        let Some((secret, contents)) = self.with_held(volume, read).flatten() else {
            return Ok(());
        };

        let behind =
            if secret.is_some() { SavedUnlockMethod::Secret } else { SavedUnlockMethod::Tpm2 };
        // An empty secret cannot be encrypted, so use a placeholder.
        let bytes = secret.as_ref().map_or(&b"-"[..], UnlockSecret::expose_secret);
        // A user's passphrase is saved only where a long-lived key may be stored.
        if bytes.len() > MAX_SAVED_SECRET_BYTES
            || self.credentials.key_sources(Purpose::Admin).is_err()
        {
            return Ok(());
        }

        let name =
            KeyName { id: ProtectorId::new(uuid::Uuid::new_v4()), version: KeyVersion::NONE };
        let metadata = CredentialMetadata { behind: Some(behind), contents };
        self.credentials.store(Purpose::UserInput, id, name, bytes, metadata).await?;

        if let Some(held) = self.held.lock().get_mut(&volume.path) {
            held.saved_for = Some(id);
        }
        Ok(())
    }

    fn wipe_saved(&self, id: VolumeId) -> Result<(), VolumeError> {
        self.credentials.wipe(Purpose::InterimKey, id)?;
        self.credentials.wipe(Purpose::UserInput, id)?;

        for held in self.held.lock().values_mut().filter(|held| held.saved_for == Some(id)) {
            held.saved_for = None;
        }
        Ok(())
    }

    async fn save_installer_secret(&self, secret: &UnlockSecret) -> Result<(), VolumeError> {
        self.store_installer(secret).await
    }

    fn has_installer_secret(&self) -> Result<bool, VolumeError> {
        self.has_installer()
    }

    async fn installer_secret(&self) -> Result<Option<UnlockSecret>, VolumeError> {
        self.open_installer().await
    }

    fn hold_local_secret(&self, volume: &Volume, secret: UnlockSecret) {
        let Some(content) = volume.id.map(ContentId::Luks2) else { return };

        let mut inputs = self.held.lock();
        let held = inputs.entry(volume.path.clone()).or_default();
        if !held.contents.contains(&content) {
            *held = HeldInput { contents: vec![content], ..HeldInput::default() };
        }
        held.local = Some(secret);
    }

    fn replace_secret(&self, volume: &Volume, secret: UnlockSecret) {
        if let Some(held) = self.held.lock().get_mut(&volume.path) {
            // The saved copy on disk is now outdated.
            held.secret = Some(secret);
            held.saved_for = None;
        }
    }

    fn mark_admin_key_lost(&self, volume: &Volume) {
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

fn pending_unlock_of(unlocks: &SystemUnlocks, volume: &Volume) -> Option<RegularUnlock> {
    unlocks.with_held(volume, |held| next(volume, held)).flatten()
}

/// Returns the regular unlock method that still has to be added to the volume.
fn next(volume: &Volume, held: &HeldInput) -> Option<RegularUnlock> {
    if !has_other_unlock_method(volume)
        && let Some(secret) = &held.secret
    {
        return Some(RegularUnlock::Secret(secret.duplicate()));
    }

    let has_tpm = volume.protectors.iter().any(|protector| protector.kind.is_tpm());
    (held.tpm2 && !has_tpm).then_some(RegularUnlock::Tpm)
}

fn has_other_unlock_method(volume: &Volume) -> bool {
    volume.protectors.iter().any(|protector| protector.is_regular())
}

fn read_key(text: &[u8]) -> Result<RecoveryKey, VolumeError> {
    let text = std::str::from_utf8(text).unwrap_or_default();
    RecoveryKey::parse(ProtectorKind::Luks2RecoveryKey, text).map_err(|error| {
        let reason = error.to_string();
        VolumeError::Credential {
            name: "of a key".to_owned(),
            operation: "understood",
            reason,
            is_tpm_lockout: false,
        }
    })
}
