//! Handles a node that was started from a disk copy, or that was killed while frozen for one.
//!
//! Such a node may lack entries that it had acknowledged, and could help to elect a leader that
//! lacks them too. It therefore cannot vote until a leader elected by the other nodes has brought
//! it up to date. If all voters are copies, for example after the snapshots of three virtual
//! machines have been restored, they vote with their current logs, because no newer data exists.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::ticker::Ticker;
use crate::raft::node::Node;

/// Interval at which a node started from a disk copy checks whether it has caught up with a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Re-enables voting on a node that was started from a disk copy, once that is safe. Runs until the
/// node has caught up with a leader or stops.
pub(super) async fn watch(node: Node) {
    if !node.0.from_disk_copy.load(Ordering::Relaxed) {
        return;
    }
    tracing::warn!(
        event = "raft.started_from_disk_copy",
        "this data directory is a copy that was taken while the server was frozen, or the server was killed while frozen; it cannot vote until it has caught up with a leader"
    );
    let mut tick = Ticker::new(node.0.started, POLL_INTERVAL);
    let mut votes = false;
    loop {
        tick.tick().await;
        if node.is_stopping() {
            return;
        }
        // This node cannot be the leader while it does not vote, and a leader's read index covers
        // all acknowledged writes.
        if node.read_barrier().await.is_ok() {
            break;
        }
        if !votes && all_are_copies(&node).await {
            votes = true;
            node.0.link.raft.set_voting(true);
            tracing::warn!(
                event = "raft.all_voters_from_disk_copies",
                "all voters were started from disk copies; resuming from their current logs"
            );
        }
    }
    node.0.from_disk_copy.store(false, Ordering::Relaxed);
    node.0.link.raft.set_voting(true);
    tracing::info!("a leader has brought this server up to date: it votes again");
    let data_dir = node.clone();
    let forgotten =
        holdfast_core::runtime::blocking(move || data_dir.0.data_dir.clear_frozen_marker()).await;
    if let Ok(Err(error)) = forgotten {
        tracing::warn!(%error, event = "raft.freeze_marker_removal_failed", "failed to remove the freeze marker; the next start waits for a leader again");
    }
}

async fn all_are_copies(node: &Node) -> bool {
    let members = node.statuses(true).await.members;
    let mut voters = members.iter().filter(|member| member.voter).peekable();
    voters.peek().is_some()
        && voters.all(|member| member.report.as_ref().is_ok_and(|report| report.from_disk_copy))
}
