//! The methods through which tests reach a node's hooks and its log.

use std::sync::atomic::Ordering;

use holdfast_state::{Applied, Command};

use super::TestHooks;
use crate::raft::api::Member;
use crate::raft::node::Node;

impl Node {
    /// Enables the test hooks of this node, and returns them.
    pub fn staged(&self) -> &TestHooks {
        self.inner.link.staged.enabled.store(true, Ordering::Relaxed);
        &self.inner.link.staged
    }

    /// Adds a learner without contacting it first.
    pub async fn add_learner_directly(&self, member: Member) {
        self.inner.link.raft.add_learner(member).await.unwrap();
    }

    /// Commits a command of another client, bypassing the test hooks.
    pub async fn commit_directly(&self, command: &Command) -> Applied {
        self.inner.link.commit(command).await
    }
}
