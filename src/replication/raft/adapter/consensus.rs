//! The consensus in this layer's words. What it says of itself are openraft's metrics; nothing outside this folder names openraft.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use holdfast_core::domain::NodeId;
use holdfast_state::{Applied, Position};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{
    ClientWriteError, Fatal, LinearizableReadError, RaftError as OpenraftError,
};
use openraft::metrics::RaftServerMetrics;
use openraft::raft::{
    AppendEntriesRequest, ClientWriteResponse, StreamAppendResult, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, WatchReceiverOf};
use openraft::{
    ChangeMembers, OptionalSend, OptionalSync, Raft, RaftMetrics, ReadPolicy, ServerState,
};

use super::batches::Batches;
use super::machine::StateMachine;
use super::types::{LogId, SnapshotMeta, TypeConfig, Vote, position};
use crate::raft::api::{Member, MemberRole, RaftError};
use crate::storage::snapshot::SnapshotFile;

/// What the consensus knows of itself and of the others.
pub(crate) type Metrics = RaftMetrics<TypeConfig>;
/// The part of it that says who leads.
pub(crate) type Leadership = RaftServerMetrics<TypeConfig>;
/// A change of the membership.
pub(crate) type Members = ChangeMembers<u64, Member>;
/// What a candidate asks.
pub(crate) type Candidacy = VoteRequest<TypeConfig>;
/// What a leader sends to be appended.
pub(crate) type Batch = AppendEntriesRequest<TypeConfig>;

/// Why one try to write or to read gave no outcome.
pub(crate) enum Miss {
    /// Nothing was proposed; try again when there is a leader.
    NotProposed,
    /// It may have been proposed; the state machine recognises it when it comes again.
    Unknown,
    /// Trying again would not help.
    Final(RaftError),
}

/// What the consensus says, and a way to wait for news.
pub(crate) struct News<T: OptionalSend + OptionalSync>(WatchReceiverOf<TypeConfig, T>);

impl<T: OptionalSend + OptionalSync> News<T> {
    /// What it says now.
    pub fn now(&self) -> impl Deref<Target = T> + '_ {
        self.0.borrow_watched()
    }

    /// The same; [`News::changed`] waits for what comes after it.
    pub fn newest(&mut self) -> impl Deref<Target = T> + '_ {
        self.0.borrow_and_update()
    }

    /// Waits for news.
    ///
    /// # Errors
    /// If the consensus has stopped: no news will ever come, and who looked again would keep a processor busy with that.
    pub async fn changed(&mut self) -> Result<(), RaftError> {
        self.0.changed().await.map_err(|ended| RaftError::Stopped(ended.to_string()))
    }

    /// Waits for news, or until it is time to look again.
    ///
    /// # Errors
    /// As [`News::changed`].
    pub(crate) async fn changed_within(&mut self, within: Duration) -> Result<(), RaftError> {
        tokio::time::timeout(within, self.changed()).await.unwrap_or(Ok(()))
    }
}

/// The consensus of this node. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    raft: Raft<TypeConfig, StateMachine>,
    batches: Batches,
    metrics: Arc<News<Metrics>>,
    /// Whether it takes part in elections.
    votes: Arc<AtomicBool>,
}

impl Consensus {
    pub(super) fn new(raft: Raft<TypeConfig, StateMachine>) -> Self {
        let metrics = Arc::new(News(raft.metrics()));
        let batches = Batches::start(raft.clone());
        Self { raft, batches, metrics, votes: Arc::new(AtomicBool::new(true)) }
    }

    /// Takes part in elections, or not.
    pub(crate) fn set_voting(&self, votes: bool) {
        self.votes.store(votes, Ordering::Relaxed);
        self.raft.runtime_config().elect(votes);
    }

    fn check_voting(&self) -> Result<(), RaftError> {
        if self.votes.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(stopped(
            "this node starts from a copy, and has no vote before a leader has brought it up to date",
        ))
    }

