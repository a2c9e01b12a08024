//! A node whose data directory was put back to an older copy.
//!
//! Nothing in such a directory contradicts itself. But the node had acknowledged entries that are not in it, some of them may be committed
//! with its voice, and it could now help to elect a leader that lacks them. Whoever leads knows what it saw each member
//! acknowledge in its term, and says so with its greeting; the node then stops for good, and its directory is never used again (I7). A leader
//! that was elected later doesn't know: docs/backup.md ("Copies by other tools") says what follows from that.
//!
//! The node believes that of nobody but the leader that it follows. Who has just learnt of a leader may not follow it yet; it is greeted again
//! after the next heartbeat, which finds the entries missing too.

use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use holdfast_state::Position;

use crate::raft::node::Node;
use crate::storage::wal::Vote;

/// Stops the node if its log, which ended at `last` just now, lacks what `leader` saw it acknowledge in `term`.
pub(crate) fn look(
    node: &Node,
    last: Option<Position>,
    acknowledged: &pb::LogId,
    (leader, term): (NodeId, u64),
) {
    let acknowledged = Position { term: acknowledged.term, index: acknowledged.index };
    let leads = Vote { term, voted_for: Some(leader.get()), committed: true };
    // Read after the end of the log: before a newer leader cuts anything off, its vote is on disk.
    let own = node.0.link.wal.vote();
    if node.ending() || !lost(last, own, acknowledged, leads) {
        return;
    }
    let end = last.map_or_else(|| "is empty".to_owned(), |last| format!("ends at {}", last.index));
    let why = format!(
        "this node lost entries that it had acknowledged: its log {end}, the leader saw it acknowledge {}; the data directory \
         is an older copy: replace the node under a new id",
        acknowledged.index
    );
    let node = node.clone();
    tokio::spawn(async move {
        let (noting, note) = (node.clone(), why.clone());
        let noted =
            holdfast_core::runtime::blocking(move || noting.0.data_dir.note_outdated(&note)).await;
        match noted {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "the data directory can't be marked as outdated")
            }
            Err(error) => tracing::error!(%error, "the data directory can't be marked as outdated"),
        }
        node.fail(&why);
    });
}

/// Whether a log lacks what its node acknowledged to the leader that sends word of it. Only a later leader may have cut it off.
fn lost(last: Option<Position>, own: Option<Vote>, acknowledged: Position, leader: Vote) -> bool {
    own == Some(leader) && last < Some(acknowledged)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> Position {
        Position { term, index }
    }

    /// The vote of a node that follows `leader`.
    fn follows(term: u64, leader: u64) -> Vote {
        Vote { term, voted_for: Some(leader), committed: true }
    }

    #[test]
    fn i7_a_log_that_ends_before_what_was_acknowledged_has_lost_it() {
        let leader = follows(5, 1);
        assert!(lost(Some(at(5, 99)), Some(leader), at(5, 100), leader));
        let cut = Some(at(4, 120));
        assert!(lost(cut, Some(leader), at(5, 100), leader), "its end was cut off by this leader");
        assert!(lost(None, Some(leader), at(5, 100), leader));
    }

    #[test]
    fn i7_a_log_that_has_it_or_was_cut_off_by_a_later_leader_has_lost_nothing() {
        let leader = follows(5, 1);
        assert!(!lost(Some(at(5, 100)), Some(leader), at(5, 100), leader));
        assert!(!lost(Some(at(5, 101)), Some(leader), at(5, 100), leader));
        assert!(!lost(Some(at(5, 90)), Some(follows(6, 2)), at(5, 100), leader));
    }

    #[test]
    fn nobody_but_the_leader_that_a_node_follows_tells_it_that_its_data_is_old() {
        let (end, made_up) = (Some(at(5, 100)), at(u64::MAX, u64::MAX));
        let thief = follows(u64::MAX, 3);
        assert!(!lost(end, Some(follows(5, 1)), made_up, thief));
        assert!(!lost(end, Some(follows(5, 1)), made_up, follows(5, 3)));
        let asked = Vote { committed: false, ..thief };
        assert!(!lost(end, Some(asked), made_up, thief), "it was given a vote and does not lead");
        assert!(!lost(None, None, made_up, thief));
    }
}
