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
        self.not_converting()?;
        let path = || self.disk.path.clone();
        if self.disk.read_only {
            return Err(VolumeError::Blocked {
                path: path(),
                blocker: EncryptionBlocker::ReadOnly,
            });
        }

        let slot = self.free_slot(token_bytes)?;
        let token = self.metadata.free_tokens().next();
        let token = token.ok_or_else(|| VolumeError::NoFreeToken { path: path() })?;
        Ok(KeyPlacement { slot, token })
    }

    pub(super) fn free_slot(&self, token_bytes: usize) -> Result<u8, VolumeError> {
        let path = || self.disk.path.clone();
        let (_, slot) = self.metadata.free_slots();
        let slot = slot.ok_or_else(|| VolumeError::NoFreeSlot { path: path() })?;
        self.metadata.check_space(token_bytes).map_err(|JsonAreaFull { left, needed }| {
            VolumeError::HeaderFull { path: path(), left, needed }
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

        if let Ok(existing) = volume.own(name.id) {
            let reclaimed = self.reclaim_slots(&volume, key).await?;
            if reclaimed.contains(&name) {
                return Ok(());
            }

            let Some(token) = existing.token.filter(|_| existing.slot().is_none()) else {
                let is = "protected by a key of that id already";
                return Err(VolumeError::WrongState { path: path.clone(), is });
            };
            // A user has removed the key's slot, or has put another key into it. The leftover token
            // would block this key permanently.
            self.tool.remove_token(path, token).await?;
            volume = self.read_volume(path).await?;
        }

        let KeyPlacement { slot, token } = volume.find_placement(MAX_TOKEN_BYTES)?;
        let own_token = OwnToken::new(name);
        self.tool.write_token(path, token, &own_token.json(&[]), false).await?;

        let new_slot = NewSlot { slot, iterations: marker_iterations(name.id) };
        let new_secret = key.expose_secret().as_bytes();
        if let Err(error) = self.tool.add_key(path, unlock, new_secret, Some(&new_slot)).await {
            // Recover according to the header. If that cannot be read either, recovery happens at
            // the next start.
            drop(self.recover_volume(path).await);
            return Err(error);
        }

        self.tool.prefer_slot(path, slot).await?;
        self.tool.write_token(path, token, &own_token.json(&[slot]), true).await
    }

    /// Reclaims externally changed slots that were created for this key and that it still unlocks,
    /// so that they can be removed like the agent's other slots. Returns the names of the reclaimed
    /// keys.
    pub(super) async fn reclaim_slots(
        &self,
        volume: &Luks2Volume,
        key: &RecoveryKey,
    ) -> Result<Vec<KeyName>, VolumeError> {
        let path = &volume.disk.path;
        let mut reclaimed = Vec::new();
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
            self.tool.write_token(path, number, &json, true).await?;
            reclaimed.push(own_key.name);
        }

        Ok(reclaimed)
    }

    pub(super) async fn add_unlock_secret(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        new_secret: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.read_volume(path).await?;
        volume.not_converting()?;
        volume.free_slot(0)?;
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
        let slot =
            own_key.slot().filter(|_| own_key.name == name).ok_or_else(verification_failed)?;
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
        let damaged = || VolumeError::Damaged { path: volume.disk.path.clone() };
        let (offset, bytes) = volume.metadata.area(slot).ok_or_else(damaged)?;

        let read = move || header::read(&File::open(path)?, offset, bytes);
        let area = self.quick_read(&volume.disk.path, read).await?;
        if area.len() != bytes {
            return Err(damaged());
        }

        volume.metadata.fingerprint(slot, &area).ok_or_else(damaged)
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
        volume.not_converting()?;

        let path = &volume.disk.path;
        let refused = |reason| VolumeError::RemovalRefused { id: old, path: path.clone(), reason };
        let old_key = volume.own(old)?;
        let new_slot = self.verified_slot(&volume, verification).await.map_err(refused)?;
        let old_slot = match old_key.location {
            KeyLocation::Slot { number, .. } => number,
            KeyLocation::Changed(_) => {
                return Err(refused("its slot was changed outside the agent"));
            }
            KeyLocation::NoSlot => return self.recover_volume(path).await.map(drop),
        };

        if new_slot == old_slot {
            return Err(refused("it is the verified key itself"));
        }
        let opening = volume.metadata.opening_slots();
        if !opening.contains(&new_slot) || opening.len() < 2 {
            return Err(refused("no other key would be left"));
        }

        match self.tool.test_key(path, new_slot, key).await {
            Err(VolumeError::WrongSecret { .. }) => {
                return Err(refused("the key given is not the verified key"));
            }
            other => other?,
        }

        // Given the key, luksKillSlot would try it on every slot in the order of their numbers,
        // including the user's costly one. The agent confirms instead that neither slot has
        // changed.
        let current = self.read_volume(path).await?;
        self.verified_slot(&current, verification).await.map_err(refused)?;
        if current.own(old)? != old_key {
            return Err(refused("its slot was changed outside the agent"));
        }

        self.tool.kill_slot_unchecked(path, old_slot).await?;
        let token = old_key.token.filter(|token| volume.metadata.slots_of(*token) == [old_slot]);
        match token {
            Some(token) => self.tool.remove_token(path, token).await,
            None => Ok(()),
        }
    }

    /// Returns the slot of the verified key, if that slot is unchanged since the verification.
    async fn verified_slot(
        &self,
        volume: &Luks2Volume,
        verification: &KeyVerification,
    ) -> Result<u8, &'static str> {
        if verification.volume() != volume.id {
            return Err("the verified key belongs to another volume");
        }

        let own_key = volume.own(verification.key().id).ok();
        let own_key = own_key.filter(|own_key| {
            own_key.name == verification.key() && own_key.status() == KeyStatus::Present
        });
        let slot = own_key.and_then(|own_key| own_key.slot());
        let slot = slot.ok_or("the verified key is no longer on the volume")?;

        match self.fingerprint_slot(volume, slot).await {
            Ok(current) if current == verification.fingerprint() => Ok(slot),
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
        let mut recovered = self.recover_attempts(path).await?;

        let volume = match self.read_volume(path).await {
            // The volume has no LUKS2 header, so there are no keys to recover.
            Err(VolumeError::WrongState { .. }) => return Ok(recovered),
            other => other?,
        };
        if volume.metadata.conversion().is_some() {
            return Ok(recovered);
        }

        let mut tokens = volume.metadata.free_tokens();
        let path = &volume.disk.path;
        for own_key in volume.own_keys() {
            recovered.extend(self.recover_key(path, &own_key, &mut tokens).await?);
        }

        // Clear the label only after the token exists: until then, the label substitutes for the
        // token.
        if read_label(&volume.header.subsystem).is_some() {
            self.tool.set_subsystem(path, "").await?;
        }

        Ok(recovered)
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
        let token = volume.metadata.free_tokens().next();
        let token = token.ok_or_else(|| VolumeError::NoFreeToken { path: path.clone() })?;

        let json = OwnToken::new(name).json(&[slot]);
        self.tool.write_token(path, token, &json, false).await?;
        Ok(true)
    }

    async fn recover_key(
        &self,
        path: &Path,
        own_key: &OwnKey,
        free_tokens: &mut impl Iterator<Item = u8>,
    ) -> Result<Option<RecoveryOutcome>, VolumeError> {
        let KeyLocation::Slot { number, bound, preferred } = own_key.location else {
            let Some(token) = own_key.token.filter(|_| own_key.location == KeyLocation::NoSlot)
            else {
                return Ok(None);
            };
            self.tool.remove_token(path, token).await?;
            return Ok(Some(RecoveryOutcome::NoSlot(own_key.name)));
        };

        // cryptsetup resets the priority of a slot when it rewrites the slot.
        if !preferred {
            self.tool.prefer_slot(path, number).await?;
        }
        if bound {
            return Ok((!preferred).then_some(RecoveryOutcome::Preferred(own_key.name)));
        }

        let json = OwnToken::new(own_key.name).json(&[number]);
        if let Some(token) = own_key.token {
            self.tool.write_token(path, token, &json, true).await?;
            return Ok(Some(RecoveryOutcome::Added(own_key.name)));
        }

        let token = free_tokens.next();
        let token = token.ok_or_else(|| VolumeError::NoFreeToken { path: path.to_owned() })?;
        self.tool.write_token(path, token, &json, false).await?;
        Ok(Some(RecoveryOutcome::Encrypted(own_key.name)))
    }
}

fn require_luks2_key(key: &RecoveryKey) -> Result<(), VolumeError> {
    if key.kind() == ProtectorKind::Luks2RecoveryKey { Ok(()) } else { Err(VolumeError::WrongKind) }
}
