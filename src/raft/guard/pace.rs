//! Sends the leader's heartbeats, and lets openraft look at its election timer only while no leader is heard.
//!
//! Left to itself it would look five times for each heartbeat, which was half of all that an idle server did.

use std::time::Duration;

use crate::raft::node::Node;

/// Ends with the consensus: a leader that drains still has to be heard.
pub(super) async fn watch(node: Node) {
    let raft = &node.0.link.raft;
    let mut news = raft.leadership();
    loop {
        let (leads, follows) = {
            let now = news.newest();
            (now.state.is_leader(), now.current_leader.is_some_and(|leader| leader != now.id))
        };
        // No election is due before the leader's lease has run out, which is this long and began after its proof of a quorum.
        let lease = node.0.options.times.election_max;
        let calm =
            if follows { lease.saturating_sub(node.freshness().age) } else { Duration::ZERO };
        raft.set_ticking(!leads && calm.is_zero());
        if leads && raft.beat().await.is_err() {
            return;
        }
        let pause = if calm.is_zero() { raft.heartbeat() } else { calm };
        if news.changed_within(pause).await.is_err() {
            return;
        }
    }
}
