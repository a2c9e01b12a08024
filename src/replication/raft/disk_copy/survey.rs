//! Asks all voters for their condition, on which freezes and rollbacks depend.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;

use crate::raft::api::Member;
use crate::raft::health::distance::RESPONSE_TIMEOUT;
use crate::raft::node::Node;
use crate::raft::transport::peers::ConnectionClass;

/// One node's response to a survey.
pub(crate) type Condition = pb::SurveyResponse;

/// The conditions of all voters, according to the membership of the asking node.
pub(crate) struct Survey {
    /// One set of voters, or two during a change of the membership.
    voter_sets: Vec<BTreeSet<u64>>,
    pub(crate) voters: BTreeMap<NodeId, Voter>,
}

/// A voter that a survey has asked.
pub(crate) struct Voter {
    member: Member,
    /// The voter's condition, if it has responded.
    pub(crate) condition: Option<Condition>,
}

impl Survey {
    /// Returns the voters that have responded.
    pub(crate) fn present(&self) -> impl Iterator<Item = (&Member, &Condition)> {
        self.voters.values().filter_map(|voter| Some((&voter.member, voter.condition.as_ref()?)))
    }

    /// Returns the voters that have not responded.
    pub(crate) fn missing(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().filter(|(_, voter)| voter.condition.is_none()).map(|(id, _)| *id)
    }

    /// Returns true if the voters that have responded and satisfy `counts` are a quorum.
    pub(crate) fn has_quorum(&self, counts: impl Fn(NodeId, &Condition) -> bool) -> bool {
        let counted_ids: BTreeSet<u64> = self
            .present()
            .filter(|(member, condition)| counts(member.id, condition))
            .map(|(member, _)| member.id.get())
            .collect();
        self.voter_sets.iter().all(|set| set.intersection(&counted_ids).count() > set.len() / 2)
    }
}

/// Returns the position at which a surveyed node's log ends.
pub(crate) fn log_end(condition: &Condition) -> Position {
    let pb::LogId { term, index } = condition.last_log.unwrap_or_default();
    Position { term, index }
}

impl Node {
    /// Returns this node's condition. It does not access the disk, which may be frozen.
    pub(crate) fn condition(&self) -> Condition {
        let link = &self.inner.link;
        let copied = link.peers.disk_copy.is_copy();
        let knows_leader = self.knows_leader();
        let has_disk_fault = link.disk_low() || *link.disk_stalled.borrow();
        let is_impaired = copied || has_disk_fault || self.is_stopping() || self.is_catching_up();

        Condition {
            process: Bytes::copy_from_slice(link.peers.process_id().as_bytes()),
            last_log: link.wal.last().map(|last| pb::LogId { term: last.term, index: last.index }),
            term: link.wal.vote().map_or(0, |vote| vote.term),
            applied_index: link.applied.index().unwrap_or(0),
            copied,
            campaigns: !copied || link.peers.disk_copy.appended.lock().is_some(),
            knows_leader,
            serves: knows_leader && !is_impaired,
            frozen: self.inner.freezer.is_frozen(),
            unsealed: self.inner.unsealed.load(Ordering::Relaxed),
        }
    }

    /// Asks all voters for their condition. This node reads its own condition first. Otherwise its
    /// log could contain an entry that another voter appended after responding, and would wrongly
    /// look newer than that voter's log.
    pub(crate) async fn survey(&self) -> Survey {
        let own_condition = &self.condition();
        let config = self.inner.link.raft.current_metrics().membership_config.clone();
        let members: Vec<Member> =
            config.voter_ids().filter_map(|id| config.get_node(&id).cloned()).collect();

        let calls = members.into_iter().map(|member| async move {
            let condition = if member.id == self.inner.identity.id {
                Some(own_condition.clone())
            } else {
                self.survey_member(&member, pb::SurveyRequest::default()).await
            };
            (member.id, Voter { member, condition })
        });
        let voters = futures::future::join_all(calls).await.into_iter().collect();

        Survey { voter_sets: config.membership().get_joint_config().clone(), voters }
    }

    /// Returns the condition of one member, or `None` if the member does not report it in time. The
    /// cluster's status shows the reason.
    pub(crate) async fn survey_member(
        &self,
        member: &Member,
        request: pb::SurveyRequest,
    ) -> Option<Condition> {
        let mut client = self.inner.link.peers.client(member, ConnectionClass::Control).ok()?;
        let response =
            tokio::time::timeout(RESPONSE_TIMEOUT, client.survey(request)).await.ok()?.ok()?;
        Some(response.into_inner())
    }
}
