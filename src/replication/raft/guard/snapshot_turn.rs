//! Staggers snapshots, so that members take them one at a time.
//!
//! All members have the same log, so they would otherwise take snapshots at the same moment. With
//! every CPU and disk busy, every write would be delayed. While one member takes a snapshot, the
//! others form a majority that continues at full speed. Followers go first, because the leader has
//! the most other work.

use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;

use super::compare;
use crate::raft::node::Node;

/// Returns true if no other member is taking a snapshot and no member with higher priority is
/// waiting to take one. Members that do not respond are ignored.
pub(crate) async fn is_own_turn(node: &Node) -> bool {
    *node.inner.link.snapshot_turn.lock() = pb::SnapshotTurn::Wanted;
    let answers = compare::query_other_members(node).await;

    let leader = node.inner.link.raft.current_metrics().current_leader.map(NodeId::new);
    let others = answers.iter().map(|(id, answer)| (*id, answer.snapshot_turn()));
    goes_first(node.inner.identity.id, leader, others)
}

fn goes_first(
    own_id: NodeId,
    leader: Option<NodeId>,
    mut others: impl Iterator<Item = (NodeId, pb::SnapshotTurn)>,
) -> bool {
    // The lowest rank goes first: the followers in the order of their ids, and then the leader.
    let rank_of = |id: NodeId| (Some(id) == leader, id);
    others.all(|(id, turn)| match turn {
        pb::SnapshotTurn::Unspecified => true,
        pb::SnapshotTurn::Wanted => rank_of(own_id) < rank_of(id),
        pb::SnapshotTurn::Taking => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pb::SnapshotTurn::{Taking, Unspecified, Wanted};

    fn first(own_id: u64, leader: u64, others: &[(u64, pb::SnapshotTurn)]) -> bool {
        let others = others.iter().map(|(id, turn)| (NodeId::new(*id), *turn));
        goes_first(NodeId::new(own_id), Some(NodeId::new(leader)), others)
    }

    #[test]
    fn one_waiting_member_goes_at_a_time_and_the_leader_goes_last() {
        assert!(!first(1, 1, &[(2, Wanted), (3, Wanted)]));
        assert!(first(2, 1, &[(1, Wanted), (3, Wanted)]));
        assert!(!first(3, 1, &[(1, Wanted), (2, Wanted)]));
        assert!(first(1, 1, &[(2, Unspecified), (3, Unspecified)]));
    }

    #[test]
    fn no_member_starts_while_another_is_taking_a_snapshot() {
        assert!(!first(2, 1, &[(1, Taking), (3, Unspecified)]));
        assert!(!first(2, 1, &[(1, Wanted), (3, Taking)]));
    }

    #[test]
    fn unresponsive_members_are_not_waited_for() {
        assert!(first(1, 1, &[]));
        assert!(!first(3, 1, &[(2, Wanted)]));
    }
}
