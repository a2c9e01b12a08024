//! Sends a key again that the servers have lost, because they were restored from an older backup.
//! This needs no secret, and does not change the volume.

use holdfast_core::domain::{KeyVersion, VolumeId};

use super::{ReconcileError, Reconciler, UnlockProvider};
use crate::servers::uploader::Servers;
use crate::volume::{KeyName, VolumeProvider};

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Spools the kept request of the key that is verified on a volume, if the servers' `newest`
    /// key is older. Returns true if it did.
    pub(super) fn resend_if_lost(
        &mut self,
        volume: VolumeId,
        newest: Option<KeyName>,
    ) -> Result<bool, ReconcileError> {
        let mut record = self.record(volume, None);
        let on_servers = newest.map_or(KeyVersion::NONE, |newest| newest.version);
        let lost = record
            .verification
            .as_ref()
            .filter(|verification| verification.version > on_servers.get());
        let Some(key) = lost.map(|verification| verification.protector) else { return Ok(false) };

        // After a rejection, the next attempt follows a restart: a later restore may have the
        // epoch.
        if newest.is_some_and(|newest| newest.id == key) || self.resend_attempts.contains(&key) {
            return Ok(false);
        }

        let kept = self.parts.spool.kept(volume, key);
        // Another cluster would store a key that it can never decrypt.
        let Some(sealed) = kept.filter(|sealed| self.parts.servers.is_cluster(sealed.cluster()))
        else {
            self.resend_attempts.insert(key);
            return Ok(false);
        };

        let now = self.parts.clock.now();
        // The volume counts as unprotected until the new receipt arrives.
        record.lose_receipt(newest.map(|newest| newest.id));
        record.resent = Some(key);
        self.parts.volume_store.put(record)?;

        self.parts.spool.put_escrow(&sealed, now)?;
        self.resend_attempts.insert(key);

        tracing::warn!(
            %volume,
            key = %key.prefix(),
            version = %sealed.version(),
            event = "agent.key_resent",
            "the servers lack the key that opens the volume: sending it again"
        );
        Ok(true)
    }

    /// Records the receipt of a key if it was sent again, and returns true in that case. The key
    /// keeps its age and any pending rotation.
    pub(super) fn record_resent(
        &mut self,
        volume: VolumeId,
        key: KeyName,
    ) -> Result<bool, ReconcileError> {
        let mut record = self.record(volume, None);
        if record.resent.take() != Some(key.id) {
            return Ok(false);
        }

        record.restore_receipt(key);
        let description =
            "the servers had lost its key, and the agent has sent it again".to_owned();
        record.set_last_event(description, self.parts.clock.now());
        self.parts.volume_store.put(record)?;

        self.resend_attempts.remove(&key.id);
        Ok(true)
    }
}
