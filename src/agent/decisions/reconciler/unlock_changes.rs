//! Attributes the changes of unlock methods that the agent makes. Every other change is found by
//! the next round, with an unknown author.

use std::path::Path;

use holdfast_core::domain::VolumeId;
use holdfast_proto::v1;

use super::{ReconcileError, Reconciler, UnlockProvider};
use crate::servers::uploader::Servers;
use crate::state::unlock_changes::Author;
use crate::volume::{Change, Volume, VolumeProvider};

impl<P, S, U> Reconciler<P, S, U>
where
    P: VolumeProvider + 'static,
    S: Servers + Sync,
    U: UnlockProvider,
{
    /// Checks a change that is about to be made to the freshly inspected `volume`, and saves its
    /// author. [`Self::finish_unlock_change`] must follow, whether or not the change succeeds.
    ///
    /// # Errors
    /// Fails if the change is not permitted or could not be reported. It must then not be made.
    pub(crate) async fn begin_unlock_change(
        &mut self,
        volume: &Volume,
        change: Change,
        author: Author,
    ) -> Result<(), ReconcileError> {
        self.check_change(volume, change).await?;

        let mut record = self.record(self.id_of(volume), Some(&volume.path));
        // First record any changes since the last round with an unknown author, so that they are
        // not attributed to `author`.
        record.observe_unlock_methods(volume, Author::Unknown, self.parts.clock.now());
        let is_accepted = record.unlock_methods.expect_change_by(author);
        if !is_accepted {
            return Err(ReconcileError::TooManyUnlockChanges);
        }

        self.parts.volume_store.put(record)?;
        Ok(())
    }

    /// Queues the change that the agent has just made. It is attributed to the author that
    /// `begin_unlock_change` saved or, if none was saved, to the agent itself. If queuing fails,
    /// the next round detects the change.
    pub(crate) async fn finish_unlock_change(&mut self, path: &Path) {
        if let Err(error) = self.record_unlock_change(path).await {
            tracing::warn!(
                path = %path.display(),
                %error,
                event = "agent.unlock_change_postponed",
                "a change of the volume's unlock methods can't be recorded now: a later round \
                 reports it"
            );
        }
    }

    /// Inspects a volume, and saves how its unlock methods have changed.
    async fn record_unlock_change(&mut self, path: &Path) -> Result<(), ReconcileError> {
        let volume = self.parts.provider.inspect(path).await?;
        let mut record = self.record(self.id_of(&volume), Some(path));
        record.observe_unlock_methods(&volume, Author::Agent, self.parts.clock.now());
        self.parts.volume_store.put(record)?;
        Ok(())
    }

    /// Returns the oldest undelivered change of any volume. No other change may be sent until this
    /// one is delivered, because the servers detect a duplicate only if it repeats the last change
    /// that they received.
    pub(crate) fn next_unlock_change(&self) -> Option<(VolumeId, v1::ReportUnlockChangeRequest)> {
        self.parts
            .volume_store
            .records()
            .filter_map(|record| {
                let request = record.unlock_methods.next_request(self.device.id, record.volume)?;
                Some((record.volume, request))
            })
            .min_by_key(|(_, request)| request.detected_at_ms)
    }

    /// Removes a change that the servers have accepted from its volume's queue.
    pub(crate) fn unlock_change_delivered(
        &mut self,
        volume: VolumeId,
        request_id: &str,
    ) -> Result<(), ReconcileError> {
        let mut record = self.record(volume, None);
        record.unlock_methods.delivered(request_id);
        self.parts.volume_store.put(record)?;
        Ok(())
    }
}
