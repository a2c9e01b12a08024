//! Membership changes. Only the leader performs them; a follower forwards them over the peer port.

pub(super) mod addresses;
mod changes;
mod relocate;
mod transfer;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;
use prost::Message as _;
use tokio::time::Instant;

use super::adapter::consensus::{MembershipChange, Metrics, last_response_ages, stopped};
use super::adapter::types::{LogId, position};
use super::adapter::wire::{
    log_id_from_wire, log_id_to_wire, member_from_wire, member_to_wire, membership_to_wire,
};
use super::api::{Member, RaftError};
use super::transport::link::LeaderLink;
use super::transport::peers::ConnectionClass;
use crate::storage::wal::MAX_ENTRY_BYTES;

/// The value that stands for an absent node id in peer messages.
const NO_NODE: u64 = 0;
/// A learner that lacks more than this many entries of the leader's log has not caught up.
const MAX_PROMOTION_LAG: u64 = 1000;
/// Timeout for a membership change, which transfers no state.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a learner must reach the leader's progress at the request of its promotion. This
/// bounds how long requests can wait for the new voter, also as a leader. Callers wait for the bulk
/// of the state before they request the promotion.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks of a learner's progress while a promotion waits for it to catch up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A member that has not responded to the leader within this window counts as unavailable. An idle
/// leader sends a heartbeat every 200 ms.
const RESPONSIVE_WINDOW: Duration = Duration::from_millis(600);
/// The window within which a member must have responded to count as available, in heartbeat
/// intervals. Applies if it is longer than the fixed window.
const RESPONSIVE_WINDOW_HEARTBEATS: u32 = 4;
/// How long a membership change or a leadership transfer waits for the members that it needs.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A membership change or a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    AddLearner(Member),
    /// Promotes a learner to a voter.
    Promote(NodeId),
    Remove(NodeId),
    /// Transfers leadership to the given voter, or to the most up-to-date one if `None`.
    Transfer(Option<NodeId>),
    /// Records new addresses for a member.
    Relocate(Member),
}

/// The last log indexes that a node has stored and applied.
#[derive(Clone, Copy)]
struct Progress {
    stored: u64,
    applied: u64,
}

/// The result of a membership change or leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChangeOutcome {
    /// The position of the membership entry. `None` for a leadership transfer.
    pub(crate) position: Option<Position>,
    /// The leader after the change.
    pub(crate) leader: Option<NodeId>,
}

pub(crate) fn change_to_wire(change: &Change) -> pb::MembershipRequest {
    use pb::membership_request::Change as Wire;

    let change = match change {
        Change::AddLearner(member) => Wire::AddLearner(member_to_wire(member)),
        Change::Promote(id) => Wire::Promote(id.get()),
        Change::Remove(id) => Wire::Remove(id.get()),
        Change::Transfer(to) => Wire::TransferTo(to.map_or(NO_NODE, NodeId::get)),
        Change::Relocate(member) => Wire::Relocate(member_to_wire(member)),
    };
    pb::MembershipRequest { change: Some(change) }
}

pub(crate) fn change_from_wire(request: pb::MembershipRequest) -> Result<Change, RaftError> {
    use pb::membership_request::Change as Wire;
    let membership_error = |error: &dyn std::fmt::Display| RaftError::Membership(error.to_string());
    let decode_member = |member| member_from_wire(member).map_err(|error| membership_error(&error));

    Ok(match request.change.ok_or_else(|| membership_error(&"no change is given"))? {
        Wire::AddLearner(member) => Change::AddLearner(decode_member(member)?),
        Wire::Promote(id) => Change::Promote(NodeId::new(id)),
        Wire::Remove(id) => Change::Remove(NodeId::new(id)),
        Wire::TransferTo(NO_NODE) => Change::Transfer(None),
        Wire::TransferTo(id) => Change::Transfer(Some(NodeId::new(id))),
        Wire::Relocate(member) => Change::Relocate(decode_member(member)?),
    })
}

pub(crate) fn changed_to_wire(changed: ChangeOutcome) -> pb::MembershipResponse {
    pb::MembershipResponse {
        log_id: changed
            .position
            .map(|position| log_id_to_wire(&super::adapter::types::log_id(position))),
        leader_id: changed.leader.map_or(NO_NODE, NodeId::get),
    }
}

