//! Freezes a node, so that an external tool can copy its disk.
//!
//! Nothing in the data directory changes during a freeze. The node leaves a freeze marker there,
//! which becomes part of the copy. A node that starts with the marker may lack entries that it had
//! acknowledged, and cannot vote until it has caught up with a leader (`guard/disk_copy.rs`).
//!
//! Availability takes priority over a freeze: the node resumes writing if the other voters cannot
//! keep the cluster available without it.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::freezer::Freeze;
use super::survey::{Condition, Survey, log_end};
use crate::raft::adapter::consensus::stopped;
use crate::raft::api::RaftError;
use crate::raft::membership::Change;
use crate::raft::node::Node;

/// Maximum duration of a freeze, regardless of the requested duration.
pub const MAX_FREEZE_DURATION: Duration = Duration::from_secs(600);
/// Timeout for all disk writes to stop at the start of a freeze.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which a frozen node checks that the other voters keep the cluster available.
const SERVICE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive failed checks after which a frozen node writes again.
const MAX_FAILED_POLLS: u32 = 2;

/// Guard held by the owner of the current freeze. The freeze ends when the guard is dropped, even
/// if the caller was cancelled.
struct FreezeGuard {
    node: Node,
    _ends: watch::Sender<()>,
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        *self.node.inner.freezer.freeze.lock() = None;
    }
}

impl Node {
    /// Transfers leadership, flushes everything to disk, and freezes the node for up to `at_most`.
    /// The other voters must be able to form a quorum without this node.
    ///
    /// # Errors
    /// Fails if they cannot, or if the node is already frozen. Nothing has changed in that case.
    pub async fn freeze(&self, at_most: Duration) -> Result<(), RaftError> {
        self.check_running()?;
        if self.inner.link.peers.disk_copy.is_copy() {
            // Ending the freeze would remove the freeze marker, which this node needs until it has
            // caught up.
            let reason = "this server was started from a disk copy and has not caught up yet";
            return Err(RaftError::Membership(reason.into()));
        }

        let at_most = at_most.min(MAX_FREEZE_DURATION);
        let (thaw, thawed) = channel();
        let (ends, over) = watch::channel(());
        {
            let mut freeze = self.inner.freezer.freeze.lock();
            if freeze.is_some() {
                return Err(RaftError::Membership("this server is frozen already".into()));
            }
            *freeze = Some(Freeze { thaw: Some(thaw), over: over.clone(), is_interrupted: false });
        }

        self.start_freeze(at_most, thawed, FreezeGuard { node: self.clone(), _ends: ends }).await?;
        tokio::spawn(self.clone().interrupt_if_needed(over));
        Ok(())
    }

