//! Makes the leader upgrade the state version as soon as all members support the next one.

use std::time::Duration;

use super::ticker::Ticker;
use crate::raft::node::Node;

/// Interval at which the leader queries the members while it supports a newer version than the
/// current state version.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Upgrades the state version one step at a time while this node is the leader. Runs until the node
/// stops or the newest supported version is reached.
pub(super) async fn watch(node: Node) {
    let link = &node.0.link;
    let mut tick = Ticker::new(node.0.started, POLL_INTERVAL);
    while link.applied.version() < link.applied.supported_version {
        tick.tick().await;
        if node.is_stopping() {
            return;
        }
        if link.raft.is_leader() && link.applied.meta().cluster.is_some() {
            link.try_upgrade_version().await;
        }
    }
}