/// Converts the status with which the leader has refused `change` to an error.
fn change_error_from_wire(status: &tonic::Status, change: &Change) -> RaftError {
    match (status.code(), change) {
        (tonic::Code::FailedPrecondition, _) => RaftError::Membership(status.message().to_owned()),
        (tonic::Code::AlreadyExists, Change::AddLearner(member)) => RaftError::RemovedId(member.id),
        (tonic::Code::OutOfRange, Change::Promote(node)) => {
            RaftError::NotCaughtUp { node: *node, reason: status.message().to_owned() }
        }
        _ => RaftError::OutcomeUnknown,
    }
}

impl LeaderLink {
    /// Performs a membership change or leadership transfer locally if this node is the leader, and
    /// otherwise forwards it to the leader.
    pub(crate) fn change(&self, change: Change) -> BoxFuture<'_, Result<ChangeOutcome, RaftError>> {
        Box::pin(async move {
            let leader = self.leader().ok_or(RaftError::NoLeader)?;
            if leader.id == self.id() {
                return self.change_here(change).await;
            }

            let mut client = self.peers.client(&leader, ConnectionClass::Control)?;
            let mut request = tonic::Request::new(change_to_wire(&change));
            request.set_timeout(CHANGE_TIMEOUT);

            let response = client
                .membership(request)
                .await
                .map_err(|status| change_error_from_wire(&status, &change))?
                .into_inner();
            Ok(ChangeOutcome {
                position: response.log_id.map(|id| position(&log_id_from_wire(id))),
                leader: Some(response.leader_id).filter(|id| *id != NO_NODE).map(NodeId::new),
            })
        })
    }

    /// Performs a membership change or leadership transfer as the leader.
    pub(crate) async fn change_here(&self, change: Change) -> Result<ChangeOutcome, RaftError> {
        let work = async {
            let log_id = match change {
                Change::AddLearner(member) => self.add_learner(member).await?,
                Change::Promote(id) => self.promote(id).await?,
                Change::Remove(id) => self.remove(id).await?,
                Change::Transfer(to) => return self.transfer(to).await,
                Change::Relocate(member) => self.relocate(member).await?,
            };
            Ok(ChangeOutcome { position: Some(position(&log_id)), leader: Some(self.id()) })
        };

        tokio::time::timeout(CHANGE_TIMEOUT, work).await.unwrap_or(Err(RaftError::OutcomeUnknown))
    }

    async fn add_learner(&self, member: Member) -> Result<LogId, RaftError> {
        // Hold the lock until the change is proposed, so that no other change can invalidate the
        // checks below.
        let _one_at_a_time = self.membership_lock.lock().await;

        let (existing, log_id) = {
            let metrics = self.raft.current_metrics();
            let membership = &metrics.membership_config;
            (membership.get_node(&member.id.get()).cloned(), *membership.log_id())
        };

        self.check_membership_size(&member)?;
        match (existing, log_id) {
            // The member was already added, so this is a retry after a lost response.
            (Some(existing), Some(log_id)) if existing.incarnation == member.incarnation => {
                return Ok(log_id);
            }
            (Some(existing), _) => {
                let id = existing.id;
                let address = existing.peer_address;
                let reason = format!("node {id} is another member already, at {address}");
                return Err(RaftError::Membership(reason));
            }
            (None, _) => {
                // Wait until the whole log is applied before checking the state. The log may hold
                // an unapplied removal or a new state version, from an earlier leader or from a
                // proposal that has timed out.
                let read = self.read_index_as_leader().await.ok_or(RaftError::NoLeader)?;
                let since = self.raft.current_metrics().last_log_index.unwrap_or(0).max(read.index);
                self.check_not_removed(member.id, since).await?;

                let supported_version =
                    self.peers.hello(member.id, &member.peer_address).await?.supported_version;
                self.applied.versions().required.check(supported_version).map_err(|newer| {
                    RaftError::Membership(format!("node {}: {newer}", member.id))
                })?;
            }
        }

        self.peers.new_learners.send_if_modified(|waiting| waiting.insert(member.id));
        self.raft.add_learner(member).await
    }

    /// Rejects a member that would make the membership too large for a log entry, because openraft
    /// treats a failed append as fatal. Half of an entry is reserved for further changes.
    pub(super) fn check_membership_size(&self, member: &Member) -> Result<(), RaftError> {
        let membership =
            membership_to_wire(self.raft.current_metrics().membership_config.membership());
        let size_bytes =
            membership.encoded_len().saturating_add(member_to_wire(member).encoded_len());
        if size_bytes > MAX_ENTRY_BYTES / 2 {
            return Err(RaftError::Membership("the addresses of the members are too long".into()));
        }

        Ok(())
    }

    /// Rejects the id of a former member (I7). `since` is a log index at which the node is not in
    /// the membership. The check waits until that index is applied, because only then does the
    /// state record a removal of the node.
    async fn check_not_removed(&self, id: NodeId, since: u64) -> Result<(), RaftError> {
        let mut applied = self.applied.subscribe();
        applied.wait_for(|applied| *applied >= Some(since)).await.map_err(stopped)?;

        if self.applied.meta().removed.contains(&id) {
            return Err(RaftError::RemovedId(id));
        }
        Ok(())
    }

    async fn promote(&self, id: NodeId) -> Result<LogId, RaftError> {
        if let Some(log_id) = self.voter_since(id) {
            return Ok(log_id);
        }

        self.wait_for_catch_up(id).await?;

        let _one_at_a_time = self.membership_lock.lock().await;
        let change = MembershipChange::AddVoterIds(BTreeSet::from([id.get()]));
        self.check_majority(|voters, _| {
            voters.insert(id.get());
        })
        .await?;

        self.raft.change_members(change).await
    }

    /// Waits briefly for a learner to catch up.
    async fn wait_for_catch_up(&self, id: NodeId) -> Result<(), RaftError> {
        let mut metrics_watch = self.raft.watch_metrics();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let required = Progress {
            stored: self.raft.current_metrics().last_log_index.unwrap_or(0),
            applied: self.applied.meta().position.map_or(0, |position| position.index),
        };

        while let Some(reason) = self.find_promotion_blocker(id, required).await? {
            if Instant::now() >= deadline {
                return Err(RaftError::NotCaughtUp { node: id, reason });
            }
            metrics_watch.changed_within(CATCH_UP_POLL_INTERVAL).await?;
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }

        Ok(())
    }

    /// Returns the reason why a learner must not be promoted yet, if any. A learner that has the
    /// log but is still busy applying it responds late, and commits might have to wait for it.
    ///
    /// The learner must have made the progress `required`. A limit on the number of missing entries
    /// is not enough, because a single entry can take long to send or to apply.
    async fn find_promotion_blocker(
        &self,
        id: NodeId,
        required: Progress,
    ) -> Result<Option<String>, RaftError> {
        let (member, matched) = self.matched_index(id)?;
        let Some(matched) = matched else {
            return Ok(Some("has not acknowledged any entries yet".to_owned()));
        };

        let entries =
            self.raft.current_metrics().last_log_index.unwrap_or(0).saturating_sub(matched);
        if matched < required.stored || entries > MAX_PROMOTION_LAG {
            return Ok(Some(format!("is {entries} entries behind")));
        }

        Ok(match super::health::status::query(&self.peers, &member).await {
            Ok(report) => {
                let unapplied = required.applied.saturating_sub(report.applied_index);
                (unapplied > 0).then(|| format!("has {unapplied} entries to apply"))
            }
            Err(reason) => Some(format!("did not report its progress ({reason})")),
        })
    }

    /// Returns the log id of the committed membership if the node is a voter in it. This makes a
    /// repeated promotion idempotent.
    fn voter_since(&self, id: NodeId) -> Option<LogId> {
        let metrics = self.raft.current_metrics();
        let membership = &metrics.committed_membership_config;
        let is_voter = membership
            .membership()
            .get_joint_config()
            .iter()
            .all(|voters| voters.contains(&id.get()));
        if is_voter { *membership.log_id() } else { None }
    }

    pub(super) fn responsive_window(&self) -> Duration {
        let heartbeats = self.raft.heartbeat_interval() * RESPONSIVE_WINDOW_HEARTBEATS;
        self.peers.round_trips.extend(RESPONSIVE_WINDOW.max(heartbeats))
    }

    /// Returns this leader and the members that have responded to it recently. Fails if this node
    /// no longer leads, because only a leader knows who responds.
    fn answering_members(&self, metrics: &Metrics) -> Result<BTreeSet<u64>, RaftError> {
        if !metrics.state.is_leader() {
            return Err(RaftError::NoLeader);
        }

        let others = last_response_ages(metrics)
            .filter(|(_, age)| *age <= self.responsive_window())
            .map(|(id, _)| id);
        Ok(others.chain([metrics.id]).collect())
    }

    /// Waits briefly until `objection` finds nothing wrong with the responsive members, or else
    /// fails with its last reason. A member may be merely slow, or new, or the leader may be new.
    async fn wait_for_responses(
        &self,
        objection: impl Fn(&Metrics, BTreeSet<u64>) -> Option<String>,
    ) -> Result<(), RaftError> {
        let mut metrics_watch = self.raft.watch_metrics();
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let reason = {
                let metrics = metrics_watch.current_and_mark_seen();
                objection(&metrics, self.answering_members(&metrics)?)
            };
            let Some(reason) = reason else { return Ok(()) };

            if Instant::now() >= deadline {
                return Err(RaftError::Membership(reason));
            }
            metrics_watch.changed_within(RESPONSIVE_WINDOW).await?;
        }
    }

    /// Rejects a membership change after which no majority would be responsive. Nothing could be
    /// written after such a change, not even its reversal.
    ///
    /// `change` is given the set of voters and the set of responsive members to modify.
    pub(super) async fn check_majority(
        &self,
        change: impl Fn(&mut BTreeSet<u64>, &mut BTreeSet<u64>),
    ) -> Result<(), RaftError> {
        self.wait_for_responses(|metrics, mut answering| {
            let mut voters = metrics.membership_config.voter_ids().collect();
            change(&mut voters, &mut answering);

            let silent = voter_blocking_majority(&voters, &answering)?;
            Some(format!(
                "no majority would be left that answers: node {silent} does not; bring it back or \
                 remove it first"
            ))
        })
        .await
    }

    /// Returns a learner and the index of the last entry that it has acknowledged to this leader.
    /// The index is `None` if it has acknowledged nothing. That learner must not be promoted: its
    /// disk may be unable to accept writes, and as a voter it would count towards the majority and
    /// hold up every write.
    fn matched_index(&self, id: NodeId) -> Result<(Member, Option<u64>), RaftError> {
        let metrics = self.raft.current_metrics();
        let member = metrics.membership_config.membership().get_node(&id.get());
        let Some(member) = member else {
            return Err(RaftError::Membership(format!("node {id} is not a member; add it first")));
        };

        let matched = metrics
            .replication
            .as_ref()
            .and_then(|by_member| by_member.get(&id.get()).copied())
            .flatten();
        Ok((member.clone(), matched.map(|matched| matched.index)))
    }

    async fn remove(&self, id: NodeId) -> Result<LogId, RaftError> {
        let _one_at_a_time = self.membership_lock.lock().await;
        let (is_member, voters, log_id) = {
            let metrics = self.raft.current_metrics();
            let membership = &metrics.membership_config;
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            (membership.get_node(&id.get()).is_some(), voters, *membership.log_id())
        };

        let is_voter = voters.contains(&id.get());
        if !is_member {
            // If the node was removed earlier, this is a retry after a lost response and succeeds.
            // If the node was never a member, it is an error.
            let check = self.check_not_removed(id, log_id.map_or(0, |log_id| log_id.index)).await;
            return match (check, log_id) {
                (Err(RaftError::RemovedId(_)), Some(log_id)) => Ok(log_id),
                _ => Err(RaftError::Membership(format!("node {id} is not a member"))),
            };
        }

        if is_voter && voters.len() == 1 {
            return Err(RaftError::Membership("the last voter can't be removed".into()));
        }
        if is_voter {
            self.check_majority(|voters, _| {
                voters.remove(&id.get());
            })
            .await?;
        }

        let ids = BTreeSet::from([id.get()]);
        let change = if is_voter {
            MembershipChange::RemoveVoters(ids)
        } else {
            MembershipChange::RemoveNodes(ids)
        };
        self.raft.change_members(change).await
    }
}

/// Returns an unresponsive voter if the responsive voters are not a majority.
fn voter_blocking_majority(voters: &BTreeSet<u64>, answering: &BTreeSet<u64>) -> Option<u64> {
    if voters.intersection(answering).count() > voters.len() / 2 {
        return None;
    }

    voters.difference(answering).next().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_of_the_remaining_voters_must_be_responsive() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<_>>();
        assert_eq!(voter_blocking_majority(&set(&[1, 2, 3]), &set(&[1, 2])), None);
        assert_eq!(voter_blocking_majority(&set(&[1, 2, 3]), &set(&[1, 9])), Some(2));
        assert_eq!(voter_blocking_majority(&set(&[1, 3]), &set(&[1, 2])), Some(3));
        assert_eq!(voter_blocking_majority(&set(&[1, 2, 3, 4]), &set(&[1, 2])), Some(3));
        assert_eq!(voter_blocking_majority(&set(&[1]), &set(&[1])), None);
    }
}
