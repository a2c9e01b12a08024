//! Follows a volume whose id was changed (`cryptsetup luksUUID --uuid`).
//!
//! The boot prompt shows the new id, so the volume needs a key under that id. The admin key of the
//! earlier id serves as the first secret, and the usual steps then replace both earlier keys.

use holdfast_core::domain::VolumeId;

use super::{ReconcileError, Reconciler, UnlockProvider};
use crate::VolumeError;
use crate::servers::uploader::Servers;
use crate::volume::store::RotationCause;
use crate::volume::{Volume, VolumeProvider};

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Returns the time, in milliseconds, until which a disclosed key of the volume's earlier id
    /// stays on the volume so that the user can set a new passphrase. The servers do not start this
    /// waiting period for an id that is no longer reported, so the agent computes it if necessary.
    pub(crate) fn earlier_key_deferred_until(&self, volume: &Volume) -> Option<u64> {
        let earlier_record = self.parts.volume_store.find_under_earlier_id(volume)?;
        if let Some(until) = self.deferred_until(earlier_record) {
            return Some(until);
        }

        let due = earlier_record.rotation_due?;
        if !earlier_record.is_rotation_due() || due.cause != RotationCause::Servers {
            return None;
        }

        let rules = self.parts.servers.policy()?.rules;
        let hours = rules.effective_disclosed_key_hours();
        let until = due.since_ms.saturating_add(u64::from(hours) * 3_600_000);

        let is_waiting = self.parts.clock.now().as_millis() < until;
        is_waiting.then_some(until)
    }

    /// Takes over a volume that has one of this agent's keys under another id. Anybody could have
    /// written the id in a token, so there are two checks: the key's slot must match the recorded
    /// verification, and the admin key must unlock the volume.
    pub(super) async fn follow_changed_id(
        &mut self,
        volume: &Volume,
        id: VolumeId,
    ) -> Result<(), ReconcileError> {
        let Some(earlier_record) = self.parts.volume_store.find_under_earlier_id(volume).cloned()
        else {
            return Ok(());
        };
        let Some(verification) = &earlier_record.verification else { return Ok(()) };
        if P::ENFORCES_POLICY {
            return Ok(());
        }

        let fingerprint =
            self.parts.provider.fingerprint(&volume.path, verification.protector).await?;
        if hex::encode(fingerprint.as_bytes()) != verification.fingerprint {
            return Ok(());
        }

        if self.parts.volume_store.get(id).is_none() {
            tracing::info!(
                path = %volume.path.display(),
                from = %earlier_record.volume,
                to = %id,
                "the id of a volume has changed: escrowing a key under the new id"
            );

            let mut record = self.record(id, Some(&volume.path));
            record.unlock_methods = earlier_record.unlock_methods.without_pending();
            record.tpm = earlier_record.tpm.clone();
            self.parts.volume_store.put(record)?;
        }

        if self.other_owner(volume).is_some() {
            self.take_over(volume)?;
        }

        // Do not replace the earlier key yet if it may be disclosed: a user who has forgotten the
        // passphrase still needs it. The agent learns of a disclosure only from the response to a
        // report, so it also waits until a report was accepted.
        if self.report != Some(Ok(())) || self.earlier_key_deferred_until(volume).is_some() {
            return Ok(());
        }

        let unlocks = &self.parts.unlocks;
        let earlier_volume = Volume { id: Some(earlier_record.volume), ..volume.clone() };
        if !unlocks.availability(volume, id).can_unlock
            && let Some(admin_key) = unlocks.unlock_secret(&earlier_volume).await?
        {
            match self.parts.provider.test_secret(&volume.path, &admin_key).await {
                Ok(()) => unlocks.hold_local_secret(volume, admin_key),
                // The volume waits for a secret, like any other without an admin key.
                Err(VolumeError::WrongSecret { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Ok(())
    }
}
