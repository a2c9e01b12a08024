//! A leader whose heartbeats arrive, but whose entries don't, transfers leadership to a node that can replicate them.
//!
//! Heartbeats and entries go over different connections. A leader can have the first and be unable to open the second: its
//! clock is wrong, so that it takes the certificates of the others for not yet valid, or something between the hosts lets old
//! connections live and no new ones through. Or its link carries less than is written: heartbeats come late, but one after another, while
//! entries and answers queue up. Its followers hear it and wait, it hears its followers and leads on, and next to nothing is written.
//!
//! So a leader asks the others what they have when an entry has waited for too long, or when their answers to its heartbeats are late all
//! the time. If they lack what was sent before the question, or don't answer in time, it hands over: whoever is furthest ahead
//! stands for election at once. It stays where another one would be no faster: if the others have the entries and are slow to sync
//! them, if nobody else would be elected, or could write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use holdfast_proto::peer::v1 as pb;
use tokio::time::Instant;

use crate::raft::adapter::consensus::{last_answers, quorum_age, role};
use crate::raft::adapter::types::Vote;
use crate::raft::adapter::wire::vote_to_wire;
use crate::raft::api::{Member, MemberReport, MemberRole};
use crate::raft::node::Node;
use crate::raft::peers::Lane;

/// How often a node looks.
const LOOK: Duration = Duration::from_millis(250);
/// How long an entry may wait, or answers may be late, before a leader asks.
const PATIENCE: Duration = Duration::from_secs(1);
/// Who answered a heartbeat that was sent so long ago is still there.
const HEARD: Duration = Duration::from_secs(3);
/// A leader that got anything done stays for so long at least. Where all are slow, leadership must not go round and round.
const TENURE: Duration = Duration::from_secs(5);
/// An election by order of the leader waits for no lease. It has had its time after so many of the longest timeouts.
const ELECTION_TIMEOUTS: u32 = 3;

/// What a leader knows of itself at one look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sight {
    term: u64,
    last: u64,
    committed: u64,
    /// Whether the last heartbeat that a quorum answered was sent so long ago that followers would have elected somebody, had those
    /// after it been lost.
    late: bool,
}

/// What a leader has seen since it leads.
#[derive(Debug)]
struct Tenure {
    begun: Instant,
    first: Sight,
    /// Since when answers have been late, and when they last were. Now and then one comes through in time.
    late: Option<(Instant, Instant)>,
    /// Ends of the log at earlier looks, from the oldest that is not committed on.
    waiting: VecDeque<(Instant, u64)>,
}

impl Tenure {
    fn new(now: Instant, first: Sight) -> Self {
        Self { begun: now, first, late: None, waiting: VecDeque::new() }
    }

    /// Whether a look that sees the same as the last one would change nothing.
    fn is_at_rest(&self) -> bool {
        self.waiting.is_empty() && self.late.is_none()
    }

    /// If something is wrong for too long: the last entry of the look before this one. It has such a start that a question that is asked
    /// now does not overtake it on a network that does its work.
    fn look(&mut self, now: Instant, seen: Sight) -> Option<u64> {
        let before = self.waiting.back().map(|(_, last)| *last);
        while self.waiting.front().is_some_and(|(_, last)| *last <= seen.committed) {
            self.waiting.pop_front();
        }
        if seen.last > seen.committed {
            self.waiting.push_back((now, seen.last));
        }
        self.late = self.late.filter(|(_, last)| now - *last < LOOK * 5 / 2);
        if seen.late {
            self.late = Some((self.late.map_or(now, |(since, _)| since), now));
        }
        let oldest = self.waiting.front().map(|(since, _)| *since);
        let wrong = [oldest, self.late.map(|(since, _)| since)].into_iter().flatten().min()?;
        let stays = seen.committed > self.first.committed && now - self.begun < TENURE;
        before.filter(|_| !stays && now - wrong >= PATIENCE)
    }
}

/// What a leader knows of a voter that is there, itself among them.
#[derive(Debug, Clone)]
struct Voter {
    member: Member,
    own: bool,
    last_log_index: u64,
    disk_low: bool,
}

