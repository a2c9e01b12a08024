//! Transferring leadership.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::adapter::consensus::last_answers;
use super::api::RaftError;
use super::link::LeaderLink;
use super::membership::Changed;

/// How long a new leader may take to appear after a transfer.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);
/// How often it is looked whether a leader that hands over is still answered.
const LOOK: Duration = Duration::from_millis(50);

impl LeaderLink {
    /// Hands leadership to `to`, or to the voter that is furthest ahead.
    pub(super) async fn transfer(&self, to: Option<NodeId>) -> Result<Changed, RaftError> {
        if to == Some(self.id()) {
            return Ok(Changed { position: None, leader: to });
        }
        let target = self.transfer_target(to)?;
        self.raft.hand_over(target).await?;
        let mut news = self.raft.leadership();
        let own = self.id().get();
        let taken = async {
            loop {
                let leader = news.newest().current_leader;
                if let Some(leader) = leader.filter(|leader| *leader != own) {
                    return Ok(NodeId::new(leader));
                }
                // When all stop at once, nobody is left to take over.
                if leader == Some(own) {
                    self.transfer_target(to)?;
                }
                news.changed_within(LOOK).await?;
            }
        };
        let leader = tokio::time::timeout(TRANSFER_DEADLINE, taken)
            .await
            .map_err(|_| RaftError::Membership(format!("node {target} did not take over")))??;
        Ok(Changed { position: None, leader: Some(leader) })
    }

    /// `to` if it could take over, or else the voter that answers and is furthest ahead.
    pub(super) fn transfer_target(&self, to: Option<NodeId>) -> Result<NodeId, RaftError> {
        let metrics = self.raft.now();
        let own = self.id().get();
        let voters: BTreeSet<u64> =
            metrics.membership_config.voter_ids().filter(|id| *id != own).collect();
        let answering: BTreeSet<u64> = last_answers(&metrics)
            .filter(|(id, age)| voters.contains(id) && *age <= self.answers_within())
            .map(|(id, _)| id)
            .collect();
        if let Some(to) = to {
            return if answering.contains(&to.get()) {
                Ok(to)
            } else if voters.contains(&to.get()) {
                Err(RaftError::Membership(format!("node {to} does not answer")))
            } else {
                Err(RaftError::Membership(format!("node {to} is not another voter")))
            };
        }
        let replication = metrics.replication.iter().flatten();
        let ahead = replication
            .filter(|(id, _)| answering.contains(*id))
            .max_by_key(|(_, matched)| matched.map(|m| m.index));
        ahead
            .map(|(id, _)| NodeId::new(*id))
            .ok_or_else(|| RaftError::Membership("no other voter answers".into()))
    }
}
