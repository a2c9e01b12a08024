//! Attributes the changes of unlock methods that the agent makes. Every other change is found by
//! the next round, with an unknown author.

use std::path::Path;

use holdfast_core::domain::VolumeId;
use holdfast_proto::v1;

use super::{ReconcileError, Reconciler, UnlockProvider};
use crate::servers::uploader::Servers;
use crate::state::unlock_changes::Author;
use crate::volume::store::VolumeRecord;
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
        // The author must not be named for what has changed since the last round.
        record.observe_unlock_methods(volume, Author::Unknown, self.parts.clock.now());
        if !record.unlock_methods.expect_change_by(author) {
            return Err(ReconcileError::TooManyUnlockChanges);
        }

        Ok(self.parts.volume_store.put(record)?)
    }

    /// Queues the change that the agent has just made: for the author that was saved, or else as an
    /// automatic one. After a failure, the next round finds the change.
    pub(crate) async fn finish_unlock_change(&mut self, path: &Path) {
        let observe = async {
            let volume = self.parts.provider.inspect(path).await?;
            let mut record = self.record(self.id_of(&volume), Some(path));
            record.observe_unlock_methods(&volume, Author::Agent, self.parts.clock.now());
            Ok::<_, ReconcileError>(self.parts.volume_store.put(record)?)
        };

        if let Err(error) = observe.await {
            tracing::warn!(
                path = %path.display(),
                %error,
                event = "agent.unlock_change_postponed",
                "a change of the volume's unlock methods can't be recorded now: a later round \
                 reports it"
            );
        }
    }

    /// Returns the oldest undelivered change of any volume. No other may be sent until it is
    /// delivered, because the servers recognise only the last change when it is repeated.
    pub(crate) fn next_unlock_change(&self) -> Option<(VolumeId, v1::ReportUnlockChangeRequest)> {
        let next = |record: &VolumeRecord| {
            let request = record.unlock_methods.next_request(self.device.id, record.volume)?;
            Some((record.volume, request))
        };

        let requests = self.parts.volume_store.records().filter_map(next);
        requests.min_by_key(|(_, request)| request.detected_at_ms)
    }

    /// Removes a change that the servers have accepted from its volume's queue.
    pub(crate) fn unlock_change_delivered(
        &mut self,
        volume: VolumeId,
        request_id: &str,
    ) -> Result<(), ReconcileError> {
        let mut record = self.record(volume, None);
        record.unlock_methods.delivered(request_id);
        Ok(self.parts.volume_store.put(record)?)
    }
}
