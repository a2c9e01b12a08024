//! Running encryptions. Each takes hours and runs in its own task, so that other work continues in
//! the meantime.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::{Timestamp, VolumeId};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use crate::VolumeError;
use crate::volume::{Progress, UnlockSecret, VolumeProvider};

/// Delay before a failed encryption is retried, unless a user intervenes.
const RETRY_DELAY: Duration = Duration::from_secs(15 * 60);

/// The outcome of an encryption task.
struct EncryptionOutcome {
    volume: VolumeId,
    result: Result<(), VolumeError>,
}

struct Encryption {
    task: AbortHandle,
    progress: Arc<Mutex<Progress>>,
}

/// An encryption that has failed.
struct Failure {
    error: VolumeError,
    /// When the failure was first noticed.
    noticed_at: Option<Timestamp>,
}

/// The set of running and failed encryptions. Dropping it stops them; each can be resumed later.
#[derive(Default)]
pub(super) struct Encryptions {
    tasks: JoinSet<EncryptionOutcome>,
    running: BTreeMap<VolumeId, Encryption>,
    failed: BTreeMap<VolumeId, Failure>,
}

impl Encryptions {
    /// Starts a task that encrypts the rest of a volume.
    pub(super) fn start(
        &mut self,
        provider: Arc<impl VolumeProvider + 'static>,
        path: &Path,
        id: VolumeId,
        unlock: UnlockSecret,
        from: Progress,
    ) {
        let progress = Arc::new(Mutex::new(from));
        let task_progress = Arc::clone(&progress);
        let path = path.to_owned();

        let task = self.tasks.spawn(async move {
            let note_progress = move |progress| *task_progress.lock() = progress;
            let result = match provider.resume_encryption(&path, &unlock, &note_progress).await {
                // The new header could not hold the tokens during the encryption, so `recover`
                // writes them now.
                Ok(()) => provider.recover(&path).await.map(drop),
                Err(error) => Err(error),
            };
            EncryptionOutcome { volume: id, result }
        });

        self.running.insert(id, Encryption { task, progress });
    }

    /// Returns the progress of a volume's encryption, if it is running.
    pub(super) fn progress(&self, id: VolumeId) -> Option<Progress> {
        self.running.get(&id).map(|encryption| *encryption.progress.lock())
    }

    /// Returns the error of the volume's failed encryption; `None` if there is no failure, or the
    /// retry delay has elapsed.
    pub(super) fn failure(&mut self, id: VolumeId, now: Timestamp) -> Option<&VolumeError> {
        let failure = self.failed.get_mut(&id)?;
        let since = failure.noticed_at.get_or_insert(now).as_millis();
        if has_elapsed(since, RETRY_DELAY, now) {
            self.failed.remove(&id);
        }

        self.failed.get(&id).map(|failure| &failure.error)
    }

    /// Allows all failed encryptions to be retried immediately.
    pub(super) fn try_again(&mut self) {
        self.failed.clear();
    }

    /// Waits until an encryption finishes. Never completes if none is running.
    pub(super) async fn next_finished(&mut self) {
        match self.tasks.join_next().await {
            Some(join_result) => self.record_outcome(join_result.ok()),
            None => std::future::pending().await,
        }
    }

    /// Collects the outcomes of finished tasks without waiting.
    pub(super) fn reap_finished(&mut self) {
        while let Some(join_result) = self.tasks.try_join_next() {
            self.record_outcome(join_result.ok());
        }
    }

    fn record_outcome(&mut self, outcome: Option<EncryptionOutcome>) {
        match outcome {
            Some(EncryptionOutcome { volume, result }) => {
                self.running.remove(&volume);
                if let Err(error) = result {
                    self.failed.insert(volume, Failure { error, noticed_at: None });
                }
            }
            // A task that panicked does not return its volume, so every finished task is removed.
            None => self.running.retain(|_, encryption| !encryption.task.is_finished()),
        }
    }
}

/// Returns true if `time` has elapsed since `since_ms`. If the clock was set back, the elapsed time
/// is unknown and the result is true.
pub(super) fn has_elapsed(since_ms: u64, time: Duration, now: Timestamp) -> bool {
    let elapsed_ms = now.as_millis().checked_sub(since_ms);
    elapsed_ms.is_none_or(|elapsed_ms| u128::from(elapsed_ms) >= time.as_millis())
}
