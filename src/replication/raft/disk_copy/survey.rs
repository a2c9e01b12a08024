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
    /// Each voter, and its condition if it has responded.
    pub(crate) voters: BTreeMap<NodeId, (Member, Option<Condition>)>,
}

impl Survey {
    /// Returns the voters that have responded.
    pub(crate) fn present(&self) -> impl Iterator<Item = (&Member, &Condition)> {
        self.voters.values().filter_map(|(member, condition)| Some((member, condition.as_ref()?)))
    }

    /// Returns the voters that have not responded.
    pub(crate) fn missing(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().filter(|(_, (_, condition))| condition.is_none()).map(|(id, _)| *id)
    }

    /// Returns true if the voters that have responded and satisfy `counts` are a quorum.
    pub(crate) fn has_quorum(&self, counts: impl Fn(NodeId, &Condition) -> bool) -> bool {
        let counted = self.present().filter(|(member, condition)| counts(member.id, condition));
        let counted: BTreeSet<u64> = counted.map(|(member, _)| member.id.get()).collect();
        self.voter_sets.iter().all(|set| set.intersection(&counted).count() > set.len() / 2)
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
        let link = &self.0.link;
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
            frozen: self.0.freezer.is_frozen(),
            unsealed: self.0.unsealed.load(Ordering::Relaxed),
        }
    }

    /// Asks all voters for their condition. This node's own is read first, so it contains no entry
    /// that another voter has appended after its response.
    pub(crate) async fn survey(&self) -> Survey {
        let own_condition = &self.condition();
        let stored = self.0.link.raft.current_metrics().membership_config.clone();
        let members = stored.voter_ids().filter_map(|id| stored.get_node(&id).cloned());
        let members: Vec<Member> = members.collect();

        let calls = members.into_iter().map(|member| async move {
            let condition = if member.id == self.0.identity.id {
                Some(own_condition.clone())
            } else {
                self.survey_member(&member, pb::SurveyRequest::default()).await
            };
            (member.id, (member, condition))
        });
        let voters = futures::future::join_all(calls).await.into_iter().collect();

        Survey { voter_sets: stored.membership().get_joint_config().clone(), voters }
    }

    /// Returns the condition of one member, or `None` if the member does not report it in time. The
    /// cluster's status shows the reason.
    pub(crate) async fn survey_member(
        &self,
        member: &Member,
        request: pb::SurveyRequest,
    ) -> Option<Condition> {
        let mut client = self.0.link.peers.client(member, ConnectionClass::Control).ok()?;
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.survey(request)).await;
        Some(response.ok()?.ok()?.into_inner())
    }
}