    /// What it knows now. Nothing changes while this is held: not for longer than a look.
    pub fn now(&self) -> impl Deref<Target = Metrics> + '_ {
        self.metrics.now()
    }

    /// The same, to wait for changes.
    pub(crate) fn news(&self) -> News<Metrics> {
        News(self.raft.metrics())
    }

    /// Who leads, to wait for changes.
    pub fn leadership(&self) -> News<Leadership> {
        News(self.raft.server_metrics())
    }

    /// Whether this node is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }

    /// How long a heartbeat may take.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.raft.config().heartbeat_interval)
    }

    /// Says that it is there, if it leads.
    pub(crate) async fn beat(&self) -> Result<(), RaftError> {
        self.raft.trigger().heartbeat().await.map_err(stopped)
    }

    /// Looks at its timers again and again, or not: without that it neither stands for election nor sends heartbeats by itself.
    pub(crate) fn set_ticking(&self, ticks: bool) {
        self.raft.runtime_config().tick(ticks);
    }

    /// Proposes a command as the leader, and waits until it is applied here.
    pub async fn write(&self, command: Bytes) -> Result<Applied, Miss> {
        self.batches.write(command).await
    }

    /// Asks a quorum whether this node is the leader (ReadIndex, never a lease); returns what a read has to see if it is. The proof is in
    /// `confirm.rs`.
    pub async fn read_index(&self) -> Result<Position, Miss> {
        // Boxed: its future is nested so deep that the compiler gives up on those around it.
        match Box::pin(self.raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Ok((read, _)) => Ok(position(read.log_id())),
            Err(OpenraftError::APIError(
                LinearizableReadError::ForwardToLeader(_)
                | LinearizableReadError::QuorumNotEnough(_),
            )) => Err(Miss::NotProposed),
            Err(OpenraftError::Fatal(fatal)) => {
                Err(Miss::Final(RaftError::Stopped(fatal.to_string())))
            }
        }
    }

    /// Makes a cluster of empty nodes.
    pub async fn initialize(&self, members: Vec<Member>) -> Result<(), RaftError> {
        let members = members.into_iter().map(|member| (member.id.get(), member));
        let members: BTreeMap<u64, Member> = members.collect();
        let made = self.raft.initialize(members).await;
        made.map_err(|error| RaftError::Membership(error.to_string()))
    }

    /// Adds a member without a vote, as the leader; returns the entry.
    pub async fn add_learner(&self, member: Member) -> Result<LogId, RaftError> {
        entry_of(self.raft.add_learner(member.id.get(), member, false).await)
    }

    /// Changes the membership as the leader; returns the entry.
    pub(crate) async fn change_members(&self, change: Members) -> Result<LogId, RaftError> {
        entry_of(self.raft.change_membership(change, false).await)
    }

    /// Hands leadership to a voter. Who leads then is seen later.
    pub(crate) async fn hand_over(&self, to: NodeId) -> Result<(), RaftError> {
        self.raft.trigger().transfer_leader(to.get()).await.map_err(stopped)
    }

    /// Takes the word of the leader by `vote` that it hands over: its lease is over, and `to` stands for election. Says why not, if
    /// that is refused.
    pub(crate) async fn handed_over(
        &self,
        vote: Vote,
        to: u64,
        last: Option<LogId>,
    ) -> Result<Option<String>, RaftError> {
        self.check_voting()?;
        let answer = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, to, last));
        Ok(answer.await.map_err(stopped)?.err().map(|error| error.to_string()))
    }

    /// Stands for election, if a pre-vote says that it would be elected.
    pub(crate) async fn stand(&self) -> Result<(), RaftError> {
        self.check_voting()?;
        self.raft.trigger().elect(true).await.map_err(stopped)
    }

    /// Has the leader find out anew where the log of a member ends, which has lost the end of it.
    pub(crate) async fn allow_revert(&self, member: NodeId) -> bool {
        let allowed = self.raft.trigger().allow_next_revert(&member.get(), true).await;
        matches!(allowed, Ok(Ok(())))
    }

    /// Answers a candidate.
    pub async fn vote(&self, request: Candidacy) -> Result<VoteResponse<TypeConfig>, RaftError> {
        self.check_voting()?;
        self.raft.vote(request).await.map_err(stopped)
    }

    /// Says whether a vote would be granted.
    pub async fn pre_vote(
        &self,
        request: Candidacy,
    ) -> Result<VoteResponse<TypeConfig>, RaftError> {
        self.check_voting()?;
        self.raft.pre_vote(request).await.map_err(stopped)
    }

    /// Appends what a leader sends, and answers each batch in order.
    pub fn append(
        &self,
        batches: impl Stream<Item = Batch> + Send + 'static,
    ) -> impl Stream<Item = Result<StreamAppendResult<TypeConfig>, Fatal<TypeConfig>>> + Send + 'static
    {
        self.raft.stream_append(batches)
    }

    /// Installs a snapshot that the leader by `vote` has sent; returns this node's vote.
    pub async fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<Vote, RaftError> {
        let snapshot: SnapshotOf<TypeConfig, SnapshotFile> =
            openraft::storage::Snapshot { meta, snapshot: file };
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        installed.map(|response| response.vote).map_err(stopped)
    }

    /// Tells it that there is a new snapshot.
    pub(crate) async fn snapshot_taken(&self) -> Result<(), RaftError> {
        self.raft.trigger().snapshot().await.map_err(stopped)
    }

    /// Stops taking part.
    pub async fn shutdown(&self) -> Result<(), RaftError> {
        self.raft.shutdown().await.map_err(stopped)
    }
}

