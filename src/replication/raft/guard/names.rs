//! Resolves the members' names ahead of need, saves the addresses, and reports failing name
//! servers.
//!
//! Followers have no connection to each other until the leader fails, and open connections need no
//! lookup. Without this monitor, an outage of the name servers would stay unnoticed until the next
//! election or restart, which it would then prevent.

use std::sync::Arc;
use std::time::Duration;

use holdfast_core::faults::FaultKind;
use holdfast_core::net::{self, SavedAddresses};
use tokio::task::JoinSet;

use super::ticker::Ticker;
use crate::raft::node::Node;

/// Interval between checks of the resolver's results. The resolver decides when to ask again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn watch(node: Node, saved: SavedAddresses) {
    let saved = Arc::new(saved);
    let mut save_task = JoinSet::new();
    let mut tick = Ticker::new(node.inner.started, POLL_INTERVAL);

    while !node.is_stopping() {
        let addresses = peer_addresses(&node);
        let others: Vec<_> = addresses.iter().map(|address| net::host_of(address)).collect();
        // Resolve this server's own names too, because commands on this host call the server by
        // name and rely on the saved addresses.
        let own_addresses = [&node.inner.options.client_address, &node.inner.options.peer_address];
        let name_check =
            net::check_names(&others, &own_addresses.map(|address| net::host_of(address)));
        node.faults().report_or_clear(FaultKind::NameResolution, &name_check);

        // Save in a separate task, and only if the previous save has finished, so that a frozen or
        // hung disk cannot stop the checks.
        if save_task.try_join_next().is_some() || save_task.is_empty() {
            let saved = Arc::clone(&saved);
            save_task.spawn_blocking(move || saved.save());
        }

        tick.tick().await;
    }
}

/// Returns the addresses at which this node calls the other members. A member that is moving has
/// none.
fn peer_addresses(node: &Node) -> Vec<String> {
    // Clone the membership to release the lock on the metrics, because `Peers::address` takes that
    // lock too. A second read lock would deadlock if a writer is waiting.
    let membership = Arc::clone(&node.inner.link.raft.current_metrics().membership_config);
    membership
        .nodes()
        .map(|(_, member)| member)
        .filter(|member| member.id != node.inner.identity.id)
        .filter_map(|member| node.inner.link.peers.address(member).ok())
        .collect()
}
