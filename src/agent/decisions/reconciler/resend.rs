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
    /// Spools the stored escrow request of the volume's verified key again, if the servers'
    /// `newest` key is older than the verified key. Returns true if the request was spooled.
    pub(super) fn resend_if_lost(
        &mut self,
        volume: VolumeId,
        newest: Option<KeyName>,
    ) -> Result<bool, ReconcileError> {
        let mut record = self.record(volume, None);
        let Some(verification) = &record.verification else { return Ok(false) };
        let key = verification.protector;
        let server_version = newest.map_or(KeyVersion::NONE, |newest| newest.version);
        if verification.version <= server_version.get() {
            return Ok(false);
        }

        // A key that the servers have rejected is tried again only after the agent restarts. By
        // then they may have been restored from a backup that has the key's escrow epoch.
        if newest.is_some_and(|newest| newest.id == key) || self.resend_attempts.contains(&key) {
            return Ok(false);
        }

        let kept_request = self.parts.spool.kept(volume, key);
        // Send the request only to the cluster that it was encrypted for. Any other cluster would
        // store a key that it can never decrypt.
        let Some(sealed) =
            kept_request.filter(|sealed| self.parts.servers.is_cluster(sealed.cluster()))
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
    pub(super) fn record_if_resent(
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
