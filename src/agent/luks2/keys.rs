//! Adds, proves and removes recovery keys.
//!
//! A key is added in four steps: our token is written, which names no slot yet; the key is added, and its slot bears our mark; the slot
//! is preferred; the token is bound to it. A removal begins with the slot. Wherever that is interrupted, [`Luks2::settle_volume`] sees
//! from the header alone how far it went.

use std::fs::File;
use std::path::Path;

use holdfast_core::domain::{ProtectorId, ProtectorKind, RecoveryKey};

use super::header;
use super::metadata::Full;
use super::own::{self, OwnKey, Place};
use super::token::{OwnToken, TOKEN_BYTES, mark, read_label};
use super::tool::NewSlot;
use super::{Luks2, Opened};
use crate::VolumeError;
use crate::volume::{Fingerprint, KeyName, Obstacle, Proof, Settled, Standing, UnlockSecret};

/// Where the next recovery key goes.
pub(super) struct Room {
    slot: u8,
    token: u8,
}

impl Opened {
    /// Room for another key with a token of so many bytes, or why there is none.
    pub(super) fn room(&self, token_bytes: usize) -> Result<Room, VolumeError> {
        self.not_converting()?;
        let path = || self.disk.path.clone();
        if self.disk.read_only {
            return Err(VolumeError::Obstacle { path: path(), obstacle: Obstacle::ReadOnly });
        }
        let slot = self.free_slot(token_bytes)?;
        let token = self.metadata.free_tokens().next();
        let token = token.ok_or_else(|| VolumeError::NoFreeToken { path: path() })?;
        Ok(Room { slot, token })
    }

