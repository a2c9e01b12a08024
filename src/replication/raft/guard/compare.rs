//! I4: nodes compare the digests of their states at equal log indexes. A difference is an alarm: one of them has applied
//! something else than the others, and what it answers can't be believed.
//!
//! Each node keeps the digest at every 1024th index for a while (`applied.rs`), so that two nodes have an index in common also
//! while writes go on. Every few seconds each node asks the others for theirs. The same exchange compares clocks
//! (`time.rs`).

use std::time::Duration;

use bytes::Bytes;
use holdfast_core::domain::{NodeId, Timestamp};
use holdfast_proto::peer::v1 as pb;

use super::ticker::Ticker;
use crate::raft::api::Member;
use crate::raft::applied::StateAt;
use crate::raft::node::Node;
use crate::raft::peers::{Lane, Peers};

/// How often the others are asked.
const ASK: Duration = Duration::from_secs(5);
/// The same while this node's clock is wrong: it is to serve again soon after that was mended.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// How long another node may take to answer.
const DEADLINE: Duration = Duration::from_secs(1);

/// The first index at which both have a state and the states differ.
fn first_difference(own: &[StateAt], theirs: &[StateAt]) -> Option<u64> {
    let differs = |(index, digest): &&StateAt| {
        own.iter().any(|(own_index, own)| own_index == index && own != digest)
    };
    theirs.iter().filter(differs).map(|(index, _)| *index).min()
}

/// What this node answers.
pub fn write(states: Vec<StateAt>, now: Timestamp, turn: pb::SnapshotTurn) -> pb::CompareResponse {
    let states = states
        .into_iter()
        .map(|(index, digest)| pb::StateDigest { index, digest: Bytes::copy_from_slice(&digest) });
    pb::CompareResponse {
        now_ms: now.as_millis(),
        states: states.collect(),
        snapshot_turn: turn.into(),
    }
}

/// The states that can be compared: also those of another program. The same entries give the same bytes.
pub fn read(response: &pb::CompareResponse) -> Vec<StateAt> {
    let states = response.states.iter();
    states.filter_map(|state| Some((state.index, state.digest.as_ref().try_into().ok()?))).collect()
}

async fn ask(peers: &Peers, member: &Member) -> Option<pb::CompareResponse> {
    let mut client = peers.client(member, Lane::Control).ok()?;
    let call = client.compare(pb::CompareRequest {});
    // A node that does not answer is looked at by others: here it is only asked again.
    Some(tokio::time::timeout(DEADLINE, call).await.ok()?.ok()?.into_inner())
}

/// What the other members answer, and how many members there are in all.
pub(crate) async fn ask_others(node: &Node) -> (Vec<(NodeId, pb::CompareResponse)>, usize) {
    let members: Vec<Member> = {
        let metrics = node.0.link.raft.now();
        metrics.membership_config.nodes().map(|(_, member)| member.clone()).collect()
    };
    let own = node.0.identity.id;
    let others = members.iter().filter(|member| member.id != own);
    let asked = others.map(|member| async {
        ask(&node.0.link.peers, member).await.map(|answer| (member.id, answer))
    });
    let answers = futures::future::join_all(asked).await;
    (answers.into_iter().flatten().collect(), members.len())
}

/// Compares this node with all others, again and again; ends with the node.
pub async fn watch(node: Node) {
    let mut tick = Ticker::new(node.0.started, ASK);
    while !node.ending() {
        tick.tick().await;
        let (answers, members) = ask_others(&node).await;
        let states = node.0.applied.states();
        for (id, answer) in &answers {
            if let Some(index) = first_difference(&states, &read(answer)) {
                report(&node, *id, index);
            }
        }
        let clocks: Vec<_> =
            answers.iter().map(|(_, answer)| Timestamp::from_millis(answer.now_ms)).collect();
        let time = &node.0.link.time;
        time.compare(&clocks, members, node.0.applied.heads().time);
        if time.own_ahead() || time.own_behind() {
            tick.reset_after(ASK_AGAIN);
        }
    }
}

/// Kept until the node is started again: what differed once is not made good by further entries.
fn report(node: &Node, other: NodeId, index: u64) {
    let mut divergence = node.0.divergence.lock();
    if divergence.is_none() {
        tracing::error!(
            node = other.get(),
            index,
            "the state differs from another member's at the same log index"
        );
        *divergence = Some(format!("differs from node {other} at log index {index}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(index: u64, fill: u8) -> StateAt {
        (index, [fill; 32])
    }

    #[test]
    fn states_are_compared_at_equal_indexes_only() {
        let own = [at(1024, 1), at(2048, 2), at(2500, 3)];
        assert_eq!(first_difference(&own, &[at(1024, 1), at(2048, 2), at(2400, 9)]), None);
        assert_eq!(first_difference(&own, &[at(2501, 9)]), None);
        assert_eq!(first_difference(&own, &[at(2500, 9), at(2048, 8), at(1024, 1)]), Some(2048));
        assert_eq!(first_difference(&[], &[at(1024, 1)]), None);
    }
}
