//! Adds, verifies and removes recovery keys.
//!
//! A key is added in four steps: the agent's token is written without a slot; the key is added to a
//! slot that carries the agent's marker; the slot is given priority; and the token is bound to the
//! slot. A removal starts with the slot. After an interruption at any point,
//! [`Luks2::recover_volume`] determines from the header alone how far the operation got.

use std::fs::File;
use std::path::Path;

use holdfast_core::domain::{ProtectorId, ProtectorKind, RecoveryKey};

use super::header;
use super::metadata::JsonAreaFull;
use super::own::{self, KeyLocation, OwnKey};
use super::token::{MAX_TOKEN_BYTES, OwnToken, marker_iterations, read_label};
use super::tool::NewSlot;
use super::{Luks2, Luks2Volume};
use crate::VolumeError;
use crate::volume::{
    EncryptionBlocker, Fingerprint, KeyName, KeyStatus, KeyVerification, RecoveryOutcome,
    UnlockSecret,
};

/// The key slot and token number for the next recovery key.
pub(super) struct KeyPlacement {
    pub(super) slot: u8,
    pub(super) token: u8,
}

impl Luks2Volume {
    /// Finds a free slot and token for another key whose token has `token_bytes` bytes, or returns
    /// why there is no space.
    pub(super) fn find_placement(&self, token_bytes: usize) -> Result<KeyPlacement, VolumeError> {
        self.ensure_not_converting()?;
        let clone_path = || self.disk.path.clone();
        if self.disk.read_only {
            return Err(VolumeError::Blocked {
                path: clone_path(),
                blocker: EncryptionBlocker::ReadOnly,
            });
        }

        let slot = self.free_slot(token_bytes)?;
        let token = self
            .metadata
            .free_tokens()
            .next()
            .ok_or_else(|| VolumeError::NoFreeToken { path: clone_path() })?;
        Ok(KeyPlacement { slot, token })
    }

    pub(super) fn free_slot(&self, token_bytes: usize) -> Result<u8, VolumeError> {
        let clone_path = || self.disk.path.clone();
        let slot = self.metadata.free_slots().highest;
        let slot = slot.ok_or_else(|| VolumeError::NoFreeSlot { path: clone_path() })?;
        self.metadata.check_space(token_bytes).map_err(|JsonAreaFull { left, needed }| {
            VolumeError::HeaderFull { path: clone_path(), left, needed }
        })?;
        Ok(slot)
    }
}

