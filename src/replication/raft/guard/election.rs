//! The election timer.
//!
//! Openraft has one fixed time both for the leader's lease, without which the leader accepts no
//! write, and for the followers' wait before an election. Across sites the lease must outlast
//! several round trips, while a local cluster should replace its leader quickly. Openraft therefore
//! gets a long lease (`adapter/start.rs`), and this timer ends a follower's lease and starts its
//! elections according to the measured distance.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::raft::adapter::consensus::{Leadership, leader_contact_age};
use crate::raft::adapter::runtime::draw_random;
use crate::raft::api::RaftError;
use crate::raft::node::Node;

/// Runs the election timer, which restarts whenever the vote or the members change. Runs until Raft
/// stops, because the other nodes may need the vote of a draining node.
pub(super) async fn watch(node: Node) {
    let raft = &node.inner.link.raft;
    let mut leadership = raft.watch_leadership();
    loop {
        let current = leadership.current_and_mark_seen().clone();

        // Openraft's own timer is used in two cases. A leader needs it, because only openraft can
        // end a failed leadership transfer. A single voter uses it, because openraft elects that
        // voter without any wait.
        let is_left_to_openraft =
            current.state.is_leader() || current.membership.voter_ids().all(|id| id == current.id);
        raft.set_builtin_election_timer(is_left_to_openraft);

        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            Err(_stopped) = run_timer(&node, &current), if !is_left_to_openraft => return,
        }
    }
}

/// Starts one pre-vote after another while no leader is in contact.
async fn run_timer(node: &Node, leadership: &Leadership) -> Result<Infallible, RaftError> {
    let raft = &node.inner.link.raft;
    let started = Instant::now();

    loop {
        while let Some(end) = lease_end(node, leadership, started) {
            sleep_until(end).await;
        }
        if leadership.followed().is_some() {
            raft.end_lease(leadership.vote).await?;
        }

        sleep(election_delay(node, leadership)).await;
        // This does nothing if a message from the leader has renewed the lease.
        raft.start_election().await?;
    }
}

/// Returns when the lease of the followed leader ends, or `None` if no lease is running. Without
/// any contact with the leader, the lease counts from `timer_start`.
fn lease_end(node: &Node, leadership: &Leadership, timer_start: Instant) -> Option<Instant> {
    let age = leader_contact_age(&node.inner.link.raft.current_metrics())
        .unwrap_or(timer_start.elapsed());
    let remaining =
        node.extend_for_distance(node.inner.options.times.election_max).saturating_sub(age);
    if leadership.followed().is_none() || remaining.is_zero() {
        return None;
    }

    Some(Instant::now() + remaining)
}

/// Returns the time before this node's next pre-vote.
///
/// The random part prevents a split vote only if it is long compared with a round trip. Distant
/// voters therefore also take turns in the order of their ids. Each turn lasts for the two round
/// trips of a pre-vote and a vote.
fn election_delay(node: &Node, leadership: &Leadership) -> Duration {
    let times = &node.inner.options.times;
    let spread = times.election_max.saturating_sub(times.election_min).as_nanos();

    // If the minimum and maximum timeouts are equal, the random part is zero.
    let random =
        Duration::from_nanos_u128(u128::from(draw_random()).checked_rem(spread).unwrap_or(0));

    let round_trip = node.inner.link.peers.round_trips.longest();
    let earlier_turns: Duration = leadership
        .membership
        .voter_ids()
        .filter(|id| *id < leadership.id && Some(*id) != leadership.followed())
        .map(|_| 2 * round_trip)
        .sum();

    times.election_min + random + round_trip + earlier_turns
}
