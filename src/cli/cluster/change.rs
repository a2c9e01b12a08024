//! One change of the members or of who leads, and whether it had been made before.

use std::time::Duration;

use holdfast_client::views::ChangedView;
use holdfast_client::{Client, ClientError};
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;

/// How often a server that sees no leader is asked again, and after which pause.
const LOOKS: u32 = 10;
const LOOKS_EVERY: Duration = Duration::from_millis(300);

/// How a server stands in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Absent,
    Learner,
    Voter,
}

pub(super) fn standing(status: &v1::GetStatusResponse, id: u64) -> Standing {
    let is_it = |member: &&v1::MemberStatus| member.node.as_ref().is_some_and(|n| n.node_id == id);
    match status.members.iter().find(is_it) {
        None => Standing::Absent,
        Some(member) if member.voter => Standing::Voter,
        Some(_) => Standing::Learner,
    }
}

/// What is to be changed.
pub(super) enum Change {
    Add(v1::NodeSpec),
    Promote(u64),
    Remove(u64),
    /// To the one that is furthest ahead, if nobody is named.
    Transfer(Option<u64>),
}

/// How far the cluster was before a change.
///
/// Servers answer a change that was made before with the entry that made it then. So do they if an answer was lost and the client has
/// asked again; only who has looked before the first attempt can tell the two apart. The server that answers may lag behind, and the
/// leader does not: all are asked.
#[derive(Debug, PartialEq, Eq)]
struct Before {
    /// The last entry in the log of any member.
    last_log_index: u64,
    /// The leader; 0 if there was none.
    leader: u64,
}

impl Before {
    fn of(status: &v1::GetStatusResponse) -> Self {
        let leader = status.members.iter().filter(led_by).max_by_key(|member| member.term);
        let leader = leader.and_then(|member| member.node.as_ref()).map(|node| node.node_id);
        Self {
            last_log_index: status.members.iter().map(|m| m.last_log_index).max().unwrap_or(0),
            leader: leader.unwrap_or(status.leader_id),
        }
    }

    fn is_before(&self, entry: Option<v1::LogPosition>) -> bool {
        entry.is_some_and(|entry| entry.index > self.last_log_index)
    }
}

fn led_by(member: &&v1::MemberStatus) -> bool {
    member.role() == v1::MemberRole::Leader
}

/// How the members stand, from a server that sees one of them lead. One that was removed a moment ago doesn't, and knows nothing of what came
/// since; it soon finds out, and another one is asked. Where there is no leader, the change itself says so.
async fn seen_with_leader(client: &Client) -> Result<v1::GetStatusResponse, ClientError> {
    let mut status = client.status(true).await?;
    for _ in 0..LOOKS {
        if status.members.iter().any(|member| led_by(&member)) {
            break;
        }
        tokio::time::sleep(LOOKS_EVERY).await;
        status = client.status(true).await?;
    }
    Ok(status)
}

impl Change {
    /// Makes it.
    pub(super) async fn make(self, client: &Client) -> Result<ChangedView, ClientError> {
        let status = seen_with_leader(client).await?;
        let before = Before::of(&status);
        let (what, changed) = match self {
            Self::Add(node) => {
                let id = node.node_id;
                let entry = client.add_learner(node).await?.position;
                let what = if standing(&status, id) == Standing::Voter {
                    format!("node {id} is a member and has a vote")
                } else {
                    let next = format!("give it a vote with `holdfast cluster promote {id}`");
                    format!("node {id} is a learner; {next}")
                };
                (what, before.is_before(entry))
            }
            Self::Promote(id) => {
                let entry = client.promote(NodeId::new(id)).await?.position;
                (format!("node {id} has a vote"), before.is_before(entry))
            }
            Self::Remove(id) => {
                let entry = client.remove_node(NodeId::new(id)).await?.position;
                let what = format!("node {id} is removed; never use its id again");
                (what, before.is_before(entry))
            }
            Self::Transfer(to) => {
                let leader = client.transfer_leadership(to.map(NodeId::new)).await?;
                (format!("node {leader} leads"), leader.get() != before.leader)
            }
        };
        Ok(ChangedView { what, changed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, role: v1::MemberRole, term: u64, last_log_index: u64) -> v1::MemberStatus {
        let node = Some(v1::NodeSpec { node_id: id, ..Default::default() });
        v1::MemberStatus { node, role: role.into(), term, last_log_index, ..Default::default() }
    }

    #[test]
    fn a_server_that_lags_behind_does_not_have_a_change_made_twice() {
        // Node 1 answers, and knows neither of the new leader nor of its last entries.
        let status = v1::GetStatusResponse {
            node_id: 1,
            leader_id: 2,
            members: vec![
                member(1, v1::MemberRole::Follower, 4, 70),
                member(2, v1::MemberRole::Leader, 4, 71),
                member(3, v1::MemberRole::Leader, 5, 75),
            ],
            ..Default::default()
        };
        let before = Before::of(&status);
        assert_eq!(before, Before { last_log_index: 75, leader: 3 });
        let entry = |index| Some(v1::LogPosition { term: 5, index });
        assert!(!before.is_before(entry(72)), "it was made before");
        assert!(before.is_before(entry(77)));
    }
}
