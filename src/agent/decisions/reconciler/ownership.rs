//! Decides whether this system may change a volume. [`Change`] has the conditions of each change,
//! and [`crate::volume::other_keys`] explains ownership.

use holdfast_core::domain::{VolumeId, VolumeKind};

use super::{AdminKeyStatus, ReconcileError, Reconciler, UnlockProvider, WaitReason};
use crate::VolumeError;
use crate::servers::uploader::Servers;
use crate::volume::other_keys::OtherOwner;
use crate::volume::{Change, KeyName, KeyStatus, Volume, VolumeProvider};

/// Returns the recovery keys and admin keys of any agent that are on a volume.
fn agent_keys(volume: &Volume) -> Vec<KeyName> {
    let keys = volume.protectors.iter().filter_map(|protector| {
        let key = protector.own?;
        let has_no_slot = key.status == KeyStatus::Incomplete && protector.slot.is_none();
        (!has_no_slot).then_some(key.name)
    });
    keys.collect()
}

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Checks that the agent may make a change to the freshly inspected `volume`.
    ///
    /// # Errors
    /// Returns [`VolumeError::Refused`] if it may not, and another error if that is unknown.
    pub(crate) async fn check_change(
        &self,
        volume: &Volume,
        change: Change,
    ) -> Result<(), VolumeError> {
        let demands = self.demands(volume, self.id_of(volume));
        self.parts.provider.check_change(&volume.path, change, demands).await
    }

    /// Returns the owner of a volume that this system must leave unchanged; `None` if it may
    /// manage the volume and replace the keys on it.
    pub fn other_owner(&self, volume: &Volume) -> Option<OtherOwner> {
        let id = volume.id?;
        let keys = agent_keys(volume);
        let record = self.record(id, None);

        let is_taken_over = keys.iter().all(|key| record.taken_over.contains(&key.id));
        // A system that was installed into an existing volume, or copied from an image, has
        // replaced the earlier one. If it has lost a key there, another system uses the volume too.
        let is_new_system =
            volume.kind == VolumeKind::OperatingSystem && record.verification.is_none();
        if is_taken_over || is_new_system || self.has_own_key(volume, id, &keys) {
            return None;
        }

        let known = self.parts.servers.other_keys();
        if keys.iter().any(|key| known.in_use.contains(&key.id)) {
            return Some(OtherOwner::Active);
        }

        let recovery: Vec<_> = keys.iter().filter(|key| !key.is_admin()).collect();
        // The other system may have run since a response that was saved before this agent started.
        let is_abandoned = self.report == Some(Ok(()))
            && !recovery.is_empty()
            && recovery.iter().all(|key| known.replaceable.contains(&key.id));
        let is_unescrowed = keys.iter().any(|key| record.adding == Some(key.version.get()));
        (!is_abandoned && !is_unescrowed).then_some(OtherOwner::Unconfirmed)
    }

    /// Returns true if one of the `keys` on a volume shows that this system manages it. A
    /// system that takes a volume over may leave an admin key or a changed slot behind, so
    /// these count only if no other recovery key is there.
    fn has_own_key(&self, volume: &Volume, id: VolumeId, keys: &[KeyName]) -> bool {
        let recovery = keys.iter().filter(|key| !key.is_admin());
        let (own_keys, other_keys): (Vec<&KeyName>, Vec<_>) =
            recovery.partition(|key| self.is_own(id, **key));

        let is_intact = |key: &&KeyName| volume.key_status(key.id) != Some(KeyStatus::Changed);
        let has_own_admin_key = || {
            let admin = self.parts.unlocks.availability(volume, id).admin;
            keys.iter().any(|key| admin == AdminKeyStatus::Stored(key.id))
        };

        own_keys.iter().any(is_intact)
            || (other_keys.is_empty() && (!own_keys.is_empty() || has_own_admin_key()))
    }

    /// Returns true if the local state shows that this system created a recovery key.
    fn is_own(&self, id: VolumeId, key: KeyName) -> bool {
        let record = self.record(id, None);
        let verified = record.verification.map(|verification| verification.protector);
        let in_memory = self.keys_in_memory.get(&id).map(|plaintext| plaintext.name.id);

        let spool = &self.parts.spool;
        let mut spooled = spool.waiting().chain(spool.refused());
        // Without a readable receipt, the servers' response decides.
        let has_receipt = || {
            let receipt = spool.escrowed_key(id, key.version);
            matches!(receipt, Ok(Some(escrowed)) if escrowed.protector() == key.id)
        };

        [verified, record.receipt, record.lost, in_memory].contains(&Some(key.id))
            || spooled.any(|entry| entry.sealed.protector() == key.id)
            || has_receipt()
    }

    /// Returns the wait reason of a volume that belongs to another system. A secret that was
    /// supplied for the volume is discarded once the servers have answered.
    pub(super) fn wait_for_owner(&self, volume: &Volume) -> Option<WaitReason> {
        let owner = self.other_owner(volume)?;
        if !self.postpones_encryption && self.delivery_error.is_none() {
            self.parts.unlocks.forget(volume);
        }
        Some(WaitReason::OtherSystem(owner))
    }

    /// Records an administrator's order to replace the keys that are on a volume now.
    ///
    /// # Errors
    /// Fails if the volume's record cannot be saved.
    pub fn take_over(&mut self, volume: &Volume) -> Result<(), ReconcileError> {
        let Some(id) = volume.id else { return Ok(()) };
        let mut record = self.record(id, Some(&volume.path));
        record.taken_over = agent_keys(volume).iter().map(|key| key.id).collect();
        Ok(self.parts.volume_store.put(record)?)
    }
}
