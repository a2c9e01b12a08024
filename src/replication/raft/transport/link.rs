//! Routes requests from this node to the leader: locally if this node is the leader, otherwise over
//! one network hop.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::{Applied, Position, codec};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::peers::{ConnectionClass, Peers};
use crate::raft::adapter::consensus::{AttemptError, Consensus};
use crate::raft::adapter::types::position;
use crate::raft::adapter::wire::log_id_from_wire;
use crate::raft::api::{Member, RaftError, Refusal};
use crate::raft::applied::AppliedState;
use crate::raft::reads::confirm::LogicalTime;
use crate::raft::time::TimeGuard;
use crate::raft::writes::forward::{ForwardFailure, Forwarder, refusal_to_wire};
use crate::storage::wal::{MAX_ENTRY_BYTES, Space, Wal};

/// Total time allowed for a proposal, after which its outcome is reported as unknown.
pub(crate) const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a linearizable read to obtain its read index.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for a leadership change before the next retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Finds the leader and sends requests to it.
pub(crate) struct LeaderLink {
    pub(crate) raft: Consensus,
    pub(crate) peers: Arc<Peers>,
    pub(crate) wal: Wal,
    pub(crate) applied: Arc<AppliedState>,
    /// Lock that serialises membership changes on the leader.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
    pub(crate) time: TimeGuard,
    /// The snapshot scheduling state that this node reports to the other members.
    pub(crate) snapshot_turn: Mutex<pb::SnapshotTurn>,
    /// Whether this node has transferred leadership because of a disk stall. Until the disk
    /// responds, it cannot even record the new leader.
    pub(crate) disk_stalled: watch::Sender<bool>,
    forwarder: Forwarder,
    #[cfg(any(test, feature = "testing"))]
    pub(crate) staged: crate::raft::staged::TestHooks,
}

