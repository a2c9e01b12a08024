//! Logs who is the leader and which members don't answer: once for each change, not with every message that fails.
//!
//! The consensus library warns of each heartbeat that doesn't get through, dozens a second; those lines are left out at a
//! bare level (see `telemetry`), and what an operator needs to know of them is said here.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::ticker::Ticker;
use crate::raft::adapter::consensus::last_answers;
use crate::raft::node::Node;

/// How often a node looks: when an idle leader is awake anyway.
const LOOK: Duration = super::pace::LONGEST_PERIOD;
/// A member that has not answered its leader for so long is called silent.
const SILENT: Duration = Duration::from_secs(1);

/// What is to be seen now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Seen {
    /// Who leads, by proof of a quorum, and its term.
    leader: Option<(NodeId, u64)>,
    /// The members that don't answer; only the leader knows.
    silent: BTreeSet<u64>,
}

/// One change.
#[derive(Debug, PartialEq, Eq)]
enum Change {
    Leads(NodeId, u64),
    NobodyLeads,
    Silent(u64),
    Answers(u64),
}

/// Tells of changes; ends with the node.
pub async fn watch(node: Node) {
    let mut tick = Ticker::new(node.0.started, LOOK);
    let mut told = Seen::default();
    // How long this node has led: a member had no chance to answer before.
    let mut led_since = None;
    loop {
        let now = tick.tick().await;
        if node.ending() {
            return;
        }
        // What it knows of the others is as old as its last write.
        if *node.0.link.stands_still.borrow() {
            continue;
        }
        let mut seen = look(&node);
        let leads = seen.leader.is_some_and(|(leader, _)| leader == node.0.identity.id);
        led_since = if leads { led_since.or(Some(now)) } else { None };
        if led_since.is_none_or(|since| now.duration_since(since) < SILENT) {
            seen.silent.clear();
        }
        for change in changes(&told, &seen, leads) {
            log(&change, node.0.identity.id);
        }
        told = seen;
    }
}

fn look(node: &Node) -> Seen {
    let metrics = node.0.link.raft.now();
    let leader = node.known_leader(&metrics).map(|leader| (leader, metrics.current_term));
    let answering: BTreeSet<u64> =
        last_answers(&metrics).filter(|(_, age)| *age < SILENT).map(|(id, _)| id).collect();
    let members = metrics.membership_config.nodes().map(|(id, _)| *id);
    let silent = members.filter(|id| *id != metrics.id && !answering.contains(id)).collect();
    Seen { leader, silent }
}

/// What is new. Whether a member answers is told by the leader alone; who stops leading has nothing to say of them.
fn changes(told: &Seen, seen: &Seen, leads: bool) -> Vec<Change> {
    let mut news = Vec::new();
    if told.leader != seen.leader {
        news.push(match seen.leader {
            Some((leader, term)) => Change::Leads(leader, term),
            None => Change::NobodyLeads,
        });
    }
    news.extend(seen.silent.difference(&told.silent).map(|id| Change::Silent(*id)));
    if leads {
        news.extend(told.silent.difference(&seen.silent).map(|id| Change::Answers(*id)));
    }
    news
}

fn log(change: &Change, own: NodeId) {
    match change {
        Change::Leads(leader, term) if *leader == own => {
            tracing::info!(term, "this node is the leader");
        }
        Change::Leads(leader, term) => {
            tracing::info!(leader = leader.get(), term, "another node is the leader");
        }
        Change::NobodyLeads => tracing::warn!("no leader with a majority is known"),
        Change::Silent(member) => tracing::warn!(member, "a member does not answer"),
        Change::Answers(member) => tracing::info!(member, "a member answers again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(leader: Option<(u64, u64)>, silent: &[u64]) -> Seen {
        let leader = leader.map(|(id, term)| (NodeId::new(id), term));
        Seen { leader, silent: silent.iter().copied().collect() }
    }

    #[test]
    fn each_change_is_told_once_and_what_stays_is_not() {
        let (none, leads) = (seen(None, &[]), seen(Some((1, 2)), &[]));
        assert_eq!(changes(&none, &leads, true), [Change::Leads(NodeId::new(1), 2)]);
        assert_eq!(changes(&leads, &leads, true), []);
        let silent = seen(Some((1, 2)), &[3]);
        assert_eq!(changes(&leads, &silent, true), [Change::Silent(3)]);
        assert_eq!(changes(&silent, &silent, true), []);
        assert_eq!(changes(&silent, &leads, true), [Change::Answers(3)]);
    }

    #[test]
    fn who_stops_leading_does_not_say_that_a_silent_member_answers() {
        let silent = seen(Some((1, 2)), &[3]);
        assert_eq!(changes(&silent, &seen(None, &[]), false), [Change::NobodyLeads]);
        let other = seen(Some((2, 3)), &[]);
        assert_eq!(changes(&silent, &other, false), [Change::Leads(NodeId::new(2), 3)]);
    }
}
