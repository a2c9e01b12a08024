//! A node that starts from a copy of a disk, or that was killed while it held still for one.
//!
//! It may have acknowledged entries that it lacks, and could help to elect a leader without them. So it has no vote until a leader, whom the
//! others elected, has brought it up to date. Where all voters are copies, as when the snapshots of three virtual machines are put back, they vote
//! as they are: there is nothing newer left.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::ticker::Ticker;
use crate::raft::node::Node;

/// How often it is looked whether a leader is there.
const LOOK: Duration = Duration::from_millis(250);

/// Gives the node its vote back in time; ends then, or with the node.
pub(super) async fn watch(node: Node) {
    if !node.0.copied.load(Ordering::Relaxed) {
        return;
    }
    tracing::warn!(
        "this data directory is a copy that was taken while the server was frozen, or the server was killed then: no vote until a leader has brought it up to date"
    );
    let mut tick = Ticker::new(node.0.started, LOOK);
    let mut votes = false;
    loop {
        tick.tick().await;
        if node.ending() {
            return;
        }
        // It can't be this node that leads, before it votes; and a leader's read index is what all have acknowledged.
        if node.read_barrier().await.is_ok() {
            break;
        }
        if !votes && all_are_copies(&node).await {
            votes = true;
            node.0.link.raft.set_voting(true);
            tracing::warn!("all servers are such copies: they go on from what they have");
        }
    }
    node.0.copied.store(false, Ordering::Relaxed);
    node.0.link.raft.set_voting(true);
    tracing::info!("a leader has brought this server up to date: it votes again");
    let data_dir = node.clone();
    let forgotten =
        holdfast_core::runtime::blocking(move || data_dir.0.data_dir.forget_frozen()).await;
    if let Ok(Err(error)) = forgotten {
        tracing::warn!(%error, "the mark of a freeze can't be removed; the next start waits for a leader again");
    }
}

async fn all_are_copies(node: &Node) -> bool {
    let members = node.statuses(true).await.members;
    let mut voters = members.iter().filter(|member| member.voter).peekable();
    voters.peek().is_some()
        && voters.all(|member| member.answer.as_ref().is_ok_and(|report| report.copied))
}
