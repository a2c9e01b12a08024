//! Replaces a forgotten passphrase, and releases a recovery key's slot that a user has overwritten.

use std::collections::BTreeSet;

use holdfast_core::domain::ProtectorKind;

use super::metadata::MAX_SLOTS;
use super::own::KeyLocation;
use super::{Luks2, Luks2Volume};
use crate::VolumeError;
use crate::volume::UnlockSecret;

impl Luks2Volume {
    /// Returns the hash if one of these slots uses PBKDF2. A boot loader may know no other
    /// derivation: GRUB before 2.14 cannot open cryptsetup's default, Argon2.
    pub(super) fn pbkdf2_hash(&self, slots: &BTreeSet<u8>) -> Option<&str> {
        let slots = slots.iter().filter_map(|slot| self.metadata.keyslots().get(slot));
        let mut derivations = slots.filter_map(|slot| slot.kdf.as_ref());
        derivations.find(|kdf| kdf.kind == "pbkdf2")?.hash.as_deref()
    }
}

impl Luks2 {
    /// Returns the slots without a token that no key file in crypttab unlocks. If crypttab names a
    /// key that cannot be read, any slot may hold that key, and none is returned.
    pub(super) async fn slots_without_key_files(
        &self,
        volume: &Luks2Volume,
    ) -> Result<BTreeSet<u8>, VolumeError> {
        let mut slots = volume.passphrase_slots();
        for entry in self.crypttab_entries(volume)? {
            let key = match entry.key() {
                Ok(Some(key)) => key,
                Ok(None) => continue,
                Err(error) => {
                    tracing::warn!(path = %volume.disk.path.display(), %error, event = "agent.key_file_unreadable", "the key that crypttab names can't be read, so its slot is unknown: no passphrase is removed");
                    return Ok(BTreeSet::new());
                }
            };
            for slot in slots.clone() {
                if self.opens(volume, Some(slot), &key).await? {
                    slots.remove(&slot);
                }
            }
        }
        Ok(slots)
    }

    /// Returns the secret in its exact form if it is one of the agent's recovery keys on the
    /// volume. No other slot is tried, so a passphrase can neither authorise nor be guessed here.
    async fn own_recovery_key(
        &self,
        volume: &Luks2Volume,
        typed: &UnlockSecret,
    ) -> Result<UnlockSecret, VolumeError> {
        if let Some(key) = typed.recovery_key(ProtectorKind::Luks2RecoveryKey) {
            let key = UnlockSecret::of_recovery_key(&key);
            for own in volume.own_keys() {
                if !own.name.is_admin()
                    && own.slot().is_some()
                    && self.opens(volume, own.slot(), &key).await?
                {
                    return Ok(key);
                }
            }
        }
        Err(VolumeError::WrongSecret { path: volume.disk.path.clone() })
    }

    pub(super) async fn removable_slots(
        &self,
        volume: &Luks2Volume,
        key: &UnlockSecret,
    ) -> Result<Vec<u8>, VolumeError> {
        self.own_recovery_key(volume, key).await?;
        Ok(self.slots_without_key_files(volume).await?.into_iter().collect())
    }

    pub(super) async fn replace_passphrase(
        &self,
        volume: &Luks2Volume,
        key: &UnlockSecret,
        new: &UnlockSecret,
        remove: &[u8],
    ) -> Result<(), VolumeError> {
        let path = &volume.disk.path;
        let key = self.own_recovery_key(volume, key).await?;
        volume.not_converting()?;
        volume.free_slot(0)?;
        let old = self.slots_without_key_files(volume).await?;
        if !remove.iter().all(|slot| old.contains(slot)) {
            let is = "without an old passphrase in a key slot that was to be removed";
            return Err(VolumeError::WrongState { path: path.clone(), is });
        }
        let slot = (0..MAX_SLOTS).find(|slot| !volume.metadata.keyslots().contains_key(slot));
        let slot = slot.ok_or_else(|| VolumeError::NoFreeSlot { path: path.clone() })?;
        let like = if old.is_empty() { volume.passphrase_slots() } else { old.clone() };
        let hash = volume.pbkdf2_hash(&like);
        self.tool.add_passphrase(path, &key, new.expose_secret(), (slot, hash)).await?;
        // Nothing is removed before the new passphrase has unlocked its slot.
        self.tool.test_secret(path, Some(slot), new.expose_secret()).await?;
        for slot in old.iter().filter(|slot| remove.contains(slot)) {
            self.tool.kill_slot_unchecked(path, *slot).await?;
        }
        Ok(())
    }

    /// Unbinds the agent's token from each externally changed slot that this secret unlocks, which
    /// proves that the recovery key is no longer in it. The slot itself is not touched.
    pub(super) async fn release_slots(
        &self,
        volume: &Luks2Volume,
        secret: &UnlockSecret,
    ) -> Result<(), VolumeError> {
        let path = &volume.disk.path;
        for own in volume.own_keys() {
            let (KeyLocation::Changed(slot), Some(token)) = (own.location, own.token) else {
                continue;
            };
            // A token with further slots was bound manually, and still identifies those.
            if volume.metadata.slots_of(token) == [slot]
                && self.opening_variant(volume, Some(slot), secret).await?.is_some()
            {
                self.tool.remove_token(path, token).await?;
                tracing::info!(path = %path.display(), slot, key = %own.name.id.prefix(), "a passphrase has overwritten a recovery key: its slot is now an ordinary passphrase slot");
            }
        }
        Ok(())
    }
}
