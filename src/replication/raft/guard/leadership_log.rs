//! Logs changes of the leader and of the members' reachability: once per change, not once per
//! failed message.
//!
//! Openraft warns about every heartbeat that fails, dozens of times a second. Those lines are
//! filtered out when the log filter is a bare level (see `telemetry`), and this module logs what an
//! operator needs to know instead.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::ticker::Ticker;
use crate::raft::adapter::consensus::last_response_ages;
use crate::raft::node::Node;

/// Interval between polls of the leadership state, chosen to coincide with the times at which an
/// idle leader is awake anyway.
const POLL_INTERVAL: Duration = super::heartbeat::MAX_HEARTBEAT_INTERVAL;
/// A member that has not responded to the leader for this long is reported as unresponsive.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader and the term in which it leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Leader {
    id: NodeId,
    term: u64,
}

/// The leadership state observed in one poll.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LeadershipSample {
    /// The leader that a quorum has recently acknowledged, and its term; `None` if there is no such
    /// leader.
    leader: Option<Leader>,
    /// The unresponsive members. Only the leader knows them.
    unresponsive: BTreeSet<u64>,
}

/// A change of the leader, or of a member's responsiveness, between two polls.
#[derive(Debug, PartialEq, Eq)]
enum Change {
    NewLeader(Leader),
    NoLeader,
    MemberUnresponsive(u64),
    MemberResponsive(u64),
}

/// Logs changes of the leader and of the members' responsiveness. Runs until the node stops.
pub(crate) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.inner.started, POLL_INTERVAL);
    let mut last_logged = LeadershipSample::default();
    // When this node became the leader. Members had no opportunity to respond to it before then.
    let mut led_since = None;

    loop {
        let now = tick.tick().await;
        if node.is_stopping() {
            return;
        }

        // Skip the sample during a disk stall, because this node's information about the other
        // nodes has not been updated since its last write.
        if *node.inner.link.disk_stalled.borrow() {
            continue;
        }

        let mut sample = take_sample(&node);
        let leads = sample.leader.is_some_and(|leader| leader.id == node.inner.identity.id);
        led_since = if leads { led_since.or(Some(now)) } else { None };
        let is_settled_leader = led_since.is_some_and(|since| {
            now.duration_since(since) >= node.extend_for_distance(UNRESPONSIVE_TIMEOUT)
        });
        if !is_settled_leader {
            sample.unresponsive.clear();
        }

        // Forget removed members, so that a removal is not logged as "a member answers again".
        let membership = node.inner.link.raft.current_metrics().membership_config.clone();
        last_logged.unresponsive.retain(|id| membership.nodes().any(|(member, _)| member == id));
        sample.unresponsive.retain(|id| membership.nodes().any(|(member, _)| member == id));

        for change in find_changes(&last_logged, &sample, leads) {
            log_change(&change, node.inner.identity.id);
        }
        last_logged = sample;
    }
}

fn take_sample(node: &Node) -> LeadershipSample {
    let metrics = node.inner.link.raft.current_metrics();
    let leader = node.known_leader(&metrics).map(|id| Leader { id, term: metrics.current_term });

    let answering: BTreeSet<u64> = last_response_ages(&metrics)
        .filter(|(_, age)| *age < node.extend_for_distance(UNRESPONSIVE_TIMEOUT))
        .map(|(id, _)| id)
        .collect();
    let unresponsive = metrics
        .membership_config
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| *id != metrics.id && !answering.contains(id))
        .collect();

    LeadershipSample { leader, unresponsive }
}

/// Returns the changes between two polls. Only the leader reports whether members respond, so a
/// node that loses leadership reports nothing about them.
fn find_changes(logged: &LeadershipSample, sample: &LeadershipSample, leads: bool) -> Vec<Change> {
    let mut events = Vec::new();
    if logged.leader != sample.leader {
        events.push(match sample.leader {
            Some(leader) => Change::NewLeader(leader),
            None => Change::NoLeader,
        });
    }

    for id in sample.unresponsive.difference(&logged.unresponsive) {
        events.push(Change::MemberUnresponsive(*id));
    }
    if leads {
        for id in logged.unresponsive.difference(&sample.unresponsive) {
            events.push(Change::MemberResponsive(*id));
        }
    }

    events
}

fn log_change(change: &Change, own_id: NodeId) {
    match change {
        Change::NewLeader(Leader { id, term }) if *id == own_id => {
            tracing::info!(term, "this node is the leader");
        }
        Change::NewLeader(Leader { id, term }) => {
            tracing::info!(leader = id.get(), term, "another node is the leader");
        }
        Change::NoLeader => {
            tracing::warn!(event = "raft.no_leader", "no leader with a majority is known")
        }
        Change::MemberUnresponsive(member) => {
            tracing::warn!(member, event = "raft.member_unresponsive", "a member does not answer")
        }
        Change::MemberResponsive(member) => tracing::info!(member, "a member answers again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(leader: Option<(u64, u64)>, unresponsive: &[u64]) -> LeadershipSample {
        let leader = leader.map(|(id, term)| Leader { id: NodeId::new(id), term });
        LeadershipSample { leader, unresponsive: unresponsive.iter().copied().collect() }
    }

    #[test]
    fn each_change_is_reported_exactly_once() {
        let none = seen(None, &[]);
        let leads = seen(Some((1, 2)), &[]);
        let leader = Leader { id: NodeId::new(1), term: 2 };
        assert_eq!(find_changes(&none, &leads, true), [Change::NewLeader(leader)]);
        assert_eq!(find_changes(&leads, &leads, true), []);

        let unresponsive = seen(Some((1, 2)), &[3]);
        assert_eq!(find_changes(&leads, &unresponsive, true), [Change::MemberUnresponsive(3)]);
        assert_eq!(find_changes(&unresponsive, &unresponsive, true), []);
        assert_eq!(find_changes(&unresponsive, &leads, true), [Change::MemberResponsive(3)]);
    }

    #[test]
    fn losing_leadership_does_not_report_unresponsive_members_as_back() {
        let unresponsive = seen(Some((1, 2)), &[3]);
        assert_eq!(find_changes(&unresponsive, &seen(None, &[]), false), [Change::NoLeader]);

        let other = seen(Some((2, 3)), &[]);
        let leader = Leader { id: NodeId::new(2), term: 3 };
        assert_eq!(find_changes(&unresponsive, &other, false), [Change::NewLeader(leader)]);
    }
}