impl Luks2 {
    pub(super) async fn add_key(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<(), VolumeError> {
        require_luks2_key(key)?;
        let mut volume = self.read_volume(path).await?;
        let path = &volume.disk.path.clone();

        if let Ok(existing_key) = volume.own(name.id) {
            let reclaimed_keys = self.reclaim_slots(&volume, key).await?;
            if reclaimed_keys.contains(&name) {
                return Ok(());
            }

            let (Some(token), None) = (existing_key.token, existing_key.slot()) else {
                let is = "protected by a key of that id already";
                return Err(VolumeError::WrongState { path: path.clone(), is });
            };
            // The token has no slot, because a user has removed the slot or put another key into
            // it. The token is removed, because it would otherwise prevent this key from ever being
            // added.
            self.tool.remove_token(path, token).await?;
            volume = self.read_volume(path).await?;
        }

        let KeyPlacement { slot, token } = volume.find_placement(MAX_TOKEN_BYTES)?;
        let own_token = OwnToken::new(name);
        self.tool.add_token(path, token, &own_token.json(&[])).await?;

        let new_slot = NewSlot { slot, iterations: marker_iterations(name.id) };
        let new_secret = key.expose_secret().as_bytes();
        if let Err(error) = self.tool.add_key(path, unlock, new_secret, Some(&new_slot)).await {
            // Clean up the half-added key according to the header. An error is ignored, because the
            // recovery runs again at the next start.
            drop(self.recover_volume(path).await);
            return Err(error);
        }

        self.tool.prefer_slot(path, slot).await?;
        self.tool.replace_token(path, token, &own_token.json(&[slot])).await
    }

    /// Reclaims the agent's externally changed slots that this key still unlocks, so that they can
    /// be removed like the agent's other slots. Returns the names of the reclaimed keys.
    pub(super) async fn reclaim_slots(
        &self,
        volume: &Luks2Volume,
        key: &RecoveryKey,
    ) -> Result<Vec<KeyName>, VolumeError> {
        let path = &volume.disk.path;
        let mut reclaimed_keys = Vec::new();
        for own_key in volume.own_keys() {
            let (KeyLocation::Changed(slot), Some(number)) = (own_key.location, own_key.token)
            else {
                continue;
            };

            let key = key.expose_secret().as_bytes();
            match self.tool.test_secret(path, Some(slot), key).await {
                Err(VolumeError::WrongSecret { .. }) => continue,
                other => other?,
            }

            let token = OwnToken { name: own_key.name, salt: volume.metadata.salt(slot) };
            let json = token.json(&volume.metadata.slots_of(number));
            self.tool.replace_token(path, number, &json).await?;
            reclaimed_keys.push(own_key.name);
        }

        Ok(reclaimed_keys)
    }

    pub(super) async fn add_unlock_secret(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        new_secret: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.read_volume(path).await?;
        volume.ensure_not_converting()?;
        let token_bytes = 0;
        volume.free_slot(token_bytes)?;
        self.tool.add_key(&volume.disk.path, unlock, new_secret.expose_secret(), None).await
    }

    pub(super) async fn verify_slot_key(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<KeyVerification, VolumeError> {
        require_luks2_key(key)?;
        let volume = self.read_volume(path).await?;
        let own_key = volume.own(name.id)?;

        let verification_failed =
            || VolumeError::VerificationFailed { id: name.id, path: volume.disk.path.clone() };
        if own_key.name != name {
            return Err(verification_failed());
        }

        let slot = own_key.slot().ok_or_else(verification_failed)?;
        match self.tool.test_key(&volume.disk.path, slot, key).await {
            Err(VolumeError::WrongSecret { .. }) => return Err(verification_failed()),
            other => other?,
        }

        let fingerprint = self.fingerprint_slot(&volume, slot).await?;
        Ok(KeyVerification::new(volume.id, name, fingerprint))
    }

    pub(super) async fn fingerprint_key(
        &self,
        volume: &Luks2Volume,
        id: ProtectorId,
    ) -> Result<Fingerprint, VolumeError> {
        match volume.own(id)?.slot() {
            Some(slot) => self.fingerprint_slot(volume, slot).await,
            None => Err(VolumeError::VerificationFailed { id, path: volume.disk.path.clone() }),
        }
    }

    pub(super) async fn fingerprint_slot(
        &self,
        volume: &Luks2Volume,
        slot: u8,
    ) -> Result<Fingerprint, VolumeError> {
        let path = volume.disk.path.clone();
        let damaged_volume_error = || VolumeError::Damaged { path: volume.disk.path.clone() };
        let area = volume.metadata.area(slot).ok_or_else(damaged_volume_error)?;

        let content = self
            .quick_read(&volume.disk.path, move || {
                header::read(&File::open(path)?, area.offset, area.bytes)
            })
            .await?;
        if content.len() != area.bytes {
            return Err(damaged_volume_error());
        }

        volume.metadata.fingerprint(slot, &content).ok_or_else(damaged_volume_error)
    }

    pub(super) async fn remove_key(
        &self,
        path: &Path,
        old: ProtectorId,
        verification: &KeyVerification,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        require_luks2_key(key)?;
        let volume = self.read_volume(path).await?;
        volume.ensure_not_converting()?;

        let path = &volume.disk.path;
        let refusal_error =
            |reason| VolumeError::RemovalRefused { id: old, path: path.clone(), reason };
        let old_key = volume.own(old)?;
        let new_slot =
            self.confirm_verified_slot(&volume, verification).await.map_err(refusal_error)?;
        let old_slot = match old_key.location {
            KeyLocation::Slot { number, .. } => number,
            KeyLocation::Changed(_) => {
                return Err(refusal_error("its slot was changed outside the agent"));
            }
            KeyLocation::NoSlot => {
                self.recover_volume(path).await?;
                return Ok(());
            }
        };

        if new_slot == old_slot {
            return Err(refusal_error("it is the verified key itself"));
        }
        let opening_slots = volume.metadata.opening_slots();
        if !opening_slots.contains(&new_slot) || opening_slots.len() < 2 {
            return Err(refusal_error("no other key would be left"));
        }

        match self.tool.test_key(path, new_slot, key).await {
            Err(VolumeError::WrongSecret { .. }) => {
                return Err(refusal_error("the key given is not the verified key"));
            }
            other => other?,
        }

        // The slot is removed without passing a key, because luksKillSlot would try the key on
        // every slot in numerical order, including the user's slow passphrase slot. In place of
        // that check, the agent confirms that neither the old nor the new slot has changed.
        let current_volume = self.read_volume(path).await?;
        self.confirm_verified_slot(&current_volume, verification).await.map_err(refusal_error)?;
        if current_volume.own(old)? != old_key {
            return Err(refusal_error("its slot was changed outside the agent"));
        }

        self.tool.kill_slot_unchecked(path, old_slot).await?;

        // The token is removed only if it was bound to no other slot.
        let token = old_key.token.filter(|token| volume.metadata.slots_of(*token) == [old_slot]);
        match token {
            Some(token) => self.tool.remove_token(path, token).await,
            None => Ok(()),
        }
    }

    /// Returns the slot of the verified key, if that slot is unchanged since the verification.
    async fn confirm_verified_slot(
        &self,
        volume: &Luks2Volume,
        verification: &KeyVerification,
    ) -> Result<u8, &'static str> {
        if verification.volume() != volume.id {
            return Err("the verified key belongs to another volume");
        }

        let slot = volume
            .own(verification.key().id)
            .ok()
            .filter(|own_key| {
                own_key.name == verification.key() && own_key.status() == KeyStatus::Present
            })
            .and_then(|own_key| own_key.slot())
            .ok_or("the verified key is no longer on the volume")?;

        match self.fingerprint_slot(volume, slot).await {
            Ok(fingerprint) if fingerprint == verification.fingerprint() => Ok(slot),
            Ok(_) => Err("the slot of the verified key has changed"),
            Err(_) => Err("the slot of the verified key can't be read"),
        }
    }

    /// Completes or rolls back interrupted operations. Adds and removes tokens, but never key
    /// slots.
    pub(super) async fn recover_volume(
        &self,
        path: &Path,
    ) -> Result<Vec<RecoveryOutcome>, VolumeError> {
        self.tool.check().await?;
        let mut outcomes = self.recover_attempts(path).await?;

        let volume = match self.read_volume(path).await {
            // The volume has no LUKS2 header, so there are no keys to recover.
            Err(VolumeError::WrongState { .. }) => return Ok(outcomes),
            other => other?,
        };
        if volume.metadata.conversion().is_some() {
            return Ok(outcomes);
        }

        let mut tokens = volume.metadata.free_tokens();
        let path = &volume.disk.path;
        for own_key in volume.own_keys() {
            if let Some(outcome) = self.recover_key(path, &own_key, &mut tokens).await? {
                outcomes.push(outcome);
            }
        }

        // The label is cleared only now that the token exists, because until then the label
        // identifies the key.
        if read_label(&volume.header.subsystem).is_some() {
            self.tool.set_subsystem(path, "").await?;
        }

        Ok(outcomes)
    }

    /// Rewrites a key's token if a slot without a token carries the key's marker. Returns true if
    /// it did.
    pub(super) async fn rewrite_token(
        &self,
        path: &Path,
        name: KeyName,
    ) -> Result<bool, VolumeError> {
        let volume = self.read_volume(path).await?;
        let Some(slot) = own::tokenless_slot(&volume.metadata, name.id) else { return Ok(false) };

        let path = &volume.disk.path;
        let token = volume
            .metadata
            .free_tokens()
            .next()
            .ok_or_else(|| VolumeError::NoFreeToken { path: path.clone() })?;

        let json = OwnToken::new(name).json(&[slot]);
        self.tool.add_token(path, token, &json).await?;
        Ok(true)
    }

    async fn recover_key(
        &self,
        path: &Path,
        own_key: &OwnKey,
        free_tokens: &mut impl Iterator<Item = u8>,
    ) -> Result<Option<RecoveryOutcome>, VolumeError> {
        let KeyLocation::Slot { number, bound, preferred } = own_key.location else {
            let (KeyLocation::NoSlot, Some(token)) = (own_key.location, own_key.token) else {
                return Ok(None);
            };
            self.tool.remove_token(path, token).await?;
            return Ok(Some(RecoveryOutcome::NoSlot(own_key.name)));
        };

        // The priority may have to be set again, because cryptsetup resets it when it rewrites a
        // slot.
        if !preferred {
            self.tool.prefer_slot(path, number).await?;
        }
        if bound {
            let outcome =
                if preferred { None } else { Some(RecoveryOutcome::Preferred(own_key.name)) };
            return Ok(outcome);
        }

        let json = OwnToken::new(own_key.name).json(&[number]);
        if let Some(token) = own_key.token {
            self.tool.replace_token(path, token, &json).await?;
            return Ok(Some(RecoveryOutcome::Added(own_key.name)));
        }

        let token =
            free_tokens.next().ok_or_else(|| VolumeError::NoFreeToken { path: path.to_owned() })?;
        self.tool.add_token(path, token, &json).await?;
        Ok(Some(RecoveryOutcome::Encrypted(own_key.name)))
    }
}

fn require_luks2_key(key: &RecoveryKey) -> Result<(), VolumeError> {
    if key.kind() == ProtectorKind::Luks2RecoveryKey { Ok(()) } else { Err(VolumeError::WrongKind) }
}
