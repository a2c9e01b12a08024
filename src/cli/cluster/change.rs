//! Applies one membership or leadership change, and detects whether it had already been applied.

use std::time::Duration;

use holdfast_client::console::{CliError, Printer};
use holdfast_client::views::ChangedView;
use holdfast_client::{Client, ClientError};
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;

use super::catch_up::{member, promote_when_caught_up};

/// Maximum number of times the cluster status is read again while the responding server sees no
/// leader.
const MAX_STATUS_RETRIES: u32 = 10;
const STATUS_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A server's membership status in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    Absent,
    Learner,
    Voter,
}

pub(super) fn member_state(status: &v1::GetStatusResponse, id: u64) -> MemberState {
    match member(status, NodeId::new(id)) {
        None => MemberState::Absent,
        Some(member) if member.voter => MemberState::Voter,
        Some(_) => MemberState::Learner,
    }
}

/// A requested change to the cluster's membership or leadership.
pub(super) enum Change {
    Add(v1::NodeSpec),
    Promote(u64),
    Remove(u64),
    /// Transfers leadership to the given node id. `None` selects the most up-to-date server.
    Transfer(Option<u64>),
}

/// The cluster's log position and leader before a change.
///
/// If a change was already applied, the servers answer with the log entry that applied it. The
/// answer is the same whether an earlier command applied the change, or this command did and then
/// retried after a lost response. Comparing the entry with a status from before the first attempt
/// tells the two cases apart. That status covers all members, because the responding server may lag
/// behind the leader.
#[derive(Debug, PartialEq, Eq)]
struct Baseline {
    /// The highest last log index of any member.
    last_log_index: u64,
    /// Node id of the leader; 0 if there was none.
    leader: u64,
}

impl Baseline {
    fn from_status(status: &v1::GetStatusResponse) -> Self {
        let leader = status
            .members
            .iter()
            .filter(is_leader)
            .max_by_key(|member| member.term)
            .and_then(|member| member.node.as_ref())
            .map(|node| node.node_id);

        Self {
            last_log_index: status
                .members
                .iter()
                .map(|member| member.last_log_index)
                .max()
                .unwrap_or(0),
            leader: leader.unwrap_or(status.leader_id),
        }
    }

    fn is_before(&self, entry: Option<v1::LogPosition>) -> bool {
        entry.is_some_and(|entry| entry.index > self.last_log_index)
    }
}

fn is_leader(member: &&v1::MemberStatus) -> bool {
    member.role() == v1::MemberRole::Leader
}

/// Returns the cluster status from a server that sees a leader, and retries while there is none. A
/// server that was just removed sees no leader and knows nothing of later changes. That server soon
/// learns of its removal, and the client then asks another server. If the cluster really has no
/// leader, the last status is returned, and the change fails afterwards.
async fn wait_for_status_with_leader(
    client: &Client,
) -> Result<v1::GetStatusResponse, ClientError> {
    let mut status = client.status_of_all_members_with_leader().await?;
    for _ in 0..MAX_STATUS_RETRIES {
        if status.members.iter().any(|member| is_leader(&member)) {
            break;
        }
        tokio::time::sleep(STATUS_RETRY_INTERVAL).await;
        status = client.status_of_all_members_with_leader().await?;
    }

    Ok(status)
}

impl Change {
    /// Sends the membership or leadership change to the cluster, and reports whether this call
    /// changed anything.
    pub(super) async fn apply(
        self,
        printer: Printer,
        client: &Client,
    ) -> Result<ChangedView, CliError> {
        let status = wait_for_status_with_leader(client).await?;
        let baseline = Baseline::from_status(&status);

        let (description, changed) = match self {
            Self::Add(node) => {
                let id = node.node_id;
                let entry = client.add_learner(node).await?.position;
                let description = if member_state(&status, id) == MemberState::Voter {
                    format!("node {id} is a voting member")
                } else {
                    let next = format!("promote it with `holdfast cluster promote {id}`");
                    format!("node {id} is a learner; {next}")
                };
                (description, baseline.is_before(entry))
            }
            Self::Promote(id) => {
                let entry =
                    promote_when_caught_up(printer, client, NodeId::new(id)).await?.position;
                (format!("node {id} is a voter"), baseline.is_before(entry))
            }
            Self::Remove(id) => {
                let entry = client.remove_node(NodeId::new(id)).await?.position;
                let description = format!("node {id} is removed; never use its id again");
                (description, baseline.is_before(entry))
            }
            Self::Transfer(to) => {
                let leader = client.transfer_leadership(to.map(NodeId::new)).await?;
                (format!("node {leader} is the leader"), leader.get() != baseline.leader)
            }
        };

        Ok(ChangedView { what: description, changed })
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
    fn lagging_server_does_not_make_a_repeated_change_look_new() {
        // Node 1 responds, and knows neither the new leader nor its last entries.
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

        let before = Baseline::from_status(&status);
        assert_eq!(before, Baseline { last_log_index: 75, leader: 3 });

        let entry = |index| Some(v1::LogPosition { term: 5, index });
        assert!(!before.is_before(entry(72)), "it was made before");
        assert!(before.is_before(entry(77)));
    }
}
