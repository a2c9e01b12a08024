//! Leadership transfer.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::ChangeOutcome;
use crate::raft::adapter::consensus::last_response_ages;
use crate::raft::api::RaftError;
use crate::raft::transport::link::LeaderLink;

/// Timeout for a new leader to appear after a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks that a transfer target is still responsive during a transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl LeaderLink {
    /// Transfers leadership to `to`, or else to the most up-to-date voter.
    pub(in crate::raft) async fn transfer(
        &self,
        to: Option<NodeId>,
    ) -> Result<ChangeOutcome, RaftError> {
        if to == Some(self.id()) {
            return Ok(ChangeOutcome { position: None, leader: to });
        }

        let target = self.transfer_target(to)?;
        self.raft.transfer_leadership(target).await?;

        let mut leadership = self.raft.watch_leadership();
        let own_id = self.id().get();
        let takeover = async {
            loop {
                let leader = leadership.current_and_mark_seen().current_leader;
                if let Some(leader) = leader.filter(|leader| *leader != own_id) {
                    return Ok(NodeId::new(leader));
                }

                // Fail early if no target responds any more, as happens when all servers stop at
                // once.
                if leader == Some(own_id) {
                    self.transfer_target(to)?;
                }
                leadership.changed_within(POLL_INTERVAL).await?;
            }
        };

        let leader =
            tokio::time::timeout(self.peers.round_trips.extend(TRANSFER_TIMEOUT), takeover)
                .await
                .map_err(|_| RaftError::Membership(format!("node {target} did not take over")))??;
        Ok(ChangeOutcome { position: None, leader: Some(leader) })
    }

    /// Chooses the target of a leadership transfer: `to` if it is a responsive voter, or without
    /// `to`, the most up-to-date responsive voter, and among those the nearest. Fails if there is
    /// no such voter.
    pub(in crate::raft) fn transfer_target(&self, to: Option<NodeId>) -> Result<NodeId, RaftError> {
        let metrics = self.raft.current_metrics();
        let own_id = self.id().get();
        let voters: BTreeSet<u64> =
            metrics.membership_config.voter_ids().filter(|id| *id != own_id).collect();
        let answering: BTreeSet<u64> = last_response_ages(&metrics)
            .filter(|(id, age)| voters.contains(id) && *age <= self.responsive_window())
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

        metrics
            .replication
            .iter()
            .flatten()
            .filter(|(id, _)| answering.contains(*id))
            .max_by_key(|(id, matched)| {
                let round_trip = self.peers.round_trips.to(NodeId::new(**id));
                (matched.map(|log_id| log_id.index), round_trip.map(Reverse))
            })
            .map(|(id, _)| NodeId::new(*id))
            .ok_or_else(|| RaftError::Membership("no other voter answers".into()))
    }
}