/// Time since a leader last had proof of a quorum; `None` if it never had, or does not lead.
pub(crate) fn quorum_age(metrics: &Metrics) -> Option<Duration> {
    if metrics.current_leader != Some(metrics.id) {
        return None;
    }
    // The only voter is its own quorum.
    if metrics.membership_config.voter_ids().all(|voter| voter == metrics.id) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.as_ref().map(|at| openraft::Instant::elapsed(&**at))
}

/// Time since each other member last answered this leader; those that never did are left out.
pub(crate) fn last_answers(metrics: &Metrics) -> impl Iterator<Item = (u64, Duration)> {
    let all = metrics.heartbeat.iter().flatten();
    all.filter_map(|(id, at)| Some((*id, openraft::Instant::elapsed(&**at.as_ref()?))))
}

/// How a node takes part, as it says itself.
pub fn role(metrics: &Metrics) -> MemberRole {
    match metrics.state {
        ServerState::Leader => MemberRole::Leader,
        ServerState::Candidate => MemberRole::Candidate,
        ServerState::Learner => MemberRole::Learner,
        _ => MemberRole::Follower,
    }
}

pub fn stopped(error: impl std::fmt::Display) -> RaftError {
    RaftError::Stopped(error.to_string())
}

/// The entry of a change of members, or why there is none.
fn entry_of(
    changed: Result<
        ClientWriteResponse<TypeConfig>,
        OpenraftError<TypeConfig, ClientWriteError<TypeConfig>>,
    >,
) -> Result<LogId, RaftError> {
    match changed {
        Ok(response) => Ok(response.log_id),
        Err(OpenraftError::Fatal(fatal)) => Err(stopped(fatal)),
        Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
            Err(RaftError::NoLeader)
        }
        Err(OpenraftError::APIError(error)) => Err(RaftError::Membership(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::WatchSender as _;
    use openraft::type_config::TypeConfigExt as _;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_news_of_a_consensus_that_has_ended_is_told_so() {
        const WITHIN: Duration = Duration::from_millis(50);
        let (sender, news) = TypeConfig::watch_channel(1);
        let mut news = News(news);
        let began = Instant::now();
        assert_eq!(news.changed_within(WITHIN).await, Ok(()));
        assert_eq!(began.elapsed(), WITHIN);
        sender.send(2).unwrap();
        assert_eq!(news.changed_within(WITHIN).await, Ok(()));
        assert_eq!(began.elapsed(), WITHIN);
        drop(sender);
        let told = news.changed_within(WITHIN).await;
        assert!(matches!(told, Err(RaftError::Stopped(_))), "{told:?}");
    }
}
