//! The way from this node to whoever leads: local if it is this one, one hop over the network if not.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::domain::NodeId;
use holdfast_core::planted::{self, Plant};
use holdfast_proto::peer::v1 as pb;
use holdfast_state::{Applied, Position};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::adapter::consensus::{Consensus, Miss};
use super::adapter::types::position;
use super::adapter::wire::log_id_from_wire;
use super::api::{Member, RaftError, Refusal};
use super::applied::AppliedState;
use super::confirm::Moment;
use super::forward::{ForwardFailure, Forwarder, refusal_to_wire};
use super::peers::{Lane, Peers};
use super::time::TimeGuard;
use crate::storage::wal::{ENTRY_BYTES, Space, Wal};

/// How long a proposal may take in all before its outcome is called unknown.
pub(crate) const PROPOSE_DEADLINE: Duration = Duration::from_secs(5);
/// How long a linearizable read may wait for its index.
pub(crate) const READ_DEADLINE: Duration = Duration::from_secs(3);
/// How long to wait for news of a leader before trying again all the same.
const LEADER_NEWS: Duration = Duration::from_millis(50);

/// Finds the leader and talks to it.
pub(crate) struct LeaderLink {
    pub raft: Consensus,
    pub(crate) peers: Arc<Peers>,
    pub wal: Wal,
    pub applied: Arc<AppliedState>,
    /// Held while members are added or removed.
    pub(crate) changing: tokio::sync::Mutex<()>,
    pub time: TimeGuard,
    /// What this node tells the others of its next snapshot.
    pub turn: Mutex<pb::SnapshotTurn>,
    /// Whether this node has given leadership away because its disk hangs. Until the disk answers it can't even note who leads.
    pub(crate) stands_still: watch::Sender<bool>,
    forwarder: Forwarder,
    #[cfg(any(test, feature = "testing"))]
    pub staged: super::staged::Staged,
}

impl LeaderLink {
    pub fn new(
        raft: Consensus,
        peers: Arc<Peers>,
        wal: Wal,
        applied: Arc<AppliedState>,
        time: TimeGuard,
    ) -> Self {
        let forwarder = Forwarder::new(peers.clone());
        let changing = tokio::sync::Mutex::default();
        Self {
            raft,
            peers,
            wal,
            applied,
            changing,
            time,
            turn: Mutex::default(),
            stands_still: watch::Sender::new(false),
            forwarder,
            #[cfg(any(test, feature = "testing"))]
            staged: Default::default(),
        }
    }

    /// This node's own id.
    pub fn id(&self) -> NodeId {
        self.peers.identity().id
    }

    /// Who leads, as far as this node knows. A denied leader is none: the others follow it no more.
    pub fn leader(&self) -> Option<Member> {
        let metrics = self.raft.now();
        let leader = metrics.current_leader?;
        let leader = metrics.membership_config.get_node(&leader).cloned()?;
        (!self.peers.is_denied(leader.id)).then_some(leader)
    }

    /// I9: whether the disk has too little room for commands, in the log or in the view.
    pub fn disk_low(&self) -> bool {
        self.wal.space() == Space::Low || self.applied.view.starved()
    }

    /// Whether the node is a member of anything.
    pub fn initialized(&self) -> bool {
        let metrics = self.raft.now();
        metrics.membership_config.nodes().next().is_some()
    }

    /// Proposes an encoded command here or at the leader, again and again until the deadline: the state machine
    /// recognises a command that it has seen.
    pub async fn propose(&self, command: Bytes) -> Result<Applied, RaftError> {
        match self.until(PROPOSE_DEADLINE, || self.propose_once(command.clone())).await? {
            Ending::Answer(applied) => Ok(applied),
            Ending::Failed { error, in_doubt } => Err(told(error, in_doubt)),
            Ending::TooLate { in_doubt } => Err(told(RaftError::NoLeader, in_doubt)),
        }
    }

