//! What the peer port may do with a node: the receiving half of the conversation between nodes.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use holdfast_proto::peer::v1 as pb;
use tonic::{Status, Streaming};

pub use super::api::{PeerRefusal, Sender};
pub use super::peers::{
    CLUSTER, FROM_INCARNATION, FROM_NODE, PEER_MESSAGE_BYTES, TO_INCARNATION, TO_NODE,
};

use holdfast_core::domain::{ClusterId, NodeId};
use holdfast_state::{Applied, Position};

use super::adapter::consensus::{Batch, Candidacy, stopped};
use super::adapter::wire::{
    WireError, append_from_wire, append_result_to_wire, check_own, log_id_from_wire,
    vote_from_wire, vote_request_from_wire, vote_response_to_wire,
};
use super::api::{Hello, RaftError, Refusal};
use super::membership::{Change, change_from_wire, changed_to_wire};
use super::node::Node;
use crate::storage::wal::Wal;

/// What a call asks for, which says who may make it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Who is there. Asked also before the node is a member, when nobody knows the life of its data directory.
    Greeting,
    /// The conversation of the consensus. A new leader may be ahead of this node's membership.
    Consensus,
    /// Something that is done for members only.
    OfMember,
}

/// The receiving half of a node.
pub struct PeerHandle(pub(super) Node);

impl Clone for PeerHandle {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl PeerHandle {
    /// Of `node`.
    pub fn new(node: &Node) -> Self {
        Self(node.clone())
    }

    /// The cluster that the node belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.0.identity().cluster
    }

    /// Checks that a call is meant for this node and comes from whom the membership knows (I7).
    ///
    /// # Errors
    /// If it is not.
    pub fn check(&self, sender: &Sender, call: Call) -> Result<(), PeerRefusal> {
        let checked = self.admits(sender, call);
        if let Err(refusal) = &checked {
            let alone = self.0.known_leader(&self.0.0.link.raft.now()).is_none();
            self.0.0.link.peers.shut_out.refused(sender, refusal, alone);
        }
        checked
    }

    fn admits(&self, sender: &Sender, call: Call) -> Result<(), PeerRefusal> {
        let own = self.0.identity();
        if sender.cluster != own.cluster {
            return Err(PeerRefusal::OtherCluster(sender.cluster));
        }
        if sender.to != own.id {
            return Err(PeerRefusal::OtherNode(sender.to));
        }
        if sender.to_incarnation.is_some_and(|meant| meant != own.incarnation) {
            return Err(PeerRefusal::OtherIncarnation);
        }
        if sender.to_incarnation.is_none() && call != Call::Greeting {
            return Err(PeerRefusal::NoIncarnation);
        }
        if self.0.0.applied.is_denied(sender.id) {
            return Err(PeerRefusal::Denied(sender.id));
        }
        let metrics = self.0.0.link.raft.now();
        // A leader that was removed hands over before it falls silent.
        let leads = metrics.current_leader == Some(sender.id.get());
        if !leads && self.0.0.applied.was_removed(sender.id) {
            return Err(PeerRefusal::Removed(sender.id));
        }
        match metrics.membership_config.get_node(&sender.id.get()) {
            Some(member) if member.incarnation != sender.incarnation => {
                Err(PeerRefusal::SenderIncarnation(sender.id))
            }
            None if call == Call::OfMember => Err(PeerRefusal::NotMember(sender.id)),
            _ => Ok(()),
        }
    }

    /// Who this node is. Finds out whether the caller, as a leader, knows of entries that this node has lost.
    pub fn hello(&self, sender: NodeId, request: &pb::HelloRequest) -> Hello {
        let hello = self.0.own_hello();
        if let Some(acknowledged) = request.acknowledged.as_ref().filter(|_| !hello.copied) {
            let leader = (sender, request.term);
            super::guard::outdated::look(&self.0, hello.last_log, acknowledged, leader);
        }
        hello
    }

