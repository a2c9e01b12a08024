//! Sends the leader's heartbeats. An idle leader skips every second heartbeat (docs/decisions, "An
//! idle leader sends half of the heartbeats").

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::ticker::next_aligned;
use crate::raft::api::RaftTimeouts;
use crate::raft::node::Node;

/// Maximum interval between heartbeats. The quorum age that a follower sees can reach twice this
/// value, and must stay below one second for the follower to count as ready.
pub(super) const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the heartbeat interval. It leaves enough time for each heartbeat to arrive before a
/// follower ends the leader's lease, which it does after the maximum election timeout.
fn period(times: &RaftTimeouts, is_idle: bool) -> Duration {
    let idle = (2 * times.heartbeat).min(times.election_max.saturating_sub(times.heartbeat));
    MAX_HEARTBEAT_INTERVAL.min(if is_idle { idle } else { times.heartbeat })
}

/// Sends heartbeats while this node is the leader. Runs until Raft stops, because a draining leader
/// must still send heartbeats.
pub(super) async fn watch(node: Node) {
    let raft = &node.inner.link.raft;
    let times = &node.inner.options.times;
    let mut leadership = raft.watch_leadership();
    let mut committed = None;

    loop {
        while !leadership.current_and_mark_seen().state.is_leader() {
            if leadership.changed().await.is_err() {
                return;
            }
        }

        if raft.send_heartbeat().await.is_err() {
            return;
        }

        // The leader is idle if its whole log was already committed at the previous heartbeat.
        let is_idle = {
            let metrics = raft.current_metrics();
            let previous_committed = committed;
            committed = metrics.local_committed.map(|id| id.index);
            previous_committed == metrics.last_log_index
        };
        let next = next_aligned(node.inner.started, period(times, is_idle), Instant::now());
        if let Ok(Err(_)) = timeout_at(next, leadership.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the heartbeat intervals of a busy and an idle leader, in milliseconds.
    fn periods(heartbeat: u64, election_max: u64) -> [u128; 2] {
        let [heartbeat, election_max] = [heartbeat, election_max].map(Duration::from_millis);
        let election_min = 2 * heartbeat;
        let times = RaftTimeouts { heartbeat, election_min, election_max };
        [false, true].map(|is_idle| period(&times, is_idle).as_millis())
    }

    #[test]
    fn idle_leader_doubles_the_interval_within_lease_and_readiness_limits() {
        assert_eq!(periods(60, 800), [60, 120]);
        assert_eq!(periods(100, 350), [100, 200]);
        assert_eq!(periods(100, 210), [100, 110]);
        assert_eq!(periods(150, 1600), [150, 200]);
        assert_eq!(periods(900, 5000), [200, 200]);
    }
}
