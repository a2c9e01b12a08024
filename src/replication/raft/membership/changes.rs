//! The node's API for membership changes and leadership transfer.

use holdfast_core::domain::NodeId;
use holdfast_state::Position;

use super::Change;
use crate::raft::api::{Member, RaftError};
use crate::raft::node::Node;

impl Node {
    /// Initialises a cluster from empty nodes.
    ///
    /// # Errors
    /// Fails if the node has been in a cluster before.
    pub async fn initialize(&self, members: Vec<Member>) -> Result<(), RaftError> {
        self.inner.link.raft.initialize(members).await
    }

    async fn change(&self, change: Change) -> Result<Position, RaftError> {
        self.check_running()?;
        self.inner.link.change(change).await?.position.ok_or(RaftError::OutcomeUnknown)
    }

    /// Adds a learner, and returns the position of the membership entry.
    pub async fn add_learner(&self, member: Member) -> Result<Position, RaftError> {
        self.change(Change::AddLearner(member)).await
    }

    /// Promotes a learner to a voter once it has caught up, and returns the position of the
    /// membership entry.
    pub async fn promote(&self, node: NodeId) -> Result<Position, RaftError> {
        self.change(Change::Promote(node)).await
    }

    /// Removes a member permanently, and returns the position of the membership entry.
    pub async fn remove(&self, node: NodeId) -> Result<Position, RaftError> {
        self.change(Change::Remove(node)).await
    }

    /// Transfers leadership to `to`, or else to the most up-to-date voter, and returns the new
    /// leader.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, RaftError> {
        self.inner.link.change(Change::Transfer(to)).await?.leader.ok_or(RaftError::OutcomeUnknown)
    }
}