    /// Takes a stream of replicated batches and answers each in order once it is on disk.
    pub fn append(
        &self,
        sender: NodeId,
        requests: Streaming<pb::AppendRequest>,
    ) -> impl Stream<Item = Result<pb::AppendResponse, Status>> + Send + 'static {
        let (fault, faults) = tokio::sync::mpsc::channel(1);
        let node = self.0.clone();
        // Stops at the first batch that can't be read or taken; what came before is answered.
        let decoded = futures::stream::unfold(Some((requests, fault)), move |state| {
            let node = node.clone();
            async move {
                let (mut requests, fault) = state?;
                let result = match requests.message().await {
                    Ok(Some(request)) => accept(&node, sender, request),
                    Ok(None) => {
                        super::guard::lost_leader::look_after(&node);
                        return None;
                    }
                    Err(status) => {
                        super::guard::lost_leader::look_after(&node);
                        Err(status)
                    }
                };
                match result {
                    Ok(request) => Some((request, Some((requests, fault)))),
                    Err(status) => {
                        drop(fault.send(status).await);
                        None
                    }
                }
            }
        });
        let answers = self.0.0.link.raft.append(decoded).map(|answer| match answer {
            Ok(result) => Ok(append_result_to_wire(result)),
            Err(fatal) => Err(Status::unavailable(fatal.to_string())),
        });
        let fault = tokio_stream::wrappers::ReceiverStream::new(faults).map(Err);
        answers.chain(fault)
    }

    /// Answers a candidate.
    ///
    /// # Errors
    /// If the request is malformed or the node has stopped.
    pub async fn vote(
        &self,
        sender: NodeId,
        request: pb::VoteRequest,
    ) -> Result<pb::VoteResponse, RaftError> {
        let request = self.candidacy(sender, request)?;
        let response = self.0.0.link.raft.vote(request).await?;
        Ok(vote_response_to_wire(&response))
    }

    /// Says whether a vote would be granted.
    ///
    /// # Errors
    /// If the request is malformed or the node has stopped.
    pub async fn pre_vote(
        &self,
        sender: NodeId,
        request: pb::VoteRequest,
    ) -> Result<pb::VoteResponse, RaftError> {
        let request = self.candidacy(sender, request)?;
        let response = self.0.0.link.raft.pre_vote(request).await?;
        Ok(vote_response_to_wire(&response))
    }

    fn candidacy(&self, sender: NodeId, request: pb::VoteRequest) -> Result<Candidacy, RaftError> {
        let request = vote_request_from_wire(request, self.0.0.link.time.now()).map_err(stopped)?;
        check_own(&request.vote, sender, false).map_err(stopped)?;
        Ok(request)
    }

    /// Takes a snapshot file, verifies it, and installs it.
    ///
    /// # Errors
    /// If it is malformed, fails its checks, or the node can't store it.
    pub async fn install_snapshot(
        &self,
        sender: NodeId,
        chunks: Streaming<pb::SnapshotChunk>,
    ) -> Result<pb::InstallSnapshotResponse, Status> {
        let taken = self.take_in(sender, chunks).await;
        if let Err(status) = &taken {
            self.0.0.link.peers.shut_out.snapshot_not_taken(status.message());
        }
        taken
    }

    /// Stands for election at once, because the leader asks for it.
    ///
    /// # Errors
    /// If the request is malformed or the node has stopped.
    pub async fn transfer_leader(
        &self,
        sender: NodeId,
        request: pb::TransferLeaderRequest,
    ) -> Result<pb::TransferLeaderResponse, RaftError> {
        let from = vote_from_wire(request.from, self.0.0.link.time.now()).map_err(stopped)?;
        check_own(&from, sender, true).map_err(stopped)?;
        let last = request.last_log_id.map(log_id_from_wire);
        let refusal = self.0.0.link.raft.handed_over(from, request.to, last).await?;
        Ok(pb::TransferLeaderResponse {
            accepted: refusal.is_none(),
            refusal: refusal.unwrap_or_default(),
        })
    }

    /// Proposes a command that a follower forwarded, or says why not.
    ///
    /// # Errors
    /// The reason, as it goes back to the follower.
    pub async fn propose_forwarded(&self, command: Bytes) -> Result<Applied, pb::ForwardError> {
        self.0.0.link.propose_forwarded(command).await
    }

    /// The read index, if this node is the leader.
    pub async fn read_index(&self) -> Option<Position> {
        self.0.0.link.read_index_as_leader().await
    }

    /// Digests of this node's state, and its clock.
    pub fn compare(&self) -> pb::CompareResponse {
        let link = &self.0.0.link;
        super::guard::compare::write(self.0.0.applied.states(), link.time.now(), *link.turn.lock())
    }

    /// What this node says of itself.
    pub fn status(&self) -> Bytes {
        super::status::write(&self.0.report())
    }

    /// Holds still for at most that long, or goes on if that is zero. Says whether it had been holding still.
    ///
    /// # Errors
    /// If anybody else asks for it than this node's own host, or the cluster can't do without the node.
    pub async fn freeze(&self, sender: NodeId, at_most: Duration) -> Result<bool, RaftError> {
        if sender != self.0.identity().id {
            let what = format!("node {sender} does not freeze node {}", self.0.identity().id);
            return Err(RaftError::Membership(what));
        }
        if at_most.is_zero() {
            return Ok(self.0.thaw().await);
        }
        self.0.freeze(at_most).await.map(|()| false)
    }

    /// Changes the membership, if this node is the leader.
    ///
    /// # Errors
    /// If the change is malformed or can't be made.
    pub async fn change_membership(
        &self,
        sender: NodeId,
        request: pb::MembershipRequest,
    ) -> Result<pb::MembershipResponse, RaftError> {
        let change = change_from_wire(request)?;
        let link = &self.0.0.link;
        if let Change::Relocate(member) = &change {
            if member.id != sender {
                let what = format!("node {sender} has no say in where node {} is", member.id);
                return Err(RaftError::Membership(what));
            }
            // A leader that has moved records that itself, if others reach it there.
            if link.raft.now().current_leader == Some(sender.get()) {
                let reached = link.peers.greet_at(&member.peer_address, member, 0).await;
                // Not reached is not refused: it may not lead any more.
                return reached.map(|_| pb::MembershipResponse::default()).map_err(stopped);
            }
        }
        if !link.raft.is_leader() {
            return Err(RaftError::NoLeader);
        }
        link.change_here(change).await.map(changed_to_wire)
    }
}

