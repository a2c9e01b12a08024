//! A server that has moved to another address tells the others, and stops if somebody else has its place.

use std::time::Duration;

use holdfast_core::domain::NodeId;
use holdfast_proto::peer::v1 as pb;
use tokio::time::Instant;
use tonic::{Code, Request};

use super::ticker::Ticker;
use crate::raft::api::Member;
use crate::raft::membership::{Change, change_to_wire};
use crate::raft::node::Node;
use crate::raft::peers::Lane;

/// How often a node looks whether it has moved.
const LOOK: Duration = Duration::from_secs(1);
/// How long it waits between two tries in the end: an overloaded cluster without a leader has other things to do.
const LONGEST_PAUSE: Duration = Duration::from_secs(8);
/// How long the leader may take to look into it.
const ANSWER: Duration = Duration::from_secs(15);

/// Keeps the file of addresses, and tells the others if this node has moved; ends with the node.
pub async fn watch(node: Node) {
    let mut tick = Ticker::new(node.0.started, LOOK);
    let own = Member {
        id: node.0.identity.id,
        peer_address: node.0.options.peer_address.clone(),
        client_address: node.0.options.client_address.clone(),
        incarnation: node.0.identity.incarnation,
    };
    let shut_out = &node.0.link.peers.shut_out;
    // Whether nobody else was at its address when it looked.
    let mut alone = false;
    let (mut again, mut pause) = (Instant::now(), LOOK);
    loop {
        let now = tick.tick().await;
        if node.ending() {
            return;
        }
        keep(&node).await;
        let members = committed(&node);
        let same = |member: &&Member| member.id == own.id && member.incarnation == own.incarnation;
        let Some(recorded) = members.iter().find(same) else { continue };
        let led = node.known_leader(&node.0.link.raft.now()).is_some();
        let right = *recorded == own;
        if now < again || (led && right && alone) {
            continue;
        }
        again = now + pause;
        pause = (pause * 2).min(LONGEST_PAUSE);
        if another_answers(&node, &recorded.peer_address).await {
            node.fail(&format!(
                "another server answers as node {} at {}, where the others know it: stop that one for good if this one has taken \
                 its place; else this data directory is a copy, and must not be used",
                own.id, recorded.peer_address
            ));
            return;
        }
        alone = true;
        if led && right {
            continue;
        }
        // Who hears of no leader may be the one that another has taken the place of: the leader says so then.
        match announce(&node, &own, &members).await {
            // The answer is that of a node that stops.
            Err(_) if node.ending() => return,
            // It is reached where it is known, perhaps through a NAT, and its configuration may be wrong.
            Err(refused) if led => {
                let why = refused.map(|(_, why)| why);
                let why =
                    why.as_deref().unwrap_or("no other server says that it reaches this one there");
                shut_out.not_recorded(&own.peer_address, why);
            }
            Err(Some((by, why))) => shut_out.refused_by(by, &why),
            Ok(()) | Err(None) => {}
        }
    }
}

fn committed(node: &Node) -> Vec<Member> {
    let metrics = node.0.link.raft.now();
    metrics.committed_membership_config.nodes().map(|(_, member)| member.clone()).collect()
}

/// Whether another process with this node's identity is at an address. One with its certificate and an empty data directory is not meant: the
/// others refuse that.
async fn another_answers(node: &Node, address: &str) -> bool {
    let peers = &node.0.link.peers;
    let own = &node.0.identity;
    let hello = peers.answers_at(own.id, address).await;
    hello.is_some_and(|hello| {
        hello.process != peers.process() && hello.incarnation == own.incarnation
    })
}

/// Has the leader record where this node is. If that is this node, another member has to reach it there.
///
/// # Errors
/// Who refused it and why; nothing if there is no leader.
async fn announce(
    node: &Node,
    own: &Member,
    members: &[Member],
) -> Result<(), Option<(NodeId, String)>> {
    let link = &node.0.link;
    let change = Change::Relocate(own.clone());
    let mut answer = if members.len() > 1 { Err(None) } else { Ok(()) };
    for member in members.iter().filter(|member| member.id != own.id) {
        let Ok(mut client) = link.peers.client(member, Lane::Control) else { continue };
        let mut request: Request<pb::MembershipRequest> = Request::new(change_to_wire(&change));
        request.set_timeout(ANSWER);
        match client.membership(request).await {
            Ok(_) => {
                answer = Ok(());
                break;
            }
            Err(status) if status.code() == Code::FailedPrecondition => {
                answer = Err(Some((member.id, status.message().to_owned())));
            }
            // It does not lead, or is not there.
            Err(_) => {}
        }
    }
    if answer.is_ok() && link.raft.is_leader() {
        let changed = link.change_here(change).await;
        return changed.map(drop).map_err(|error| Some((own.id, error.why())));
    }
    answer
}

/// Notes in the data directory where the members are, if that has changed.
pub async fn keep(node: &Node) {
    let Some(book) = node.0.link.peers.book() else { return };
    let Some(now) = book.follow() else { return };
    let writing = node.clone();
    let written =
        holdfast_core::runtime::blocking(move || writing.0.data_dir.keep_addresses(&now)).await;
    let error = match written {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error),
        // The node ends.
        Err(_) => return,
    };
    // The log has them too: whoever looks from outside sees the older ones.
    if book.note_written(error.is_none())
        && let Some(error) = error
    {
        tracing::warn!(%error, "the members' addresses can't be saved in the data directory");
    }
}
