//! Transfers leadership away from a leader whose heartbeats arrive but whose entries do not, to a
//! node that can replicate entries.
//!
//! Heartbeats and entries use different connections. A leader can have an open connection for
//! heartbeats and be unable to open one for entries. For example, its clock may be wrong, so that
//! it considers the other nodes' certificates not yet valid, or a middlebox may keep old
//! connections alive and block new ones. Alternatively, its link may be slower than the write rate,
//! so that heartbeats arrive late but steadily while entries and responses queue up. In each case
//! the followers do not start an election, the leader does not step down, and almost nothing is
//! committed.
//!
//! The leader therefore queries the other voters' logs when an entry has been uncommitted for too
//! long, or when their heartbeat responses are persistently late. If they lack entries that were
//! sent before the query, or do not respond in time, it transfers leadership: the most up-to-date
//! voter starts an election immediately. It remains the leader if another leader would be no
//! faster: if the other voters have the entries and are only slow to sync them, or if no other node
//! could be elected or could write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use holdfast_proto::peer::v1 as pb;
use tokio::time::Instant;

use crate::raft::adapter::consensus::{last_response_ages, quorum_age, role};
use crate::raft::adapter::types::Vote;
use crate::raft::adapter::wire::vote_to_wire;
use crate::raft::api::{Member, MemberRole};
use crate::raft::node::Node;
use crate::raft::transport::peers::ConnectionClass;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an entry may stay uncommitted, or responses may be late, before the leader queries the
/// other voters.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A member counts as alive if it has responded to a heartbeat that was sent within this window.
const PEER_ALIVE_WINDOW: Duration = Duration::from_secs(3);
/// Minimum time as the leader before a replication stall causes a transfer, if the leader has
/// committed anything. If all nodes are slow, leadership must not rotate endlessly.
const MIN_TENURE: Duration = Duration::from_secs(5);
/// Time allowed for the election after a transfer, in multiples of the maximum election timeout.
/// Such an election does not wait for a lease to expire.
const TRANSFER_TIMEOUT_FACTOR: u32 = 3;

/// The leader's replication state at one poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReplicationSample {
    term: u64,
    last: u64,
    committed: u64,
    /// Whether heartbeat responses are late: the last heartbeat that a quorum acknowledged was sent
    /// at least one election timeout ago.
    late: bool,
}

/// A period in which heartbeat responses were late.
#[derive(Debug, Clone, Copy)]
struct LatePeriod {
    since: Instant,
    last: Instant,
}

/// A poll that found uncommitted entries.
#[derive(Debug)]
struct Backlog {
    polled_at: Instant,
    last_index: u64,
}

/// Detects stalled replication from the samples that the leader has taken in its current term.
#[derive(Debug)]
struct ReplicationStallDetector {
    leader_since: Instant,
    first: ReplicationSample,
    /// The current period of late heartbeat responses; `None` if none was late recently. The period
    /// survives a single timely response, because those occur even on a congested link.
    late: Option<LatePeriod>,
    /// The earlier polls, starting with the oldest whose last log index is not yet committed.
    waiting: VecDeque<Backlog>,
}

impl ReplicationStallDetector {
    fn new(now: Instant, first: ReplicationSample) -> Self {
        Self { leader_since: now, first, late: None, waiting: VecDeque::new() }
    }

    /// Returns true if another poll with the same sample would change nothing.
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.late.is_none()
    }

    /// Records a sample. If replication has stalled for too long, returns the last log index of the
    /// previous poll. That entry was sent at least one poll ago, so on a healthy network a follower
    /// has it by the time that a status request arrives.
    fn observe(&mut self, now: Instant, sample: ReplicationSample) -> Option<u64> {
        let previous_last = self.waiting.back().map(|poll| poll.last_index);

        while self.waiting.front().is_some_and(|poll| poll.last_index <= sample.committed) {
            self.waiting.pop_front();
        }
        if sample.last > sample.committed {
            self.waiting.push_back(Backlog { polled_at: now, last_index: sample.last });
        }

        // A period ends after two and a half poll intervals without a late sample, so a single
        // timely sample does not end it.
        self.late = self.late.filter(|period| now - period.last < POLL_INTERVAL * 5 / 2);
        if sample.late {
            let since = self.late.map_or(now, |period| period.since);
            self.late = Some(LatePeriod { since, last: now });
        }

        let waiting_since = self.waiting.front().map(|poll| poll.polled_at);
        let late_since = self.late.map(|period| period.since);
        let stalled_since = [waiting_since, late_since].into_iter().flatten().min()?;

        let stays = sample.committed > self.first.committed && now - self.leader_since < MIN_TENURE;
        if stays || now - stalled_since < STALL_TIMEOUT {
            return None;
        }

        previous_last
    }
}

