//! Fast failover: a leader whose process has died is replaced immediately, without waiting for its
//! lease to expire.
//!
//! When a process dies, the kernel closes its connections and its port refuses new ones, long
//! before an election timeout would expire. A follower that observes both ends the dead leader's
//! lease and starts a pre-vote. The other nodes grant it only if they have observed the same, and a
//! leader that a quorum still acknowledges refuses it, so a single follower cannot disrupt the
//! cluster. Safety does not depend on the lease: every read is confirmed by a quorum (ReadIndex),
//! and votes are counted as usual. A host that fails without closing its connections is still
//! detected by the election timeout.

use std::future::Future;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::raft::adapter::types::Vote;
use crate::raft::api::Member;
use crate::raft::node::Node;

/// Delays between probes of the leader's port, in milliseconds. A dying process closes its files
/// one at a time, which can be slow on a busy machine.
const PROBE_DELAYS_MS: [u64; 8] = [10, 20, 20, 50, 100, 200, 400, 800];
/// Timeout of one probe of the leader's port. A probe that times out is repeated.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// Delay between the voters' elections on a local network, so that they do not split the vote.
const ELECTION_STAGGER_DELAY: Duration = Duration::from_millis(40);
/// Time that the first voter waits for a running election to finish. The second voter waits twice
/// as long, and so on.
const RUNNING_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the vote is read during a failover.
const VOTE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time for which messages from a dead leader can still arrive. Any later contact shows
/// that the leader is alive.
const MAX_LAST_MESSAGE_DELAY: Duration = Duration::from_secs(1);

/// The times of this node's pre-votes, counted from the detection of the leader's death.
struct ElectionSchedule {
    own_id: u64,
    /// Number of voters that start an election before this node.
    earlier_voters: u32,
    /// Delay between the pre-votes of consecutive voters.
    turn: Duration,
    /// This node's vote at the last step.
    vote: Vote,
    retry_interval: Duration,
    due: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum ElectionStep {
    Wait,
    PreVote,
    Finish,
}

impl ElectionSchedule {
    fn new(
        own_id: u64,
        vote: Vote,
        earlier_voters: u32,
        voters: u32,
        round_trip: Duration,
    ) -> Self {
        let turn = ELECTION_STAGGER_DELAY + 2 * round_trip;
        Self {
            own_id,
            earlier_voters,
            turn,
            vote,
            retry_interval: turn * voters,
            due: turn * earlier_voters,
        }
    }

    /// Returns the next step, given this node's current vote.
    ///
    /// The schedule finishes only when this node follows another leader, and not when it wins. A
    /// late candidate with a higher term and a shorter log can still depose the winner. The deposed
    /// node may then be the only one that can be elected, so it must campaign again.
    fn next_step(&mut self, vote: Vote, now: Duration) -> ElectionStep {
        // The wait between pre-votes grows with the elapsed time, so that an election can finish
        // even on very slow disks.
        let backoff = now / 4;
        let is_own = vote.leader_id.voted_for == self.own_id;

        if vote != self.vote {
            if vote.committed && !is_own {
                return ElectionStep::Finish;
            }

            // The vote has changed, so an election is running. Give it time to finish.
            self.vote = vote;
            self.retry_interval =
                (RUNNING_ELECTION_TIMEOUT + self.turn) * (self.earlier_voters + 1);
            self.due = now + self.retry_interval.max(backoff);
        }

        // A committed vote for this node means that this node has won the election.
        let has_won = vote.committed && is_own;
        if has_won || now < self.due {
            return ElectionStep::Wait;
        }

        self.due = now + self.retry_interval.max(backoff);
        ElectionStep::PreVote
    }
}

/// A guard that lives as long as a stream from the leader. When it is dropped, it checks whether
/// the leader has died. A guard is needed because openraft drops the stream of a broken connection
/// without reading it to its end.
pub(crate) struct LeaderStreamGuard(Node);

impl LeaderStreamGuard {
    pub(crate) fn new(node: Node) -> Self {
        Self(node)
    }