    async fn propose_once(&self, command: Bytes) -> Result<Applied, Miss> {
        match self.leader() {
            None => Err(Miss::NotProposed),
            Some(leader) if leader.id == self.id() => self.propose_here(command).await,
            Some(leader) => {
                self.forwarder.forward(&leader, command).await.map_err(|failure| match failure {
                    ForwardFailure::NotLeader => Miss::NotProposed,
                    ForwardFailure::Unknown => Miss::Unknown,
                    ForwardFailure::Refused(error) => Miss::Final(error),
                })
            }
        }
    }

    async fn propose_here(&self, command: Bytes) -> Result<Applied, Miss> {
        self.check_version(&command).await?;
        self.propose_known(command).await
    }

    /// Proposes a command of a version that all members know.
    pub(super) async fn propose_known(&self, command: Bytes) -> Result<Applied, Miss> {
        if self.disk_low() {
            return Err(Miss::Final(RaftError::Refused(Refusal::DiskLow)));
        }
        // openraft takes a failed append for the end of the node, and another node may forward anything.
        if command.len() > ENTRY_BYTES {
            return Err(Miss::Final(RaftError::Refused(Refusal::TooLarge)));
        }
        self.time.check(&command).map_err(|refusal| Miss::Final(RaftError::Refused(refusal)))?;
        #[cfg(any(test, feature = "testing"))]
        if let Some(answer) = Box::pin(self.staged.write(self, &command)).await {
            return answer;
        }
        self.raft.write(command).await
    }

    /// For a command that another node forwarded: proposes it here or says why not; never forwards it again.
    pub async fn propose_forwarded(&self, command: Bytes) -> Result<Applied, pb::ForwardError> {
        use pb::forward_error::Kind;
        let refuse = |kind: Kind, message: String| pb::ForwardError {
            kind: kind.into(),
            leader_id: self.leader().map_or(0, |leader| leader.id.get()),
            message,
            refusal: pb::forward_error::Refusal::Unspecified.into(),
            old_member: 0,
        };
        match self.propose_here(command).await {
            Ok(applied) => Ok(applied),
            Err(Miss::NotProposed) => {
                Err(refuse(Kind::NotLeader, "this node does not lead".into()))
            }
            Err(Miss::Unknown) => Err(refuse(Kind::OutcomeUnknown, String::new())),
            Err(Miss::Final(RaftError::Refused(refusal))) => {
                let error = refuse(Kind::Refused, refusal.to_string());
                let (refusal, old_member) = refusal_to_wire(refusal);
                Err(pb::ForwardError { refusal: refusal.into(), old_member, ..error })
            }
            Err(Miss::Final(error)) => Err(refuse(Kind::OutcomeUnknown, error.to_string())),
        }
    }

    /// An index that covers every write acknowledged before the call.
    pub async fn read_index(&self) -> Result<Position, RaftError> {
        match self.until(READ_DEADLINE, || self.read_index_once()).await? {
            Ending::Answer(position) => Ok(position),
            Ending::Failed { error, .. } => Err(error),
            Ending::TooLate { .. } => Err(RaftError::NoLeader),
        }
    }

    async fn read_index_once(&self) -> Result<Position, Miss> {
        match self.leader() {
            None => Err(Miss::NotProposed),
            Some(leader) if leader.id == self.id() => self.read_index_here().await,
            Some(leader) => {
                let mut client = self.peers.client(&leader, Lane::Forward).map_err(Miss::Final)?;
                let call = client.read_index(pb::ReadIndexRequest {});
                let response = call.await.map_err(|_| Miss::NotProposed)?.into_inner();
                let id = response.log_id.ok_or(Miss::NotProposed)?;
                Ok(position(&log_id_from_wire(id)))
            }
        }
    }

