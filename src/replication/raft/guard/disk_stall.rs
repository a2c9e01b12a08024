//! Transfers leadership away from a leader whose disk has stalled, for example while a virtual
//! machine's file systems are frozen for a snapshot.
//!
//! Raft does not replace this leader by itself: the followers still receive its heartbeats, and
//! they commit entries without its disk. But clients get no responses, because a leader responds
//! only after it has applied an entry, and applying waits for its own disk (I2).

use std::time::Duration;

use tokio::time::Instant;

use crate::raft::node::Node;

/// Number of times that a leader polls its WAL within the maximum election timeout. The disk counts
/// as stalled if it has made no progress for that many polls. Elapsed time alone proves nothing,
/// because the whole process may have been paused.
const MAX_STALLED_POLLS: u32 = 3;
/// Minimum time as the leader before a disk stall causes a transfer. If all disks are slow,
/// leadership must not rotate endlessly.
const MIN_TENURE: Duration = Duration::from_secs(5);

/// Counts the consecutive polls in which committed entries have not become durable on the local
/// disk.
#[derive(Default)]
struct DiskStallDetector {
    polls: u32,
    durable: Option<u64>,
}

impl DiskStallDetector {
    fn is_stalled(&mut self, durable: Option<u64>, committed: Option<u64>) -> bool {
        let no_progress = durable < committed && durable == self.durable;
        self.polls = if no_progress { self.polls.saturating_add(1) } else { 0 };
        self.durable = durable;

        self.polls > MAX_STALLED_POLLS
    }
}

/// Monitors the WAL's disk while this node is the leader. Runs until the node stops.
pub(super) async fn watch(node: Node) {
    let mut metrics = node.inner.link.raft.watch_leadership();
    while !node.is_stopping() {
        if metrics.current_and_mark_seen().state.is_leader() {
            monitor_while_leader(&node).await;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

async fn monitor_while_leader(node: &Node) {
    let link = &node.inner.link;
    let leader_since = Instant::now();
    let mut detector = DiskStallDetector::default();
    let mut metrics = link.raft.watch_metrics();
    let mut previous_committed = None;

    while metrics.current_and_mark_seen().state.is_leader() && !node.is_stopping() {
        let committed = link.raft.current_metrics().local_committed.map(|id| id.index);
        let durable = link.wal.durable_index();
        if detector.is_stalled(durable, committed) && leader_since.elapsed() >= MIN_TENURE {
            step_down(node, durable).await;
            detector = DiskStallDetector::default();
        }

        // Poll only while there is write activity. An idle leader waits for a change of the metrics
        // instead, which saves wake-ups.
        let has_new_commits = committed != previous_committed;
        previous_committed = committed;
        if has_new_commits || durable < committed {
            tokio::time::sleep(node.inner.options.times.election_max / (MAX_STALLED_POLLS + 1))
                .await;
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Transfers leadership, and redirects callers to other servers until the durable index has moved
/// past `durable`. Does not wait for the new leader, because Raft reports nothing until the new
/// term has been written to the stalled disk.
async fn step_down(node: &Node, durable: Option<u64>) {
    let link = &node.inner.link;
    let Ok(to) = link.best_transfer_target() else { return };

    tracing::error!(
        to = to.get(),
        event = "raft.disk_stalled",
        "the log's disk does not answer; transferring leadership. Check it (dmesg) unless it is \
         frozen for a snapshot"
    );
    if let Err(error) = link.raft.transfer_leadership(to).await {
        tracing::warn!(
            %error,
            event = "raft.stalled_leader_transfer_failed",
            "transferring leadership failed"
        );
        return;
    }

    let stalled_since = Instant::now();
    let mut durable_index = link.wal.subscribe_durable();
    link.disk_stalled.send_replace(true);
    // The wait ends with an error if the WAL fails. That needs no handling here, because the node
    // then stops.
    if durable_index.wait_for(|index| *index != durable).await.is_ok() {
        tracing::info!(seconds = stalled_since.elapsed().as_secs(), "the log's disk answers again");
    }
    link.disk_stalled.send_replace(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the polls at which a stall is detected, given the durable index and the commit index
    /// at each poll.
    fn hangs(polls: &[(u64, u64)]) -> Vec<usize> {
        let mut detector = DiskStallDetector::default();
        let hangs = |(_, (durable, committed)): &(usize, &(u64, u64))| {
            detector.is_stalled(Some(*durable), Some(*committed))
        };
        polls.iter().enumerate().filter(hangs).map(|(poll, _)| poll).collect()
    }

    #[test]
    fn stall_is_detected_after_four_polls_without_progress_on_committed_entries() {
        assert_eq!(hangs(&[(7, 7), (7, 8), (7, 8), (7, 9), (7, 9), (9, 9)]), [4]);
        // No stall: a slow disk, an idle disk, and a disk that is no slower than the others.
        assert_eq!(hangs(&[(7, 7), (7, 8), (7, 9), (7, 9), (8, 9), (8, 10), (9, 10)]), [0; 0]);
        assert_eq!(hangs(&[(7, 7); 9]), [0; 0]);
        assert_eq!(hangs(&[(7, 6); 9]), [0; 0]);
    }
}