impl LeaderLink {
    pub(crate) fn new(
        raft: Consensus,
        peers: Arc<Peers>,
        wal: Wal,
        applied: Arc<AppliedState>,
        time: TimeGuard,
    ) -> Self {
        let forwarder = Forwarder::new(peers.clone());
        let membership_lock = tokio::sync::Mutex::default();
        Self {
            raft,
            peers,
            wal,
            applied,
            membership_lock,
            time,
            snapshot_turn: Mutex::default(),
            disk_stalled: watch::Sender::new(false),
            forwarder,
            #[cfg(any(test, feature = "testing"))]
            staged: Default::default(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.peers.identity().id
    }

    /// Returns the leader as known to this node. A leader on the deny-list is ignored, because the
    /// other nodes no longer follow it.
    pub(crate) fn leader(&self) -> Option<Member> {
        let metrics = self.raft.current_metrics();
        let leader = metrics.current_leader?;
        let leader = metrics.membership_config.get_node(&leader).cloned()?;
        if self.peers.is_denied(leader.id) { None } else { Some(leader) }
    }

    /// Returns true if the WAL or the state store has too little disk space for commands (I9).
    pub(crate) fn disk_low(&self) -> bool {
        self.wal.space() == Space::Low || self.applied.state_store.is_disk_full()
    }

    /// Returns true if the node has a cluster membership.
    pub(crate) fn initialized(&self) -> bool {
        let metrics = self.raft.current_metrics();
        metrics.membership_config.nodes().next().is_some()
    }

    /// Proposes an encoded command locally or through the leader, and retries until the deadline.
    /// Retries are safe, because the state machine deduplicates commands.
    pub(crate) async fn propose(&self, command: Bytes) -> Result<Applied, RaftError> {
        match self.retry(PROPOSE_TIMEOUT, || self.propose_once(command.clone())).await? {
            RetryOutcome::Done(applied) => Ok(applied),
            RetryOutcome::Failed { error, maybe_proposed } => {
                Err(proposal_error(error, maybe_proposed))
            }
            RetryOutcome::TimedOut { maybe_proposed } => {
                Err(proposal_error(RaftError::NoLeader, maybe_proposed))
            }
        }
    }

    async fn propose_once(&self, command: Bytes) -> Result<Applied, AttemptError> {
        match self.leader() {
            None => Err(AttemptError::NotProposed),
            Some(leader) if leader.id == self.id() => self.propose_here(command).await,
            Some(leader) => {
                self.forwarder.forward(&leader, command).await.map_err(|failure| match failure {
                    ForwardFailure::NotLeader => AttemptError::NotProposed,
                    ForwardFailure::Unknown => AttemptError::Unknown,
                    ForwardFailure::Refused(error) => AttemptError::Final(error),
                })
            }
        }
    }

    /// Proposes a command as the leader, after checking disk space, timestamp, size and version.
    async fn propose_here(&self, command: Bytes) -> Result<Applied, AttemptError> {
        if self.disk_low() {
            return Err(AttemptError::Final(RaftError::Refused(Refusal::DiskLow)));
        }

        self.time.wait_for_comparison_after_jump().await;
        self.time
            .check(&command)
            .map_err(|refusal| AttemptError::Final(RaftError::Refused(refusal)))?;

        let reading = self.time.reading(self.applied.elapsed_ms());
        let command = codec::with_clock_reading(&command, reading);
        // Check the size here, because another node may forward a command of any size. An oversized
        // entry would make the append fail, which openraft treats as fatal.
        if command.len() > MAX_ENTRY_BYTES {
            return Err(AttemptError::Final(RaftError::Refused(Refusal::TooLarge)));
        }

        let _no_joins = self.check_entry(&command).await?;
        #[cfg(any(test, feature = "testing"))]
        if let Some(answer) = Box::pin(self.staged.write(self, &command)).await {
            return answer;
        }

        self.raft.write(command).await
    }

    /// Proposes a command that another node has forwarded, or returns the reason for not doing so.
    /// Never forwards the command again.
    pub(crate) async fn propose_forwarded(
        &self,
        command: Bytes,
    ) -> Result<Applied, pb::ForwardError> {
        use pb::forward_error::Kind;

        let kind = match self.propose_here(command).await {
            Ok(applied) => return Ok(applied),
            Err(AttemptError::NotProposed) => Kind::NotLeader,
            Err(AttemptError::Final(RaftError::Refused(refusal))) => {
                let (refusal, old_member) = refusal_to_wire(refusal);
                let kind = Kind::Refused.into();
                return Err(pb::ForwardError { kind, refusal: refusal.into(), old_member });
            }
            Err(AttemptError::Unknown | AttemptError::Final(_)) => Kind::OutcomeUnknown,
        };
        Err(pb::ForwardError { kind: kind.into(), ..Default::default() })
    }

    /// Returns a log position that covers every write acknowledged before this call.
    pub(crate) async fn read_index(&self) -> Result<Position, RaftError> {
        match self.retry(READ_TIMEOUT, || self.read_index_once()).await? {
            RetryOutcome::Done(position) => Ok(position),
            RetryOutcome::Failed { error, .. } => Err(error),
            RetryOutcome::TimedOut { .. } => Err(RaftError::NoLeader),
        }
    }

    async fn read_index_once(&self) -> Result<Position, AttemptError> {
        match self.leader() {
            None => Err(AttemptError::NotProposed),
            Some(leader) if leader.id == self.id() => self.read_index_here().await,
            Some(leader) => {
                let mut client = self
                    .peers
                    .client(&leader, ConnectionClass::Forward)
                    .map_err(AttemptError::Final)?;

                let response = client
                    .read_index(pb::ReadIndexRequest {})
                    .await
                    .map_err(|_| AttemptError::NotProposed)?
                    .into_inner();
                let id = response.log_id.ok_or(AttemptError::NotProposed)?;
                Ok(position(&log_id_from_wire(id)))
            }
        }
    }

    async fn read_index_here(&self) -> Result<Position, AttemptError> {
        if bug_injection::is(InjectedBug::LocalRead) {
            return self.applied.meta().position.ok_or(AttemptError::NotProposed);
        }

        #[cfg(any(test, feature = "testing"))]
        Box::pin(self.staged.read(self)).await?;

        let read_began = LogicalTime::now();
        let read = self.raft.read_index().await?;

        let voters =
            self.raft.current_metrics().membership_config.membership().get_joint_config().clone();
        let confirmation =
            self.peers.confirmations.wait_for_quorum(self.id(), read.term, read_began, &voters);

        // After a timeout the read starts again, because the set of voters may have changed by
        // then.
        let timeout = self.peers.round_trips.extend(self.raft.heartbeat_interval());
        tokio::time::timeout(timeout, confirmation).await.map_err(|_| AttemptError::NotProposed)?;
        Ok(read)
    }

    /// Returns a log position that covers all previously committed entries, or `None` if this node
    /// is not confirmed as the leader.
    pub(crate) async fn read_index_as_leader(&self) -> Option<Position> {
        self.read_index_here().await.ok()
    }

    /// Retries `attempt` until it produces a result or the deadline passes. An attempt is cancelled
    /// when the leader changes, because a paused or partitioned leader may never respond.
    async fn retry<T, Fut>(
        &self,
        within: Duration,
        attempt: impl Fn() -> Fut,
    ) -> Result<RetryOutcome<T>, RaftError>
    where
        Fut: Future<Output = Result<T, AttemptError>>,
    {
        if !self.initialized() {
            return Err(RaftError::NotInitialised);
        }

        let deadline = Instant::now() + within;
        let mut maybe_proposed = false;
        let mut disk_stalled = self.disk_stalled.subscribe();
        loop {
            // While this node's disk is stalled, fail at once, because another server can serve the
            // request immediately.
            if *disk_stalled.borrow_and_update() {
                return Ok(RetryOutcome::Failed { error: RaftError::NoLeader, maybe_proposed });
            }

            // Mark the current leadership as seen. Otherwise `changed_within` below would return
            // immediately, and a proposal without a leader would be retried without any delay.
            let mut leadership = self.raft.watch_leadership();
            leadership.current_and_mark_seen();
            let leader = self.leader_id();
            tokio::select! {
                biased;
                result = attempt() => match result {
                    Ok(answer) => return Ok(RetryOutcome::Done(answer)),
                    Err(AttemptError::Final(error)) => {
                        return Ok(RetryOutcome::Failed { error, maybe_proposed });
                    }
                    Err(AttemptError::NotProposed) => {}
                    Err(AttemptError::Unknown) => maybe_proposed = true,
                },
                () = self.wait_for_other_leader(leader) => maybe_proposed = true,
                () = tokio::time::sleep_until(deadline) => maybe_proposed = true,
                _ = disk_stalled.changed() => {
                    maybe_proposed = true;
                    continue;
                }
            }

            if Instant::now() >= deadline {
                return Ok(RetryOutcome::TimedOut { maybe_proposed });
            }
            // Retry after a leadership change or after the delay, whichever comes first.
            if let Err(error) = leadership.changed_within(RETRY_DELAY).await {
                return Ok(RetryOutcome::Failed { error, maybe_proposed });
            }
        }
    }

    fn leader_id(&self) -> Option<u64> {
        self.raft.current_metrics().current_leader
    }

    /// Returns once a node other than `leader` is the leader.
    async fn wait_for_other_leader(&self, leader: Option<u64>) {
        let mut leadership = self.raft.watch_leadership();
        loop {
            leadership.current_and_mark_seen();
            let current = self.leader_id();
            if current.is_some() && current != leader {
                return;
            }

            if leadership.changed().await.is_err() {
                // Openraft has stopped. The attempt that runs concurrently in `retry` reports that
                // error, so this future never completes.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Returns the error to report for a failed proposal. If an earlier attempt may have been proposed,
/// the outcome is unknown regardless of the last error.
fn proposal_error(error: RaftError, maybe_proposed: bool) -> RaftError {
    if maybe_proposed { RaftError::OutcomeUnknown } else { error }
}

/// The result of retrying a proposal or read index request until its deadline.
enum RetryOutcome<T> {
    Done(T),
    /// The retries ended with a non-retryable error.
    Failed {
        /// The error of the last attempt.
        error: RaftError,
        /// Whether an earlier attempt may have been proposed.
        maybe_proposed: bool,
    },
    TimedOut {
        /// Whether an abandoned attempt may have been proposed.
        maybe_proposed: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_after_a_possibly_proposed_attempt_is_an_unknown_outcome() {
        let refused = RaftError::Refused(Refusal::DiskLow);
        assert_eq!(proposal_error(refused.clone(), false), refused);
        assert_eq!(proposal_error(refused, true), RaftError::OutcomeUnknown);
        assert_eq!(proposal_error(RaftError::NoLeader, true), RaftError::OutcomeUnknown);
    }
}
