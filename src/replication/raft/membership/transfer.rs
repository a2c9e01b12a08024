//! Leadership transfer.

use std::cmp::Reverse;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::ChangeOutcome;
use crate::raft::api::RaftError;
use crate::raft::transport::link::LeaderLink;

/// Timeout for a new leader to appear after a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl LeaderLink {
    /// Transfers leadership to `to`, or else to the most up-to-date voter.
    pub(in crate::raft) async fn transfer(
        &self,
        to: Option<NodeId>,
    ) -> Result<ChangeOutcome, RaftError> {
        if to == Some(self.id()) {
            return Ok(ChangeOutcome { position: None, leader: to });
        }

        let target = match to {
            Some(to) => self.wait_for_voter(to).await?,
            None => self.best_transfer_target()?,
        };
        self.raft.transfer_leadership(target).await?;

        // This node sends no more heartbeats, so the target's silence means nothing from here on.
        let mut leadership = self.raft.watch_leadership();
        let own_id = self.id().get();
        let takeover = async {
            loop {
                let leader = leadership.current_and_mark_seen().current_leader;
                if let Some(leader) = leader.filter(|leader| *leader != own_id) {
                    return Ok::<_, RaftError>(NodeId::new(leader));
                }
                leadership.changed().await?;
            }
        };

        let timeout = self.peers.round_trips.extend(TRANSFER_TIMEOUT);
        let leader = tokio::time::timeout(timeout, takeover).await.ok().transpose()?;
        // If the target has failed, another voter may win the election.
        if leader.is_none() || (to.is_some() && leader != to) {
            return Err(RaftError::Membership(format!(
                "node {target} did not take over; `holdfast cluster status` shows the leader"
            )));
        }

        Ok(ChangeOutcome { position: None, leader })
    }

    /// Returns `id` once that voter has responded. Fails for any other node.
    async fn wait_for_voter(&self, id: NodeId) -> Result<NodeId, RaftError> {
        let is_voter = self
            .raft
            .current_metrics()
            .membership_config
            .voter_ids()
            .any(|voter| voter == id.get());
        if !is_voter {
            return Err(RaftError::Membership(format!("node {id} is not another voter")));
        }

        self.wait_for_responses(|_, answering| {
            (!answering.contains(&id.get())).then(|| format!("node {id} does not answer"))
        })
        .await?;
        Ok(id)
    }

    /// Returns the most up-to-date responsive voter, and among those the nearest.
    pub(in crate::raft) fn best_transfer_target(&self) -> Result<NodeId, RaftError> {
        let metrics = self.raft.current_metrics();
        let answering = self.answering_members(&metrics)?;
        let is_candidate = |id: u64| {
            id != metrics.id
                && answering.contains(&id)
                && metrics.membership_config.voter_ids().any(|voter| voter == id)
        };

        metrics
            .replication
            .iter()
            .flatten()
            .filter(|(id, _)| is_candidate(**id))
            .max_by_key(|(id, matched)| {
                let round_trip = self.peers.round_trips.to(NodeId::new(**id));
                (matched.map(|log_id| log_id.index), round_trip.map(Reverse))
            })
            .map(|(id, _)| NodeId::new(*id))
            .ok_or_else(|| RaftError::Membership("no other voter answers".into()))
    }
}