    pub(crate) fn node(&self) -> &Node {
        &self.0
    }
}

impl Drop for LeaderStreamGuard {
    fn drop(&mut self) {
        spawn_leader_check(&self.0);
    }
}

/// Spawns a check of whether the leader has died, after its replication stream has ended.
///
/// Only one check runs at a time. If another stream ends during a check, a further check follows,
/// because the running check may have just seen the leader alive.
fn spawn_leader_check(node: &Node) {
    // The counter is above 0 while a check is running. That task sees the increment and repeats its
    // check.
    if node.is_stopping() || node.inner.pending_leader_checks.fetch_add(1, Ordering::AcqRel) > 0 {
        return;
    }

    let runtime = node.runtime();
    let node = node.clone();
    runtime.spawn(async move {
        loop {
            let pending = node.inner.pending_leader_checks.load(Ordering::Acquire);
            check_leader(&node).await;

            // The reset fails if another stream has ended during the check, and the check is then
            // repeated.
            let reset = node.inner.pending_leader_checks.compare_exchange(
                pending,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            if reset.is_ok() || node.is_stopping() {
                return;
            }
        }
    });
}

async fn check_leader(node: &Node) {
    let Some((leader, schedule)) = plan_failover(node) else { return };

    let previous_ack_ms = node.inner.last_quorum_ack_ms.load(Ordering::Relaxed);
    let leader_seen = || {
        node.is_stopping()
            || node.inner.last_quorum_ack_ms.load(Ordering::Relaxed) > previous_ack_ms
    };
    if is_port_closed(|| node.inner.link.peers.probe(&leader), leader_seen).await {
        replace_leader(node, schedule).await;
    }
}

/// Returns the leader that this voter follows, and the schedule for replacing that leader.
fn plan_failover(node: &Node) -> Option<(Member, ElectionSchedule)> {
    let round_trip = node.inner.link.peers.round_trips.longest();
    let metrics = node.inner.link.raft.current_metrics();
    let leader = metrics.current_leader.filter(|leader| *leader != metrics.id)?;

    let membership = &metrics.membership_config;
    let mut voters: Vec<u64> = membership.voter_ids().filter(|id| *id != leader).collect();
    voters.sort_unstable();
    voters.dedup();

    let earlier_voters = voters.iter().position(|id| *id == metrics.id)?;
    let earlier_voters = u32::try_from(earlier_voters).ok()?;
    let voters = u32::try_from(voters.len()).ok()?;
    let schedule =
        ElectionSchedule::new(metrics.id, metrics.vote, earlier_voters, voters, round_trip);
    Some((membership.get_node(&leader)?.clone(), schedule))
}

/// Returns true if connecting to the leader's port fails with ECONNREFUSED. Stops probing when a
/// new message from the leader arrives.
async fn is_port_closed<T>(probe: impl Fn() -> T, leader_seen: impl Fn() -> bool) -> bool
where
    T: Future<Output = io::Result<()>>,
{
    for pause in PROBE_DELAYS_MS {
        match tokio::time::timeout(PROBE_TIMEOUT, probe()).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            // A successful connection, a timeout or a reset proves nothing yet, so probe again. The
            // listener may be the last socket that a dying process closes, and closing it resets
            // the connections in its backlog.
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => {}
            Ok(Err(_)) => return false,
        }

        tokio::time::sleep(Duration::from_millis(pause)).await;
        if leader_seen() {
            return false;
        }
    }

    false
}

/// Starts pre-votes until this node follows a live leader, or until a lease and an election timeout
/// have elapsed, after which the election timer is active.
async fn replace_leader(node: &Node, mut schedule: ElectionSchedule) {
    let raft = &node.inner.link.raft;
    let dead_vote = schedule.vote;
    let started = Instant::now();
    tracing::info!(
        leader = dead_vote.leader_id.voted_for,
        "the leader's process has ended; starting an election without waiting for its lease"
    );

    let timeout = node.extend_for_distance(2 * node.inner.options.times.election_max);
    while !node.is_stopping() && started.elapsed() < timeout {
        let vote = raft.current_metrics().vote;
        if vote == dead_vote {
            // The difference is the time from the start of the failover to the latest contact with
            // a quorum.
            let is_alive =
                started.elapsed().saturating_sub(node.freshness().age) > MAX_LAST_MESSAGE_DELAY;
            if is_alive {
                return;
            }
            // A message that the leader sent before it died may have renewed the lease.
            if raft.end_lease(dead_vote).await.is_err() {
                return;
            }
        }

        match schedule.next_step(vote, started.elapsed()) {
            ElectionStep::Wait => tokio::time::sleep(VOTE_POLL_INTERVAL).await,
            ElectionStep::PreVote => {
                let Ok(()) = raft.start_election().await else { return };
            }
            ElectionStep::Finish => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::TryFutureExt as _;

    use super::*;
    use crate::raft::adapter::types::raft_vote;
    use crate::storage::wal;

    fn vote(term: u64, node: u64, committed: bool) -> Vote {
        raft_vote(wal::Vote { term, voted_for: Some(node), committed }).unwrap()
    }

    #[test]
    fn winner_that_is_deposed_by_a_late_candidate_campaigns_again() {
        let mut schedule = ElectionSchedule::new(2, vote(1, 1, true), 0, 2, Duration::ZERO);
        for (ms, current, expected) in [
            (0, vote(1, 1, true), ElectionStep::PreVote),
            (100, vote(2, 2, false), ElectionStep::Wait),
            (200, vote(2, 2, true), ElectionStep::Wait),
            (1_900, vote(2, 2, true), ElectionStep::Wait),
            (2_000, vote(3, 3, false), ElectionStep::Wait),
            (3_100, vote(3, 3, false), ElectionStep::PreVote),
            (3_200, vote(4, 3, true), ElectionStep::Finish),
        ] {
            assert_eq!(
                schedule.next_step(current, Duration::from_millis(ms)),
                expected,
                "at {ms} ms"
            );
        }
    }

    #[test]
    fn refused_pre_votes_are_repeated_in_turns_that_outlast_two_round_trips() {
        let dead = vote(1, 1, true);
        let mut schedule = ElectionSchedule::new(3, dead, 1, 2, Duration::from_millis(80));
        let times: Vec<u64> = (0..20_000)
            .filter(|ms| {
                schedule.next_step(dead, Duration::from_millis(*ms)) == ElectionStep::PreVote
            })
            .collect();

        assert_eq!(times[..3], [200, 600, 1_000]);
        assert!(times.len() < 20 && times.iter().any(|ms| *ms > 15_000), "{times:?}");
    }

    #[tokio::test]
    async fn port_counts_as_closed_only_if_connections_are_refused() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let probe = |address: String| async move {
            tokio::net::TcpStream::connect(address).await.map(drop)
        };
        assert!(!is_port_closed(|| probe(address.clone()), || true).await);

        drop(listener);
        assert!(is_port_closed(|| probe(address.clone()), || false).await);
        assert!(!is_port_closed(|| probe("no.such.host.invalid:1".to_owned()), || false).await);
    }

    #[tokio::test]
    async fn dead_process_is_detected_if_its_port_closes_long_after_its_connections() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let checks = std::cell::Cell::new(0);
        let listener = std::cell::RefCell::new(Some(listener));
        let leader_seen = || {
            checks.set(checks.get() + 1);
            // Close the port only shortly before the last probe.
            if checks.get() == PROBE_DELAYS_MS.len() - 2 {
                listener.borrow_mut().take();
            }
            false
        };

        assert!(
            is_port_closed(|| tokio::net::TcpStream::connect(&address).map_ok(drop), leader_seen)
                .await
        );
    }
}
