//! A leader raises the version of the state as soon as all members know the next one.

use std::time::Duration;

use super::ticker::Ticker;
use crate::raft::node::Node;

/// How often a leader asks the members, as long as it knows a newer version than the state has.
const LOOK: Duration = Duration::from_secs(1);

/// Raises the version one by one, when this node is the leader; ends with the node, or with the newest version that it knows.
pub(super) async fn watch(node: Node) {
    let link = &node.0.link;
    let mut tick = Ticker::new(node.0.started, LOOK);
    while link.applied.version() < link.applied.knows {
        tick.tick().await;
        if node.ending() {
            return;
        }
        if link.raft.is_leader() && link.applied.heads().cluster.is_some() {
            link.raise().await;
        }
    }
}