    async fn start_freeze(
        &self,
        at_most: Duration,
        thawed: Receiver<()>,
        guard: FreezeGuard,
    ) -> Result<(), RaftError> {
        // This node reports itself as frozen before it surveys the others. If two nodes start a
        // freeze at the same time, at least one of them therefore sees that the other is frozen.
        let survey = self.survey().await;
        if !self.others_serve(&survey, |voter| !voter.frozen) {
            let reason = "the cluster would stop while this server is frozen, because another \
                 server is frozen, sealed or unavailable; see `holdfast cluster status`";
            return Err(RaftError::Membership(reason.into()));
        }

        if self.is_leader() && survey.voters.len() > 1 {
            self.inner.link.change_here(Change::Transfer(None)).await?;
        }

        let (quiesced, quiesced_rx) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name("freeze".to_owned())
            .spawn(move || guard.node.run_freeze(at_most, &thawed, quiesced))
            .map_err(stopped)?;

        match tokio::time::timeout(QUIESCE_TIMEOUT, quiesced_rx).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(RaftError::Membership("the freeze was interrupted".into())),
            Err(_) => {
                Err(RaftError::Membership("timed out waiting for disk writes to stop".into()))
            }
        }
    }

    /// Ends the freeze and waits until the node writes again. Returns false if the node was not
    /// frozen, or has had to write during the freeze.
    pub async fn thaw(&self) -> bool {
        let (mut over, is_interrupted) = {
            let mut freeze = self.inner.freezer.freeze.lock();
            let Some(freeze) = freeze.as_mut() else { return false };
            freeze.thaw = None;
            (freeze.over.clone(), freeze.is_interrupted)
        };

        // No value is ever sent: the wait ends when the sender is dropped.
        drop(over.changed().await);
        !is_interrupted
    }

    fn run_freeze(
        &self,
        at_most: Duration,
        thawed: &Receiver<()>,
        quiesced: tokio::sync::oneshot::Sender<Result<(), RaftError>>,
    ) {
        let view = &self.inner.applied.state_store;
        let data_dir = &self.inner.data_dir;
        let last = self.inner.link.wal.last().map_or(0, |last| last.index);
        let started_at = Instant::now();
        let now = self.inner.link.time.now();

        let flush_result = data_dir
            .mark_frozen(now, last, at_most)
            .map_err(stopped)
            .and_then(|()| view.flush().map_err(stopped));
        if let Err(error) = flush_result {
            // Sending fails only if the caller has stopped waiting.
            drop(quiesced.send(Err(error)));
        } else {
            let pause_guards = (view.pause_writer(), self.inner.freezer.write_barrier.close());
            tracing::info!(at_most = at_most.as_secs(), "frozen: nothing is written to the disk");

            // If the caller has gone away, do not wait for it to end the freeze.
            let is_caller_waiting = quiesced.send(Ok(())).is_ok();
            let mut wakeup =
                if is_caller_waiting { Some(thawed.recv_timeout(at_most)) } else { None };
            drop(pause_guards);

            if wakeup == Some(Ok(())) {
                // A message means that the freeze was interrupted, and the node writes again. Keep
                // the marker until the thaw or the timeout, so that a disk snapshot taken in the
                // meantime is still recognised as a copy.
                wakeup = Some(thawed.recv_timeout(at_most.saturating_sub(started_at.elapsed())));
            }

            if wakeup == Some(Err(RecvTimeoutError::Timeout)) {
                tracing::warn!(
                    seconds = at_most.as_secs(),
                    event = "freeze.timed_out",
                    "the freeze timed out; thawing automatically"
                );
            }
        }

        match data_dir.clear_frozen_marker() {
            Ok(()) => tracing::info!(seconds = started_at.elapsed().as_secs(), "thawed"),
            Err(error) => {
                tracing::error!(
                    %error,
                    event = "freeze.marker_removal_failed",
                    "failed to remove the freeze marker; the next start will wait for a leader"
                );
            }
        }
    }

    /// Returns true if the cluster stays fully available without this node. The other voters that
    /// satisfy `counts` must form a quorum. If any voter is unsealed, one of them must be unsealed
    /// too, so that keys can still be disclosed. Always true for a cluster with one voter.
    fn others_serve(&self, survey: &Survey, counts: impl Fn(&Condition) -> bool) -> bool {
        let own_id = self.inner.identity.id;
        let serves = |id, voter: &Condition| id != own_id && voter.serves && counts(voter);

        let mut unsealed = survey.present().filter(|(_, voter)| voter.unsealed).peekable();
        let discloses =
            unsealed.peek().is_none() || unsealed.any(|(member, voter)| serves(member.id, voter));

        let is_only_server = survey.voters.len() <= 1;
        is_only_server || (survey.has_quorum(serves) && discloses)
    }

    /// Lets the frozen node write again if the other voters stop serving. Runs until then, or until
    /// `over` is closed.
    async fn interrupt_if_needed(self, over: watch::Receiver<()>) {
        let mut failed_polls = 0;
        let mut previous_survey = None::<Survey>;
        while failed_polls < MAX_FAILED_POLLS && over.has_changed().is_ok() {
            tokio::time::sleep(SERVICE_POLL_INTERVAL).await;
            let survey = self.survey().await;

            let serves =
                self.others_serve(&survey, |voter| !is_stalled(voter, previous_survey.as_ref()));
            failed_polls = if serves { 0 } else { failed_polls + 1 };
            previous_survey = Some(survey);
        }

        let mut freeze = self.inner.freezer.freeze.lock();
        let Some(freeze) = freeze.as_mut() else { return };

        // A different channel belongs to a later freeze, which has its own task.
        if !freeze.over.same_channel(&over) {
            return;
        }
        let Some(thaw) = &freeze.thaw else { return };

        if thaw.send(()).is_ok() {
            freeze.is_interrupted = true;
            tracing::warn!(
                event = "freeze.interrupted",
                "the other servers can't keep the cluster available; this server writes again \
                 before its thaw"
            );
        }
    }
}

/// Returns true if the voter had unapplied entries at the previous survey and has applied nothing
/// since. This detects a hanging disk, with which a voter still responds but applies nothing.
fn is_stalled(voter: &Condition, previous_survey: Option<&Survey>) -> bool {
    let Some(previous_survey) = previous_survey else { return false };
    previous_survey.present().any(|(_, earlier)| {
        earlier.process == voter.process
            && earlier.applied_index == voter.applied_index
            && log_end(earlier).index > voter.applied_index
    })
}