    async fn read_index_here(&self) -> Result<Position, Miss> {
        if planted::is(Plant::LocalRead) {
            return self.applied.heads().position.ok_or(Miss::NotProposed);
        }
        #[cfg(any(test, feature = "testing"))]
        Box::pin(self.staged.read(self)).await?;
        let asked = Moment::now();
        let read = self.raft.read_index().await?;
        let voters = self.raft.now().membership_config.membership().get_joint_config().clone();
        let confirmed =
            self.peers.confirmations.by_a_quorum((self.id(), read.term), asked, &voters);
        // If that takes longer the read begins anew: the voters may be others by then.
        let confirmed = tokio::time::timeout(self.raft.heartbeat(), confirmed).await;
        confirmed.map(|()| read).map_err(|_| Miss::NotProposed)
    }

    /// An index that covers all that was committed before, if this node leads.
    pub(crate) async fn read_index_as_leader(&self) -> Option<Position> {
        self.read_index_here().await.ok()
    }

    /// Tries until there is an answer or the deadline has passed. A try is given up when somebody else leads, since a
    /// leader that is paused or cut off may never answer.
    async fn until<T, Fut>(
        &self,
        within: Duration,
        attempt: impl Fn() -> Fut,
    ) -> Result<Ending<T>, RaftError>
    where
        Fut: Future<Output = Result<T, Miss>>,
    {
        if !self.initialized() {
            return Err(RaftError::NotInitialised);
        }
        let deadline = Instant::now() + within;
        let mut in_doubt = false;
        let mut stands_still = self.stands_still.subscribe();
        loop {
            // Another server does it at once.
            if *stands_still.borrow_and_update() {
                return Ok(Ending::Failed { error: RaftError::NoLeader, in_doubt });
            }
            // What is known now is no news: without that a proposal without a leader would try again without a pause.
            let mut news = self.raft.leadership();
            news.newest();
            let leader = self.leader_id();
            tokio::select! {
                biased;
                result = attempt() => match result {
                    Ok(answer) => return Ok(Ending::Answer(answer)),
                    Err(Miss::Final(error)) => return Ok(Ending::Failed { error, in_doubt }),
                    Err(Miss::NotProposed) => {}
                    Err(Miss::Unknown) => in_doubt = true,
                },
                () = self.another_leader(leader) => in_doubt = true,
                () = tokio::time::sleep_until(deadline) => in_doubt = true,
                _ = stands_still.changed() => {
                    in_doubt = true;
                    continue;
                }
            }
            if Instant::now() >= deadline {
                return Ok(Ending::TooLate { in_doubt });
            }
            // Either there is news of a leader, or it is time to try again: both go on.
            if let Err(error) = news.changed_within(LEADER_NEWS).await {
                return Ok(Ending::Failed { error, in_doubt });
            }
        }
    }

    fn leader_id(&self) -> Option<u64> {
        self.raft.now().current_leader
    }

    /// Returns once somebody other than `leader` leads.
    async fn another_leader(&self, leader: Option<u64>) {
        let mut news = self.raft.leadership();
        loop {
            let now = news.newest().current_leader;
            if now.is_some() && now != leader {
                return;
            }
            if news.changed().await.is_err() {
                // Openraft has stopped; the try itself says so.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// What is told of a proposal that failed: an earlier try may have been proposed, whatever the last one came to.
fn told(error: RaftError, in_doubt: bool) -> RaftError {
    if in_doubt { RaftError::OutcomeUnknown } else { error }
}

/// How a series of tries ended.
enum Ending<T> {
    Answer(T),
    /// Trying again would not help.
    Failed {
        /// Why the last try failed.
        error: RaftError,
        /// Whether an earlier try may have been proposed.
        in_doubt: bool,
    },
    TooLate {
        /// Whether a try was given up that may have been proposed.
        in_doubt: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_a_try_that_may_have_been_proposed_is_an_unknown_outcome() {
        let refused = RaftError::Refused(Refusal::DiskLow);
        assert_eq!(told(refused.clone(), false), refused);
        assert_eq!(told(refused, true), RaftError::OutcomeUnknown);
        assert_eq!(told(RaftError::NoLeader, true), RaftError::OutcomeUnknown);
    }
}
