//! Handles a node that was started from a disk copy, or that was killed while frozen for one.
//!
//! The node does not count towards any quorum until a leader has brought it up to date. If no
//! leader can be elected without the node, the cluster needs a rollback (`disk_copy/rollback.rs`).

use std::time::Duration;

use holdfast_core::faults::FaultKind;
use tokio::time::sleep;

use crate::raft::health::distance::RESPONSE_TIMEOUT;
use crate::raft::node::Node;

/// Interval at which a copy checks whether it has caught up, and surveys the other voters.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a copy that knows no other voter waits before it rolls back. The cluster may have
/// grown since the copy was taken, and its leader needs time to contact the copy.
const SOLE_VOTER_DELAY: Duration = Duration::from_secs(10);

/// Makes a node that was started from a disk copy an ordinary member again, once that is safe. Runs
/// until then, or until the node stops.
pub(super) async fn watch(node: Node) {
    let state = &node.inner.link.peers.disk_copy;
    if !state.is_copy() {
        return;
    }

    tracing::warn!(
        event = "raft.started_from_disk_copy",
        "this data directory is a copy that was taken while the server was frozen, or the server \
         was killed while frozen; it cannot vote until it has caught up with a leader"
    );

    tokio::select! {
        biased;
        () = watch_voters(&node) => return,
        () = catch_up(&node) => {}
    }

    // Remove the marker before `set_copy(false)`. After that call a new freeze may write its own
    // marker, which must not be removed.
    let owner = node.clone();
    let removal =
        holdfast_core::runtime::blocking(move || owner.inner.data_dir.clear_frozen_marker())
            .await
            .map_err(std::io::Error::other)
            .flatten();
    if let Err(error) = removal {
        tracing::warn!(
            %error,
            event = "raft.freeze_marker_removal_failed",
            "failed to remove the freeze marker; the next start waits for a leader again"
        );
    }

    state.set_copy(false);
    node.inner.link.raft.set_voting(true);
    tracing::info!("a leader has brought this server up to date: it votes again");
}

/// Waits until the node has applied a leader's read index, which covers all acknowledged writes.
async fn catch_up(node: &Node) {
    while !node.knows_leader() || node.read_barrier().await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Reports a fault while copies prevent an election, and starts a rollback that needs no
/// confirmation. Runs until the node stops.
async fn watch_voters(node: &Node) {
    let fault = node.faults().reporter(FaultKind::DiskCopiesWaiting);
    while !node.is_stopping() {
        let survey = node.survey().await;
        let has_newest =
            survey.newest().is_some_and(|(newest, _)| newest.id == node.inner.identity.id);
        let is_early = survey.voters.len() == 1 && node.inner.started.elapsed() < SOLE_VOTER_DELAY;
        let confirmed = false;

        if !survey.is_blocked_by_copies() {
            fault.clear();
        } else if !survey.has_only_copies() {
            // Delay the fault after the start, because the first connections to the other servers
            // may still be opening.
            if node.inner.started.elapsed() > RESPONSE_TIMEOUT {
                fault.report(&survey);
            }
        } else if !has_newest || is_early {
            fault.clear();
        } else if let Err(error) = node.clone().roll_back(confirmed).await {
            let reason = error.into_reason();
            fault.report(format_args!("{survey}; continuing from the newest log failed: {reason}"));
        }

        sleep(POLL_INTERVAL).await;
    }
}
