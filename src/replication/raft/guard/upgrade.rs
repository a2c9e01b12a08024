//! Compacts the log after an upgrade, because the next release cannot replay entries of the older
//! state version.
//!
//! The node takes a snapshot, purges the log up to it, and only then records the new version in the
//! data directory. The next step is always derived from what is on disk. A node that was down
//! during the upgrade, or that crashes between two steps, therefore continues at its next start.

use std::time::Duration;

use holdfast_core::causes::with_causes;
use holdfast_core::faults::{Fault, FaultKind};
use holdfast_core::runtime::blocking;
use holdfast_state::StateVersion;
use tokio::time::Instant;

use super::snapshot_turn::is_own_turn;
use super::snapshots::{RETRY_DELAY, has_disk_space, take_and_announce};
use super::ticker::Ticker;
use crate::raft::api::RaftError;
use crate::raft::node::Node;

/// Interval between two steps of the compaction.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a step of the compaction has to be repeated.
#[derive(Debug, thiserror::Error)]
enum CompactionError {
    #[error("no snapshot could be taken")]
    Snapshot,
    #[error("the log can't be purged")]
    Purge(#[from] RaftError),
    #[error("the state version can't be recorded in the data directory")]
    Record(#[from] std::io::Error),
}

/// Compacts the log whenever that is due. Runs until the node stops, or until no further upgrade is
/// possible with this program.
pub(super) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.inner.started, POLL_INTERVAL);
    let mut not_before = Instant::now();

    while !node.is_stopping() {
        let active = node.inner.applied.version();
        if !is_due(&node, active) {
            if active == node.inner.applied.supported_version {
                return;
            }
        } else if Instant::now() >= not_before
            && let Err(error) = advance_compaction(&node, active).await
        {
            tracing::warn!(
                error = with_causes(&error),
                event = "snapshot.upgrade_compaction_failed",
                "the log still has entries from before the upgrade; retrying later"
            );
            not_before = Instant::now() + RETRY_DELAY;
        }

        tick.tick().await;
    }
}

/// Returns the fault that the node's status lists while a compaction after an upgrade is
/// unfinished.
pub(crate) fn fault(node: &Node) -> Option<Fault> {
    is_due(node, node.inner.applied.version()).then(|| Fault::new(FaultKind::UpgradeCompaction, ""))
}

/// Returns true if the data directory does not record the `active` state version yet.
fn is_due(node: &Node, active: StateVersion) -> bool {
    // A state has the first version until the cluster is initialised, so that version needs no
    // compaction.
    active != StateVersion::FIRST && active != *node.inner.log_version.lock()
}

/// Performs the next step of the compaction.
async fn advance_compaction(node: &Node, active: StateVersion) -> Result<(), CompactionError> {
    let Some(index) = first_snapshot_index(node, active) else {
        return take_in_turn(node).await;
    };
    let is_purged = node.inner.link.raft.request_purge(index).await?;
    if !is_purged {
        return Ok(());
    }

    let writer = node.clone();
    blocking(move || writer.inner.data_dir.set_log_version(active))
        .await
        .map_err(std::io::Error::other)??;

    *node.inner.log_version.lock() = active;
    tracing::info!(state_version = active.get(), "the log has no entry of an older state version");
    Ok(())
}

/// Returns the last log index of the oldest snapshot that has `version`.
fn first_snapshot_index(node: &Node, version: StateVersion) -> Option<u64> {
    let first = node
        .inner
        .snapshots
        .all()
        .into_iter()
        .filter(|file| file.meta().version == version)
        .filter_map(|file| file.meta().last)
        .map(|last| last.index)
        .min();

    // Ignore a snapshot that is ahead of the applied state. That happens because a snapshot from
    // the leader is published before it is installed.
    first.filter(|index| Some(*index) <= node.inner.applied.index())
}

/// Takes a snapshot, unless it is another member's turn.
async fn take_in_turn(node: &Node) -> Result<(), CompactionError> {
    let lock = node.inner.snapshot_lock.lock().await;
    if !has_disk_space(node, node.inner.snapshots.current().map_or(0, |file| file.bytes())) {
        return Err(CompactionError::Snapshot);
    }

    if is_own_turn(node).await {
        take_and_announce(node, &lock).await.ok_or(CompactionError::Snapshot)?;
    }
    Ok(())
}
