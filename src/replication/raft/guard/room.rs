//! A leader whose disk is full, or whose clock is far off, hands over (I9).

use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::ticker::Ticker;
use crate::raft::api::MemberStatus;
use crate::raft::membership::Change;
use crate::raft::node::Node;

/// How often the log and the room are looked at.
const LOOK: Duration = Duration::from_secs(1);

/// Gives leadership away when the disk is full or the clock is far off, and notices a log that can't be written any
/// more.
pub(super) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.0.started, LOOK);
    let mut stays = false;
    loop {
        tick.tick().await;
        if node.ending() {
            return;
        }
        if let Some(error) = node.0.link.wal.failure() {
            node.fail(&error.to_string());
            return;
        }
        let leads = node.0.link.leader().is_some_and(|leader| leader.id == node.0.identity.id);
        let full = node.0.link.disk_low();
        let time = &node.0.link.time;
        let unfit = full || time.own_ahead() || time.own_behind();
        stays = leads && unfit && !give_way(&node, full, stays).await;
    }
}

/// Hands leadership to a voter with room, if there is one (I9). False if this node has to stay; `said` if it said so before.
async fn give_way(node: &Node, full: bool, said: bool) -> bool {
    let Some(to) = with_room(&node.statuses(true).await.members, node.0.identity.id) else {
        if !said {
            tracing::warn!(
                full,
                "this node can't take writes, and no other voter has disk space: refusing writes"
            );
        }
        return false;
    };
    tracing::warn!(full, to = to.get(), "this node can't take writes; transferring leadership");
    if let Err(error) = node.0.link.change_here(Change::Transfer(Some(to))).await {
        tracing::warn!(%error, "transferring leadership failed");
    }
    true
}

/// The voter other than `own` that has room on its disk and is furthest ahead.
fn with_room(members: &[MemberStatus], own: NodeId) -> Option<NodeId> {
    let voters = members.iter().filter(|status| status.voter && status.member.id != own);
    let reports =
        voters.filter_map(|status| Some((status.member.id, status.answer.as_ref().ok()?)));
    let fit = reports.filter(|(_, report)| !report.disk_low);
    fit.max_by_key(|(_, report)| report.last_log_index).map(|(id, _)| id)
}
