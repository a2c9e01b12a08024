//! Announces a server's new address to the other members, and stops the server if another process
//! is running with its identity.

use std::time::Duration;

use holdfast_core::backoff::Backoff;
use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use tokio::time::Instant;
use tonic::{Code, Request};

use super::ticker::Ticker;
use crate::raft::api::Member;
use crate::raft::membership::{Change, change_to_wire};
use crate::raft::node::Node;
use crate::raft::transport::peers::ConnectionClass;

/// Interval between checks of whether this node's address has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum backoff between two attempts to announce this node's address, to avoid adding load to an
/// overloaded cluster without a leader.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// Timeout for the leader to verify and record the new address.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps the address file up to date, and announces this node's address if it has changed. Runs
/// until the node stops.
pub(crate) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.0.started, POLL_INTERVAL);
    let own_member = Member {
        id: node.0.identity.id,
        peer_address: node.0.options.peer_address.clone(),
        client_address: node.0.options.client_address.clone(),
        incarnation: node.0.identity.incarnation,
    };
    let rejections = &node.0.link.peers.rejections;

    // Whether a check has found no duplicate of this node at its recorded address.
    let mut is_unique = false;
    let mut next_attempt = Instant::now();
    let mut backoff = Backoff::new(POLL_INTERVAL, MAX_RETRY_DELAY);

    loop {
        let now = tick.tick().await;
        if node.is_stopping() {
            return;
        }

        persist_addresses(&node).await;
        let members = committed_members(&node);
        let is_this_node = |member: &&Member| {
            member.id == own_member.id && member.incarnation == own_member.incarnation
        };
        let Some(recorded) = members.iter().find(is_this_node) else { continue };

        let knows_leader = node.known_leader(&node.0.link.raft.current_metrics()).is_some();
        let is_recorded = *recorded == own_member;
        if now < next_attempt || (knows_leader && is_recorded && is_unique) {
            continue;
        }

        next_attempt = now + backoff.next_delay();
        if is_duplicate_running(&node, &recorded.peer_address).await {
            node.fail(&format!(
                "another server answers as node {} at {}, where the others know it: stop that one \
                 permanently if this one has taken its place; else this data directory is a copy, \
                 and must not be used",
                own_member.id, recorded.peer_address
            ));
            return;
        }
        is_unique = true;
        if knows_leader && is_recorded {
            continue;
        }

        // A node that knows no leader may have been replaced by another server. The leader reports
        // that in its response.
        match announce(&node, &own_member, &members).await {
            // The error is caused by this node's own shutdown.
            Err(_) if node.is_stopping() => return,
            // This node is reachable at its recorded address, perhaps through NAT, so its
            // configured address may be wrong.
            Err(refused) if knows_leader => {
                let reason = refused.map(|(_, reason)| reason);
                let reason = reason.as_deref().unwrap_or(
                    "no other server has confirmed that it can reach this server at that address",
                );
                rejections.on_address_not_accepted(&own_member.peer_address, reason);
            }
            Err(Some((by, reason))) => rejections.on_refused_by(by, &reason),
            Ok(()) | Err(None) => {}
        }
    }
}

fn committed_members(node: &Node) -> Vec<Member> {
    let metrics = node.0.link.raft.current_metrics();
    metrics.committed_membership_config.nodes().map(|(_, member)| member.clone()).collect()
}

/// Returns true if another process with this node's identity responds at `address`. A process with
/// this node's certificate but an empty data directory does not count, because the other members
/// reject it.
async fn is_duplicate_running(node: &Node, address: &str) -> bool {
    let peers = &node.0.link.peers;
    let identity = &node.0.identity;
    let hello = peers.try_hello(identity.id, address).await;
    hello.is_some_and(|hello| {
        hello.process_id != peers.process_id() && hello.incarnation == identity.incarnation
    })
}

/// Asks the leader to record this node's address. If this node is the leader, another member must
/// first reach it at that address.
///
/// # Errors
/// Returns the node that refused and its reason, or `None` if there is no leader.
async fn announce(
    node: &Node,
    own_member: &Member,
    members: &[Member],
) -> Result<(), Option<(NodeId, String)>> {
    let link = &node.0.link;
    let change = Change::Relocate(own_member.clone());

    let mut answer = if members.len() > 1 { Err(None) } else { Ok(()) };
    for member in members.iter().filter(|member| member.id != own_member.id) {
        let Ok(mut client) = link.peers.client(member, ConnectionClass::Control) else { continue };

        let mut request: Request<pb::MembershipRequest> = Request::new(change_to_wire(&change));
        request.set_timeout(ANNOUNCE_TIMEOUT);
        match client.membership(request).await {
            Ok(_) => {
                answer = Ok(());
                break;
            }
            Err(status) if status.code() == Code::FailedPrecondition => {
                answer = Err(Some((member.id, status.message().to_owned())));
            }
            // The member is not the leader, or is unreachable.
            Err(_) => {}
        }
    }

    if answer.is_ok() && link.raft.is_leader() {
        let changed = link.change_here(change).await;
        return changed.map(drop).map_err(|error| Some((own_member.id, error.into_reason())));
    }

    answer
}

/// Writes the members' addresses to the data directory if they have changed.
pub(crate) async fn persist_addresses(node: &Node) {
    let Some(book) = node.0.link.peers.book() else { return };
    let Some(addresses) = book.sync_with_membership() else { return };

    let owner = node.clone();
    let written =
        holdfast_core::runtime::blocking(move || owner.0.data_dir.save_addresses(&addresses)).await;
    let error = match written {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error),
        // The node is shutting down.
        Err(_) => return,
    };

    // The addresses are also in the log. Only external readers of the file see stale addresses.
    if book.record_write_result(error.is_none())
        && let Some(error) = error
    {
        tracing::warn!(
            %error,
            event = "raft.address_file_write_failed",
            "the members' addresses can't be saved in the data directory"
        );
    }
}
