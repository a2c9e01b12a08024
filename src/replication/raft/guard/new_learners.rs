//! Prepares a recent snapshot for a new learner, because loading a snapshot is several times faster
//! than replaying the log that leads to it.
//!
//! This only saves time. If it fails, or the leader changes, the learner catches up from the
//! existing snapshot and log.

use std::collections::BTreeSet;
use std::time::Duration;

use super::snapshots::{SMALL_LOG_DIVISOR, has_disk_space, size_if_outdated, take};
use super::ticker::Ticker;
use crate::raft::api::RaftError;
use crate::raft::node::Node;

/// Interval between checks of whether the node is stopping.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a learner waits for its snapshot. The command that sets up the learner's
/// host fails after ten minutes without progress.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);

/// Prepares a snapshot whenever learners are added, and then lets replication to them begin. Runs
/// until the node stops.
pub(super) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.0.started, POLL_INTERVAL);
    let waiting = &node.0.link.peers.new_learners;
    let mut changes = waiting.subscribe();

    while !node.is_stopping() {
        if !changes.borrow_and_update().is_empty() {
            // A task of its own finishes the snapshot after the timeout too.
            let prepared = tokio::spawn(prepare_snapshot(node.clone()));
            match tokio::time::timeout(SNAPSHOT_TIMEOUT, prepared).await {
                Ok(Ok(Ok(()))) => {}
                outcome => tracing::info!(?outcome, "a new learner gets no new snapshot"),
            }
            waiting.send_modify(BTreeSet::clear);
        }

        tokio::select! {
            biased;
            _ = changes.changed() => {}
            _ = tick.tick() => {}
        }
    }
}

async fn prepare_snapshot(node: Node) -> Result<(), RaftError> {
    let wal = &node.0.link.wal;
    let snapshots = &node.0.snapshots;
    let small_log_bytes = node.0.options.sizes.snapshot_floor_bytes / SMALL_LOG_DIVISOR;

    // A build that is in progress may make another one unnecessary.
    let lock = node.0.snapshot_lock.lock().await;
    if size_if_outdated(&node).is_some_and(|needed| has_disk_space(&node, needed)) {
        // The reason of a failure is logged.
        take(&node, &lock).await;
    }
    drop(lock);

    // Openraft sends a snapshot only in place of entries that are purged.
    if wal.purged().is_none()
        && wal.payload_bytes(0) > small_log_bytes
        && snapshots.current().is_some()
    {
        node.0.link.raft.purge_first_entries().await?;
    }

    Ok(())
}