/// Watches over this node's work as a leader; ends with the node.
pub async fn watch(node: Node) {
    let mut tick = tokio::time::interval(LOOK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut tenure: Option<Tenure> = None;
    let (mut news, mut seen) = (node.0.link.raft.news(), None);
    loop {
        // An idle server does not wake up for this.
        if seen.is_none() || tenure.as_ref().is_some_and(Tenure::is_at_rest) {
            while sight(&node) == seen {
                if news.changed().await.is_err() {
                    return;
                }
                tick.reset();
            }
        }
        let now = tick.tick().await;
        if node.ending() {
            return;
        }
        seen = sight(&node);
        let Some(seen) = seen else {
            tenure = None;
            continue;
        };
        let same = tenure.take().filter(|tenure| tenure.first.term == seen.term);
        let goal = tenure.insert(same.unwrap_or_else(|| Tenure::new(now, seen))).look(now, seen);
        let Some(goal) = goal else { continue };
        if let Some((to, vote)) = successor(&node, goal).await {
            hand_over(&node, &to, vote).await;
            tenure = None;
        }
    }
}

/// What this node sees if it leads and is heard. Without a quorum that answers, the others' own timeouts see to it.
fn sight(node: &Node) -> Option<Sight> {
    let metrics = node.0.link.raft.now();
    let age = quorum_age(&metrics).filter(|age| *age < HEARD)?;
    (role(&metrics) == MemberRole::Leader).then(|| Sight {
        term: metrics.current_term,
        last: metrics.last_log_index.unwrap_or(0),
        committed: metrics.local_committed.as_ref().map_or(0, |id| id.index),
        late: age >= node.0.options.times.election_max,
    })
}

/// Who would do better than this leader, and the vote by which it leads.
async fn successor(node: &Node, goal: u64) -> Option<(Member, Vote)> {
    let (vote, members, heard) = {
        let metrics = node.0.link.raft.now();
        let membership = metrics.membership_config.membership();
        let voters =
            membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?.clone())));
        let members: BTreeMap<u64, Member> = voters.collect();
        let matched = |id| metrics.replication.as_ref()?.get(&id)?.as_ref().map(|id| id.index);
        let recent = last_answers(&metrics).filter(|(_, age)| *age < HEARD);
        let heard: BTreeMap<u64, u64> =
            recent.map(|(id, _)| (id, matched(id).unwrap_or(0))).collect();
        (metrics.vote, members, heard)
    };
    let majority = members.len() / 2 + 1;
    let asked = members.into_values().map(|member| {
        let heard = heard.get(&member.id.get()).copied();
        async move { ask(node, member, heard).await }
    });
    let there: Vec<Voter> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    let metrics = node.0.link.raft.now();
    let leads = role(&metrics) == MemberRole::Leader && metrics.vote == vote;
    let better = better(&there, majority, goal).filter(|_| leads)?;
    Some((better.member.clone(), vote))
}

/// What a voter says of itself. If it says nothing in time, but was heard a moment ago, the way to it is clogged, and it counts with what it
/// is known to have.
async fn ask(node: &Node, member: Member, heard: Option<u64>) -> Option<Voter> {
    let own = member.id == node.0.identity.id;
    let (last_log_index, disk_low) = if own {
        known(&node.report())
    } else {
        let question = crate::raft::status::ask(&node.0.link.peers, &member);
        match tokio::time::timeout(node.0.options.times.election_max, question).await {
            Ok(answer) => known(&answer.ok()?),
            Err(_) => (heard?, false),
        }
    };
    Some(Voter { member, own, last_log_index, disk_low })
}

fn known(report: &MemberReport) -> (u64, bool) {
    (report.last_log_index, report.disk_low)
}

/// If fewer than a majority of the voters have the entry `goal`: the one furthest ahead of those that have room, would be elected by
/// those that are there, and would find a majority to write to.
fn better(there: &[Voter], majority: usize, goal: u64) -> Option<&Voter> {
    let count = |fits: &dyn Fn(&Voter) -> bool| there.iter().filter(|voter| fits(voter)).count();
    // Who has it, and has not yet said that it is on its disk, would be no faster under another leader.
    let received = count(&|voter| voter.last_log_index >= goal);
    let with_room = count(&|voter| !voter.disk_low);
    if received >= majority || with_room < majority {
        return None;
    }
    let elected = |candidate: &&Voter| {
        let votes = count(&|voter| !voter.own && voter.last_log_index <= candidate.last_log_index);
        !candidate.own && !candidate.disk_low && votes >= majority
    };
    there.iter().filter(elected).max_by_key(|voter| voter.last_log_index)
}

