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
    let mut saving = JoinSet::new();
    let mut tick = Ticker::new(node.0.started, POLL_INTERVAL);

    while !node.is_stopping() {
        let addresses = peer_addresses(&node);
        let others: Vec<_> = addresses.iter().map(|address| net::host_of(address)).collect();
        // Commands on this host call the server by its name, and use the saved addresses too.
        let own_addresses = [&node.0.options.client_address, &node.0.options.peer_address];
        let checked =
            net::check_names(&others, &own_addresses.map(|address| net::host_of(address)));
        node.faults().record(FaultKind::NameResolution, &checked);

        // A frozen or hung disk must not stop the checks.
        if saving.try_join_next().is_some() || saving.is_empty() {
            let saved = Arc::clone(&saved);
            saving.spawn_blocking(move || saved.save());
        }

        tick.tick().await;
    }
}

/// Returns the addresses at which this node calls the other members. A member that is moving has
/// none.
fn peer_addresses(node: &Node) -> Vec<String> {
    // `Peers::address` locks the metrics too. A second read lock deadlocks if a writer waits.
    let membership = Arc::clone(&node.0.link.raft.current_metrics().membership_config);
    let members = membership.nodes().map(|(_, member)| member);
    let others = members.filter(|member| member.id != node.0.identity.id);
    others.filter_map(|member| node.0.link.peers.address(member).ok()).collect()
}