/// The leader's information about a live voter, which may be the leader itself.
#[derive(Debug, Clone)]
struct Voter {
    member: Member,
    is_this_node: bool,
    last_log_index: u64,
    disk_low: bool,
}

/// Monitors replication while this node is the leader. Runs until the node stops.
pub(crate) async fn watch(node: Node) {
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut tenure: Option<ReplicationStallDetector> = None;
    let mut metrics_watch = node.inner.link.raft.watch_metrics();
    let mut sample = None;

    loop {
        // While this node is not the leader or has no backlog, wait for a change of the metrics
        // instead of polling, which saves wake-ups.
        if sample.is_none() || tenure.as_ref().is_some_and(ReplicationStallDetector::is_idle) {
            while take_sample(&node) == sample {
                if metrics_watch.changed().await.is_err() {
                    return;
                }
                tick.reset();
            }
        }

        let now = tick.tick().await;
        if node.is_stopping() {
            return;
        }

        sample = take_sample(&node);
        let Some(sample) = sample else {
            tenure = None;
            continue;
        };

        let detector = tenure
            .take()
            .filter(|tenure| tenure.first.term == sample.term)
            .unwrap_or_else(|| ReplicationStallDetector::new(now, sample));
        let Some(goal) = tenure.insert(detector).observe(now, sample) else { continue };

        if let Some((to, vote)) = find_successor(&node, goal).await {
            force_transfer(&node, &to, vote).await;
            tenure = None;
        }
    }
}

fn election_timeout(node: &Node) -> Duration {
    node.extend_for_distance(node.inner.options.times.election_max)
}

/// Returns a sample of the replication state if this node is the leader and a quorum responds to
/// it. Without such a quorum, the followers' election timeouts handle the failure.
fn take_sample(node: &Node) -> Option<ReplicationSample> {
    let metrics = node.inner.link.raft.current_metrics();
    let age = quorum_age(&metrics).filter(|age| *age < PEER_ALIVE_WINDOW)?;
    if role(&metrics) != MemberRole::Leader {
        return None;
    }

    Some(ReplicationSample {
        term: metrics.current_term,
        last: metrics.last_log_index.unwrap_or(0),
        committed: metrics.local_committed.as_ref().map_or(0, |id| id.index),
        late: age >= election_timeout(node),
    })
}

/// Returns a voter that would be a better leader than this node, together with this node's current
/// vote.
async fn find_successor(node: &Node, goal: u64) -> Option<(Member, Vote)> {
    let (vote, members, matched_if_alive) = {
        let metrics = node.inner.link.raft.current_metrics();
        let membership = metrics.membership_config.membership();
        let members: BTreeMap<u64, Member> = membership
            .voter_ids()
            .filter_map(|id| Some((id, membership.get_node(&id)?.clone())))
            .collect();

        let matched_if_alive: BTreeMap<u64, u64> = last_response_ages(&metrics)
            .filter(|(_, age)| *age < PEER_ALIVE_WINDOW)
            .map(|(id, _)| {
                let log_id =
                    metrics.replication.as_ref().and_then(|progress| progress.get(&id)?.as_ref());
                (id, log_id.map_or(0, |log_id| log_id.index))
            })
            .collect();

        (metrics.vote, members, matched_if_alive)
    };
    let majority = members.len() / 2 + 1;

    let queries = members.into_values().map(|member| {
        let matched_if_alive = matched_if_alive.get(&member.id.get()).copied();
        async move { query_voter(node, member, matched_if_alive).await }
    });
    let live: Vec<Voter> = futures::future::join_all(queries).await.into_iter().flatten().collect();

    let metrics = node.inner.link.raft.current_metrics();
    let leads = role(&metrics) == MemberRole::Leader && metrics.vote == vote;
    if !leads {
        return None;
    }

    let successor = best_successor(&live, majority, goal)?;
    Some((successor.member.clone(), vote))
}