/// Reads one batch, and refuses it if it brings commands while the disk is full (I9): openraft itself takes a failed append for the
/// end. A new leader begins with a batch from the middle of the log, to find out where the logs part: what is there already takes no room.
fn accept(node: &Node, sender: NodeId, request: pb::AppendRequest) -> Result<Batch, Status> {
    if node.0.link.disk_low() && brings_commands(&node.0.link.wal, &request.entries) {
        return Err(Status::resource_exhausted(Refusal::DiskLow.to_string()));
    }
    let age = request.quorum_age_ms.map(Duration::from_millis);
    let malformed = |error: WireError| Status::invalid_argument(error.to_string());
    let request = append_from_wire(request, node.0.link.time.now()).map_err(malformed)?;
    check_own(&request.vote, sender, true).map_err(malformed)?;
    node.note_leader_heard(age);
    Ok(request)
}

/// Whether any of these entries is a command that the log does not have. Where the last one stands in both, all before it do.
fn brings_commands(wal: &Wal, entries: &[pb::Entry]) -> bool {
    let is_command =
        |entry: &&pb::Entry| matches!(entry.payload, Some(pb::entry::Payload::Command(_)));
    let Some(last) = entries.iter().rfind(is_command) else { return false };
    let Some(id) = &last.log_id else { return true };
    if wal.purged().is_some_and(|purged| id.index <= purged.index) {
        return false;
    }
    let own = wal.read(id.index, id.index.saturating_add(1), usize::MAX);
    !own.is_ok_and(|own| own.first().is_some_and(|entry| entry.id.term == id.term))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_core::fs::sim::SimFs;

    use super::*;
    use crate::storage::wal::{LogEntry, Payload, WalOptions};

    fn entry(term: u64, index: u64) -> pb::Entry {
        let payload = pb::entry::Payload::Command(Bytes::from_static(b"command"));
        pb::Entry { log_id: Some(pb::LogId { term, index }), payload: Some(payload) }
    }

    #[test]
    fn i9_a_batch_of_commands_that_are_there_already_takes_no_room() {
        let options =
            WalOptions { inline: true, segment_bytes: 16 * 1024, ..WalOptions::default() };
        let wal = Wal::open(SimFs::new(), Path::new("/wal"), options).unwrap();
        let command = |index| LogEntry {
            id: Position { term: 2, index },
            payload: Payload::Command(Bytes::from_static(b"command")),
        };
        wal.append((0..=5).map(command).collect(), Box::new(|done| done.unwrap())).unwrap();
        let blank = pb::Entry {
            log_id: Some(pb::LogId { term: 3, index: 6 }),
            payload: Some(pb::entry::Payload::Blank(true)),
        };
        assert!(!brings_commands(&wal, &[entry(2, 4), entry(2, 5), blank.clone()]));
        assert!(!brings_commands(&wal, &[blank]));
        assert!(brings_commands(&wal, &[entry(2, 5), entry(2, 6)]));
        assert!(brings_commands(&wal, &[entry(3, 5)]), "another entry at the same place");
    }
}