    fn free_slot(&self, token_bytes: usize) -> Result<u8, VolumeError> {
        let path = || self.disk.path.clone();
        let (_, slot) = self.metadata.free_slots();
        let slot = slot.ok_or_else(|| VolumeError::NoFreeSlot { path: path() })?;
        self.metadata.takes(token_bytes).map_err(|Full { left, needed }| {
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
        of_luks2(key)?;
        let mut volume = self.opened(path).await?;
        let path = &volume.disk.path.clone();
        if let Ok(known) = volume.own(name.id) {
            let taken_back = self.take_back_slots(&volume, key).await?;
            if taken_back.contains(&name) {
                return Ok(());
            }
            let Some(token) = known.token.filter(|_| known.slot().is_none()) else {
                let is = "protected by a key of that id already";
                return Err(VolumeError::WrongState { path: path.clone(), is });
            };
            // A person has removed its slot, or has put another key into it. What is left of it would stand in the way for ever.
            self.tool.remove_token(path, token).await?;
            volume = self.opened(path).await?;
        }
        let Room { slot, token } = volume.room(TOKEN_BYTES)?;
        let own = OwnToken::new(name);
        self.tool.write_token(path, token, &own.json(&[]), false).await?;
        let new_slot = NewSlot { slot, iterations: mark(name.id) };
        let new = key.expose_secret().as_bytes();
        if let Err(error) = self.tool.add_key(path, unlock, new, Some(&new_slot)).await {
            // What was done is seen from the header. If that can't be read either, it is settled at the next start.
            drop(self.settle_volume(path).await);
            return Err(error);
        }
        self.tool.prefer_slot(path, slot).await?;
        self.tool.write_token(path, token, &own.json(&[slot]), true).await
    }

    /// Takes those slots back that somebody has changed and that this key opens, which they were made for: they can be removed then, like
    /// any other of ours. Says which keys they are of.
    pub(super) async fn take_back_slots(
        &self,
        volume: &Opened,
        key: &RecoveryKey,
    ) -> Result<Vec<KeyName>, VolumeError> {
        let path = &volume.disk.path;
        let mut taken = Vec::new();
        for own in volume.own_keys() {
            let (Place::Changed(slot), Some(number)) = (own.place, own.token) else { continue };
            let key = key.expose_secret().as_bytes();
            match self.tool.test_secret(path, Some(slot), key).await {
                Err(VolumeError::WrongSecret { .. }) => continue,
                other => other?,
            }
            let token = OwnToken { name: own.name, salt: volume.metadata.salt(slot) };
            let json = token.json(&volume.metadata.slots_of(number));
            self.tool.write_token(path, number, &json, true).await?;
            taken.push(own.name);
        }
        Ok(taken)
    }

    pub(super) async fn try_secret(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.opened(path).await?;
        self.tool.test_secret(&volume.disk.path, None, unlock.expose_secret()).await
    }

    pub(super) async fn add_unlock_secret(
        &self,
        path: &Path,
        unlock: &UnlockSecret,
        new: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let volume = self.opened(path).await?;
        volume.not_converting()?;
        volume.free_slot(0)?;
        self.tool.add_key(&volume.disk.path, unlock, new.expose_secret(), None).await
    }

    pub(super) async fn prove_key(
        &self,
        path: &Path,
        key: &RecoveryKey,
        name: KeyName,
    ) -> Result<Proof, VolumeError> {
        of_luks2(key)?;
        let volume = self.opened(path).await?;
        let own = volume.own(name.id)?;
        let not_proven = || VolumeError::NotProven { id: name.id, path: volume.disk.path.clone() };
        let slot = own.slot().filter(|_| own.name == name).ok_or_else(not_proven)?;
        match self.tool.test_key(&volume.disk.path, slot, key).await {
            Err(VolumeError::WrongSecret { .. }) => return Err(not_proven()),
            other => other?,
        }
        let fingerprint = self.fingerprint_slot(&volume, slot).await?;
        Ok(Proof::new(volume.id, name, fingerprint))
    }

    pub(super) async fn fingerprint_key(
        &self,
        path: &Path,
        id: ProtectorId,
    ) -> Result<Fingerprint, VolumeError> {
        let volume = self.opened(path).await?;
        match volume.own(id)?.slot() {
            Some(slot) => self.fingerprint_slot(&volume, slot).await,
            None => Err(VolumeError::NotProven { id, path: volume.disk.path }),
        }
    }

    async fn fingerprint_slot(
        &self,
        volume: &Opened,
        slot: u8,
    ) -> Result<Fingerprint, VolumeError> {
        let path = volume.disk.path.clone();
        let damaged = || VolumeError::Damaged { path: volume.disk.path.clone() };
        let (at, bytes) = volume.metadata.area(slot).ok_or_else(damaged)?;
        let read = move || header::read(&File::open(path)?, at, bytes);
        let area = self.blocking(&volume.disk.path, read).await?;
        if area.len() != bytes {
            return Err(damaged());
        }
        volume.metadata.fingerprint(slot, &area).ok_or_else(damaged)
    }

    pub(super) async fn remove_key(
        &self,
        path: &Path,
        old: ProtectorId,
        proof: &Proof,
        key: &RecoveryKey,
    ) -> Result<(), VolumeError> {
        of_luks2(key)?;
        let volume = self.opened(path).await?;
        volume.not_converting()?;
        let path = &volume.disk.path;
        let kept = |why| VolumeError::Kept { id: old, path: path.clone(), why };
        let old_key = volume.own(old)?;
        let new_slot = self.proven(&volume, proof).await.map_err(kept)?;
        let old_slot = match old_key.place {
            Place::Slot { number, .. } => number,
            Place::Changed(_) => return Err(kept("somebody has changed its slot")),
            Place::Nowhere => return self.settle_volume(path).await.map(drop),
        };
        if new_slot == old_slot {
            return Err(kept("it is the one that is proven"));
        }
        let opening = volume.metadata.opening_slots();
        if !opening.contains(&new_slot) || opening.len() < 2 {
            return Err(kept("no other key would be left"));
        }
        match self.tool.test_key(path, new_slot, key).await {
            Err(VolumeError::WrongSecret { .. }) => {
                return Err(kept("the key given is not the one that is proven"));
            }
            other => other?,
        }
        // cryptsetup itself tries the key on the other slots once more, and takes the slot out of its token.
        self.tool.kill_slot(path, old_slot, key).await?;
        let token = old_key.token.filter(|token| volume.metadata.slots_of(*token) == [old_slot]);
        match token {
            Some(token) => self.tool.remove_token(path, token).await,
            None => Ok(()),
        }
    }

    /// The key that a proof is of, if it still is as it was proven.
    async fn proven(&self, volume: &Opened, proof: &Proof) -> Result<u8, &'static str> {
        if proof.volume() != volume.id {
            return Err("the proof is of another volume");
        }
        let own = volume.own(proof.key().id).ok();
        let own = own.filter(|own| own.name == proof.key() && own.standing() == Standing::Present);
        let slot = own.and_then(|own| own.slot());
        let slot = slot.ok_or("the key that was proven is not there any more")?;
        match self.fingerprint_slot(volume, slot).await {
            Ok(now) if now == proof.fingerprint() => Ok(slot),
            Ok(_) => Err("the slot of the key that was proven has changed since"),
            Err(_) => Err("the slot of the key that was proven can't be read"),
        }
    }

    /// Finishes or takes back what was interrupted. Adds and removes tokens, and no key slot.
    pub(super) async fn settle_volume(&self, path: &Path) -> Result<Vec<Settled>, VolumeError> {
        self.tool.check().await?;
        let mut settled = self.settle_attempts(path).await?;
        let volume = match self.opened(path).await {
            // Nothing to do for whoever put keys into headers.
            Err(VolumeError::WrongState { .. }) => return Ok(settled),
            other => other?,
        };
        if volume.metadata.conversion().is_some() {
            return Ok(settled);
        }
        let mut tokens = volume.metadata.free_tokens();
        let path = &volume.disk.path;
        for own in volume.own_keys() {
            settled.extend(self.settle_key(path, &own, &mut tokens).await?);
        }
        // Only when the token is there: until then the label stands for it.
        if read_label(&volume.header.subsystem).is_some() {
            self.tool.set_subsystem(path, "").await?;
        }
        Ok(settled)
    }

    /// Writes the token of a key anew if a slot without any bears its mark.
    pub(super) async fn write_token_again(
        &self,
        path: &Path,
        name: KeyName,
    ) -> Result<bool, VolumeError> {
        let volume = self.opened(path).await?;
        let Some(slot) = own::nameless(&volume.metadata, name.id) else { return Ok(false) };
        let path = &volume.disk.path;
        let token = volume.metadata.free_tokens().next();
        let token = token.ok_or_else(|| VolumeError::NoFreeToken { path: path.clone() })?;
        let json = OwnToken::new(name).json(&[slot]);
        self.tool.write_token(path, token, &json, false).await?;
        Ok(true)
    }

    async fn settle_key(
        &self,
        path: &Path,
        own: &OwnKey,
        free_tokens: &mut impl Iterator<Item = u8>,
    ) -> Result<Option<Settled>, VolumeError> {
        let Place::Slot { number, bound, preferred } = own.place else {
            let Some(token) = own.token.filter(|_| own.place == Place::Nowhere) else {
                return Ok(None);
            };
            self.tool.remove_token(path, token).await?;
            return Ok(Some(Settled::NoSlot(own.name)));
        };
        // cryptsetup forgets the priority of a slot that it writes anew.
        if !preferred {
            self.tool.prefer_slot(path, number).await?;
        }
        if bound {
            return Ok((!preferred).then_some(Settled::Preferred(own.name)));
        }
        let json = OwnToken::new(own.name).json(&[number]);
        if let Some(token) = own.token {
            self.tool.write_token(path, token, &json, true).await?;
            return Ok(Some(Settled::Added(own.name)));
        }
        let token = free_tokens.next();
        let token = token.ok_or_else(|| VolumeError::NoFreeToken { path: path.to_owned() })?;
        self.tool.write_token(path, token, &json, false).await?;
        Ok(Some(Settled::Encrypted(own.name)))
    }
}

fn of_luks2(key: &RecoveryKey) -> Result<(), VolumeError> {
    if key.kind() == ProtectorKind::Luks2RecoveryKey { Ok(()) } else { Err(VolumeError::WrongKind) }
}
