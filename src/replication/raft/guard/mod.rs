//! What a node watches over by itself: one file for each danger.

pub mod compare;
mod copied;
mod leadership_log;
pub(crate) mod lost_leader;
pub(crate) mod moved;
pub(crate) mod outdated;
mod pace;
mod room;
mod snapshot_turn;
pub(crate) mod snapshots;
mod standstill;
mod ticker;
mod undelivered;
mod upgrade;

use std::sync::atomic::Ordering;

use super::adapter::consensus::role;
use super::api::MemberRole;
use super::node::Node;

/// Starts the watchers; they end with the node.
pub fn start(node: &Node) {
    tokio::spawn(watch_raft(node.clone()));
    tokio::spawn(pace::watch(node.clone()));
    tokio::spawn(room::watch(node.clone()));
    tokio::spawn(standstill::watch(node.clone()));
    tokio::spawn(snapshots::watch(node.clone()));
    tokio::spawn(compare::watch(node.clone()));
    tokio::spawn(leadership_log::watch(node.clone()));
    tokio::spawn(undelivered::watch(node.clone()));
    tokio::spawn(moved::watch(node.clone()));
    tokio::spawn(upgrade::watch(node.clone()));
    tokio::spawn(copied::watch(node.clone()));
}

/// Counts elections, and turns a failure of the consensus into the end of the node.
async fn watch_raft(node: Node) {
    let mut metrics = node.0.link.raft.news();
    let mut stood_in = 0;
    loop {
        let (role, term, failure) = {
            let now = metrics.newest();
            (
                role(&now),
                now.current_term,
                now.running_state.as_ref().err().map(ToString::to_string),
            )
        };
        if role == MemberRole::Candidate && term != stood_in {
            stood_in = term;
            node.0.elections.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(failure) = failure.filter(|_| !node.0.draining.load(Ordering::Relaxed)) {
            node.fail(&failure);
            return;
        }
        if metrics.changed().await.is_err() {
            if !node.0.draining.load(Ordering::Relaxed) {
                node.fail("the consensus has ended");
            }
            return;
        }
    }
}