/// Queries a voter's last log index and disk state; returns `None` if it is not alive. If the query
/// times out but the voter has recently responded to a heartbeat, the link is congested, and the
/// voter counts with its known match index.
async fn query_voter(node: &Node, member: Member, matched_if_alive: Option<u64>) -> Option<Voter> {
    let is_this_node = member.id == node.inner.identity.id;
    let report = if is_this_node {
        node.report()
    } else {
        let question = crate::raft::health::status::query(&node.inner.link.peers, &member);
        let Ok(answer) = tokio::time::timeout(election_timeout(node), question).await else {
            let last_log_index = matched_if_alive?;
            return Some(Voter { member, is_this_node, last_log_index, disk_low: false });
        };
        answer.ok()?
    };

    Some(Voter {
        member,
        is_this_node,
        last_log_index: report.last_log_index,
        disk_low: report.disk_low,
    })
}

/// If fewer than a majority of the voters have the entry `goal`, returns the most up-to-date voter
/// that has free disk space, would be elected by the live voters, and would have a majority to
/// write to.
fn best_successor(live: &[Voter], majority: usize, goal: u64) -> Option<&Voter> {
    // Count the voters that have received the entry, even if it is not yet durable there. A voter
    // that is merely slow to sync would be no faster under another leader.
    let with_entry = live.iter().filter(|voter| voter.last_log_index >= goal).count();
    let with_disk_space = live.iter().filter(|voter| !voter.disk_low).count();
    if with_entry >= majority || with_disk_space < majority {
        return None;
    }

    live.iter()
        .filter(|candidate| !candidate.is_this_node && !candidate.disk_low)
        .filter(|candidate| votes_for(candidate, live) >= majority)
        .max_by_key(|voter| voter.last_log_index)
}

/// Returns the number of live voters, other than this node, that would vote for `candidate`.
fn votes_for(candidate: &Voter, live: &[Voter]) -> usize {
    live.iter()
        .filter(|voter| !voter.is_this_node && voter.last_log_index <= candidate.last_log_index)
        .count()
}

