//! Sends the leader's heartbeats, and lets openraft look at its election timer only while no leader is heard.
//!
//! Left to itself it would look five times for each heartbeat, which was half of all that an idle server did. An idle leader leaves out every
//! second heartbeat (docs/decisions, "An idle leader sends half of the heartbeats").

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::ticker::on_grid;
use crate::raft::api::RaftTimes;
use crate::raft::node::Node;

/// Longest time between two heartbeats. The proof of a quorum that a follower has gets twice as old, and at one second it is not ready any more.
pub(super) const LONGEST_PERIOD: Duration = Duration::from_millis(200);

/// The time between two heartbeats. It leaves each the time to be answered within the leader's lease, which is the longest election timeout.
fn period(times: &RaftTimes, is_idle: bool) -> Duration {
    let idle = (2 * times.heartbeat).min(times.election_max.saturating_sub(times.heartbeat));
    LONGEST_PERIOD.min(if is_idle { idle } else { times.heartbeat })
}

/// Ends with the consensus: a leader that drains still has to be heard.
pub(super) async fn watch(node: Node) {
    let (raft, times) = (&node.0.link.raft, &node.0.options.times);
    let (mut news, mut committed) = (raft.leadership(), None);
    loop {
        let (leads, follows) = {
            let now = news.newest();
            (now.state.is_leader(), now.current_leader.is_some_and(|leader| leader != now.id))
        };
        // No election is due before the leader's lease has run out, which began after its proof of a quorum. The proof of an idle one is older.
        let older = period(times, true).saturating_sub(times.heartbeat);
        let calm = (times.election_max + older).saturating_sub(node.freshness().age);
        let is_calm = follows && !calm.is_zero();
        raft.set_ticking(!leads && !is_calm);
        if leads && raft.beat().await.is_err() {
            return;
        }
        let is_idle = {
            let now = raft.now();
            let before = std::mem::replace(&mut committed, now.local_committed.map(|id| id.index));
            leads && before == now.last_log_index
        };
        let (period, now) = (period(times, is_idle), Instant::now());
        let until = if is_calm { now + calm } else { on_grid(node.0.started, period, now) };
        if let Ok(Err(_)) = timeout_at(until, news.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Milliseconds between the heartbeats of a busy and of an idle leader.
    fn periods(heartbeat: u64, election_max: u64) -> [u128; 2] {
        let [heartbeat, election_max] = [heartbeat, election_max].map(Duration::from_millis);
        let (election_min, snapshot_chunk) = (2 * heartbeat, Duration::ZERO);
        let times = RaftTimes { heartbeat, election_min, election_max, snapshot_chunk };
        [false, true].map(|is_idle| period(&times, is_idle).as_millis())
    }

    #[test]
    fn an_idle_leader_waits_twice_as_long_but_keeps_its_lease_and_its_followers_ready() {
        assert_eq!(periods(60, 800), [60, 120]);
        assert_eq!(periods(100, 350), [100, 200]);
        assert_eq!(periods(100, 210), [100, 110]);
        assert_eq!(periods(150, 1600), [150, 200]);
        assert_eq!(periods(900, 5000), [200, 200]);
    }
}
