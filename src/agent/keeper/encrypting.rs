//! Encryptions that are under way. Each takes hours and has a task of its own, so that everything else goes on meanwhile.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::domain::{Timestamp, VolumeId};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use crate::VolumeError;
use crate::volume::{Progress, UnlockSecret, VolumeProvider};

/// How long after a failure it is tried again, if nobody does anything about it.
const RETRY_AFTER: Duration = Duration::from_secs(15 * 60);

/// What has become of one.
type Ended = (VolumeId, Result<(), VolumeError>);

struct Encryption {
    task: AbortHandle,
    progress: Arc<Mutex<Progress>>,
}

/// All of them. Dropping this ends them; each can be gone on with.
#[derive(Default)]
pub(super) struct Encryptions {
    tasks: JoinSet<Ended>,
    running: BTreeMap<VolumeId, Encryption>,
    /// Why, and since when that is known.
    failed: BTreeMap<VolumeId, (VolumeError, Option<Timestamp>)>,
}

impl Encryptions {
    /// Encrypts the rest of a volume.
    pub(super) fn start(
        &mut self,
        provider: Arc<impl VolumeProvider + 'static>,
        path: &Path,
        id: VolumeId,
        unlock: UnlockSecret,
        from: Progress,
    ) {
        let progress = Arc::new(Mutex::new(from));
        let (shared, path) = (Arc::clone(&progress), path.to_owned());
        let task = self.tasks.spawn(async move {
            let note = move |progress| *shared.lock() = progress;
            let mut ended = provider.resume_encryption(&path, &unlock, &note).await;
            if ended.is_ok() {
                // What the new header may not have held before, its tokens, it gets now.
                ended = provider.settle(&path).await.map(drop);
            }
            (id, ended)
        });
        self.running.insert(id, Encryption { task, progress });
    }

    /// How far the encryption of a volume is, if it is under way.
    pub(super) fn progress(&self, id: VolumeId) -> Option<Progress> {
        self.running.get(&id).map(|encryption| *encryption.progress.lock())
    }

    /// Why the last one of a volume has failed; `None` if it may be tried again.
    pub(super) fn failure(&mut self, id: VolumeId, now: Timestamp) -> Option<&VolumeError> {
        let (_, since) = self.failed.get_mut(&id)?;
        let since = since.get_or_insert(now).as_millis();
        if has_passed(since, RETRY_AFTER, now) {
            self.failed.remove(&id);
        }
        self.failed.get(&id).map(|(error, _)| error)
    }

    /// Lets all that have failed be tried again at once.
    pub(super) fn try_again(&mut self) {
        self.failed.clear();
    }

    /// Waits until one has ended; for ever, if there is none.
    pub(super) async fn ended(&mut self) {
        match self.tasks.join_next().await {
            Some(ended) => self.note(ended.ok()),
            None => std::future::pending().await,
        }
    }

    /// Takes note of those that have ended.
    pub(super) fn look(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            self.note(ended.ok());
        }
    }

    fn note(&mut self, ended: Option<Ended>) {
        match ended {
            Some((id, outcome)) => {
                self.running.remove(&id);
                if let Err(error) = outcome {
                    self.failed.insert(id, (error, None));
                }
            }
            // It has panicked, and can't say which it was.
            None => self.running.retain(|_, encryption| !encryption.task.is_finished()),
        }
    }
}

/// Whether so much time has passed since then. A clock that was put back says nothing: then it has.
pub(super) fn has_passed(since_ms: u64, time: Duration, now: Timestamp) -> bool {
    let passed = now.as_millis().checked_sub(since_ms);
    passed.is_none_or(|passed| u128::from(passed) >= time.as_millis())
}