/// Makes `to` start an election. Returns false if no other node was elected.
async fn force_transfer(node: &Node, to: &Member, vote: Vote) -> bool {
    tracing::warn!(
        to = to.id.get(),
        event = "raft.replication_stalled",
        "transferring leadership: this node's heartbeats reach the others, but its entries don't \
         reach a majority in time. It can't open connections to the other voters, or its link is \
         too slow: check the network, the certificates and its own clock"
    );

    // Send the transfer request directly, because openraft's own transfer requires a target that
    // has all entries, and here no voter has them. For the same reason the request specifies no
    // last log id. Uncommitted entries may be lost, which is safe because no client was told that
    // they were committed.
    let order = pb::TransferLeaderRequest {
        from: Some(vote_to_wire(&vote)),
        to: to.id.get(),
        last_log_id: None,
    };

    let mut metrics_watch = node.inner.link.raft.watch_metrics();
    let handover = async {
        let mut client = node.inner.link.peers.client(to, ConnectionClass::Control).ok()?;
        client.transfer_leader(order).await.ok()?;
        while metrics_watch.current_and_mark_seen().vote == vote {
            metrics_watch.changed().await.ok()?;
        }
        Some(())
    };

    let election = election_timeout(node) * TRANSFER_TIMEOUT_FACTOR;
    let is_replaced = tokio::time::timeout(election, handover).await.ok().flatten().is_some();
    if !is_replaced {
        tracing::warn!(
            event = "raft.replication_stall_transfer_failed",
            "no other node was elected; this node stays the leader"
        );
    }

    is_replaced
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::domain::{Incarnation, NodeId};

    fn voter(id: u64, last_log_index: u64, disk_low: bool) -> Voter {
        let member = Member {
            id: NodeId::new(id),
            peer_address: String::new(),
            client_address: String::new(),
            incarnation: Incarnation::from_slice(&[7; 16]).unwrap(),
        };
        Voter { member, is_this_node: id == 1, last_log_index, disk_low }
    }

    /// Returns the node to which node 1 transfers leadership while it waits for entry 10 to be
    /// committed.
    fn transfer_target(others: &[Option<(u64, bool)>]) -> Option<u64> {
        let reports = [Some((12, false))].into_iter().chain(others.iter().copied()).zip(1..);
        let all_voters = others.len() + 1;
        let live: Vec<_> = reports
            .filter_map(|(report, id)| {
                let (last_log_index, disk_low) = report?;
                Some(voter(id, last_log_index, disk_low))
            })
            .collect();

        best_successor(&live, all_voters / 2 + 1, 10).map(|voter| voter.member.id.get())
    }

    const LACKS_IT: Option<(u64, bool)> = Some((9, false));
    const HAS_IT: Option<(u64, bool)> = Some((10, false));
    const FULL: Option<(u64, bool)> = Some((9, true));

    #[test]
    fn stalled_leader_transfers_to_the_most_up_to_date_voter() {
        assert_eq!(transfer_target(&[LACKS_IT, Some((8, false))]), Some(2));
        assert_eq!(transfer_target(&[Some((8, false)), LACKS_IT]), Some(3));
        assert_eq!(transfer_target(&[LACKS_IT, LACKS_IT, LACKS_IT, HAS_IT]), Some(5));
    }

    #[test]
    fn a_leader_whose_followers_are_slow_to_sync_stays() {
        assert_eq!(transfer_target(&[LACKS_IT, HAS_IT]), None);
        assert_eq!(transfer_target(&[LACKS_IT, LACKS_IT, HAS_IT, HAS_IT]), None);
    }

    #[test]
    fn leader_stays_if_no_other_voter_would_be_elected() {
        assert_eq!(transfer_target(&[LACKS_IT, None]), None);
        assert_eq!(transfer_target(&[LACKS_IT]), None);
        assert_eq!(transfer_target(&[]), None);
    }

    #[test]
    fn a_leader_stays_if_another_one_could_not_write_either() {
        assert_eq!(transfer_target(&[FULL, FULL]), None);
        assert_eq!(transfer_target(&[FULL, LACKS_IT]), Some(3), "the one with room, and this node");
    }

    /// Returns the results of polls 250 ms apart, given the last log index, the commit index and
    /// whether responses are late at each poll.
    fn run_polls(samples: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<Option<u64>> {
        let start = Instant::now();
        let mut tenure = None;
        let poll = |(n, (last, committed, late))| {
            let now = start + POLL_INTERVAL * n;
            let sample = ReplicationSample { term: 1, last, committed, late };
            tenure
                .get_or_insert_with(|| ReplicationStallDetector::new(now, sample))
                .observe(now, sample)
        };

        (0..).zip(samples).map(poll).collect()
    }

    /// Like `run_polls`, for a leader that has first worked normally for at least its minimum
    /// tenure.
    fn later(samples: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<Option<u64>> {
        let before = (0..=40).map(|n| (n, n, false));
        let goals = run_polls(before.chain(samples));
        assert!(goals[..=40].iter().all(Option::is_none));
        goals[41..].to_vec()
    }

    #[test]
    fn voters_are_queried_when_nothing_is_committed_for_a_second() {
        assert_eq!(run_polls([(7, 6, false); 6]), [None, None, None, None, Some(7), Some(7)]);
    }

    #[test]
    fn voters_are_queried_when_each_entry_takes_more_than_a_second() {
        let slow = [(47, 46), (48, 46), (49, 46), (50, 46), (51, 46), (52, 47), (53, 48)];
        let goals = later(slow.map(|(last, committed)| (last, committed, false)));
        assert_eq!(goals, [None, None, None, None, Some(50), Some(51), Some(52)]);
    }

    #[test]
    fn voters_are_queried_when_responses_are_late_and_entries_are_pending() {
        let goals = later((0..6).map(|n| (n + 50, n + 49, true)));
        assert_eq!(goals, [None, None, None, None, Some(53), Some(54)]);
        assert!(later([(50, 50, true); 6]).iter().all(Option::is_none));

        let mostly = later((0..6).map(|n| (n + 50, n + 49, n % 2 == 0)));
        assert_eq!(mostly, [None, None, None, None, Some(53), Some(54)]);

        let seldom = later((0..60).map(|n| (n + 50, n + 49, n % 3 == 0)));
        assert!(seldom.iter().all(Option::is_none));
    }

    #[test]
    fn new_leader_that_has_committed_entries_stays_for_the_minimum_tenure() {
        let slow = [(7, 6, true)].into_iter().chain([(9, 8, true); 60]);
        let first_query = run_polls(slow).iter().position(Option::is_some);
        assert_eq!(first_query, Some(20), "looks in {MIN_TENURE:?}");
    }

    #[test]
    fn busy_or_idle_healthy_leader_does_not_query_voters() {
        assert!(later((1..50).map(|n| (100 * n + 99, 100 * n, false))).iter().all(Option::is_none));
        assert!(later([(50, 50, false); 20]).iter().all(Option::is_none));
    }
}