/// Has `to` stand for election; false if nobody was elected.
async fn hand_over(node: &Node, to: &Member, vote: Vote) -> bool {
    tracing::warn!(
        to = to.id.get(),
        "transferring leadership: this node's heartbeats reach the others, but its entries don't reach a majority in time. It can't \
         open connections to the other voters, or its link is too slow: check the network, the certificates and its own clock"
    );
    // Openraft's own transfer asks for somebody who has all entries. Here nobody does, so the order names none; those that were not
    // committed may be lost, and nobody was told that they were not.
    let order = pb::TransferLeaderRequest {
        from: Some(vote_to_wire(&vote)),
        to: to.id.get(),
        last_log_id: None,
    };
    let mut news = node.0.link.raft.news();
    let replaced = async {
        let mut client = node.0.link.peers.client(to, Lane::Control).ok()?;
        client.transfer_leader(order).await.ok()?;
        while news.newest().vote == vote {
            news.changed().await.ok()?;
        }
        Some(())
    };
    let election = node.0.options.times.election_max * ELECTION_TIMEOUTS;
    let replaced = tokio::time::timeout(election, replaced).await.ok().flatten().is_some();
    if !replaced {
        tracing::warn!("no other node was elected; this node stays the leader");
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::domain::{Incarnation, NodeId};

    fn voter(id: u64, (last_log_index, disk_low): (u64, bool)) -> Voter {
        let member = Member {
            id: NodeId::new(id),
            peer_address: String::new(),
            client_address: String::new(),
            incarnation: Incarnation::from_slice(&[7; 16]).unwrap(),
        };
        Voter { member, own: id == 1, last_log_index, disk_low }
    }

    /// To whom node 1, which waits for entry 10 to be committed, hands over.
    fn hands_to(others: &[Option<(u64, bool)>]) -> Option<u64> {
        let all = [Some((12, false))].into_iter().chain(others.iter().copied()).zip(1..);
        let all_voters = others.len() + 1;
        let there: Vec<_> = all.filter_map(|(known, id)| Some(voter(id, known?))).collect();
        better(&there, all_voters / 2 + 1, 10).map(|voter| voter.member.id.get())
    }

    const LACKS_IT: Option<(u64, bool)> = Some((9, false));
    const HAS_IT: Option<(u64, bool)> = Some((10, false));
    const FULL: Option<(u64, bool)> = Some((9, true));

    #[test]
    fn a_leader_whose_entries_nobody_has_hands_over_to_the_one_furthest_ahead() {
        assert_eq!(hands_to(&[LACKS_IT, Some((8, false))]), Some(2));
        assert_eq!(hands_to(&[Some((8, false)), LACKS_IT]), Some(3));
        assert_eq!(hands_to(&[LACKS_IT, LACKS_IT, LACKS_IT, HAS_IT]), Some(5));
    }

    #[test]
    fn a_leader_whose_followers_are_slow_to_sync_stays() {
        assert_eq!(hands_to(&[LACKS_IT, HAS_IT]), None);
        assert_eq!(hands_to(&[LACKS_IT, LACKS_IT, HAS_IT, HAS_IT]), None);
    }

    #[test]
    fn a_leader_stays_if_nobody_else_would_be_elected() {
        assert_eq!(hands_to(&[LACKS_IT, None]), None);
        assert_eq!(hands_to(&[LACKS_IT]), None);
        assert_eq!(hands_to(&[]), None);
    }

    #[test]
    fn a_leader_stays_if_another_one_could_not_write_either() {
        assert_eq!(hands_to(&[FULL, FULL]), None);
        assert_eq!(hands_to(&[FULL, LACKS_IT]), Some(3), "the one with room, and this node");
    }

    /// What a leader finds at looks a quarter of a second apart, given the end of its log, what is committed, and whether answers are late.
    fn looks(seen: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<Option<u64>> {
        let start = Instant::now();
        let mut tenure = None;
        let look = |(n, (last, committed, late))| {
            let (now, seen) = (start + LOOK * n, Sight { term: 1, last, committed, late });
            tenure.get_or_insert_with(|| Tenure::new(now, seen)).look(now, seen)
        };
        (0..).zip(seen).map(look).collect()
    }

    /// A leader that has done its work for as long as it must stay, and then sees this.
    fn later(seen: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<Option<u64>> {
        let before = (0..=40).map(|n| (n, n, false));
        let found = looks(before.chain(seen));
        assert!(found[..=40].iter().all(Option::is_none));
        found[41..].to_vec()
    }

    #[test]
    fn a_leader_asks_when_nothing_at_all_is_committed_for_a_second() {
        assert_eq!(looks([(7, 6, false); 6]), [None, None, None, None, Some(7), Some(7)]);
    }

    #[test]
    fn a_leader_asks_when_each_entry_takes_more_than_a_second() {
        let slow = [(47, 46), (48, 46), (49, 46), (50, 46), (51, 46), (52, 47), (53, 48)];
        let found = later(slow.map(|(last, committed)| (last, committed, false)));
        assert_eq!(found, [None, None, None, None, Some(50), Some(51), Some(52)]);
    }

    #[test]
    fn a_leader_asks_when_answers_are_late_for_a_second_and_something_waits() {
        let found = later((0..6).map(|n| (n + 50, n + 49, true)));
        assert_eq!(found, [None, None, None, None, Some(53), Some(54)]);
        assert!(later([(50, 50, true); 6]).iter().all(Option::is_none));
        let mostly = later((0..6).map(|n| (n + 50, n + 49, n % 2 == 0)));
        assert_eq!(mostly, [None, None, None, None, Some(53), Some(54)]);
        let seldom = later((0..60).map(|n| (n + 50, n + 49, n % 3 == 0)));
        assert!(seldom.iter().all(Option::is_none));
    }

    #[test]
    fn a_new_leader_that_got_something_done_stays_for_a_while() {
        let slow = [(7, 6, true)].into_iter().chain([(9, 8, true); 60]);
        let asked = looks(slow).iter().position(Option::is_some);
        assert_eq!(asked, Some(20), "looks in {TENURE:?}");
    }

    #[test]
    fn a_leader_that_is_busy_asks_nobody() {
        assert!(later((1..50).map(|n| (100 * n + 99, 100 * n, false))).iter().all(Option::is_none));
        assert!(later([(50, 50, false); 20]).iter().all(Option::is_none));
    }
}
