//! Divergence detection (I4): nodes compare the digests of their states at equal log indexes. A
//! mismatch raises an alarm, because one node has applied something different from the others and
//! its responses cannot be trusted.
//!
//! Each node retains the digest at every 1024th index for a while (`applied.rs`), so that two nodes
//! have an index in common even while writes continue. Every few seconds each node requests the
//! other nodes' digests. The same exchange compares their clocks (`time.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::domain::{NodeId, Timestamp};
use holdfast_proto::peer::v1 as pb;
use tokio::time::Instant;

use super::ticker::Ticker;
use crate::raft::api::Member;
use crate::raft::applied::IndexedDigest;
use crate::raft::node::Node;
use crate::raft::transport::peers::{ConnectionClass, Peers};

const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between comparisons while this node's clock is skewed, so that the end of the fault is
/// noticed soon.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for another node's response to a request for its state digests and clock.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the lowest index for which both lists have a digest and the digests differ.
fn first_difference(own: &[IndexedDigest], theirs: &[IndexedDigest]) -> Option<u64> {
    theirs
        .iter()
        .filter(|other| {
            own.iter().any(|own| own.index == other.index && own.digest != other.digest)
        })
        .map(|other| other.index)
        .min()
}

/// Builds this node's response to a comparison request: its state digests, clock reading and
/// snapshot turn.
pub(crate) fn encode_response(
    states: Vec<IndexedDigest>,
    now: Timestamp,
    turn: pb::SnapshotTurn,
) -> pb::CompareResponse {
    let states = states
        .into_iter()
        .map(|state| pb::StateDigest {
            index: state.index,
            digest: Bytes::copy_from_slice(&state.digest),
        })
        .collect();
    pb::CompareResponse { now_ms: now.as_millis(), states, snapshot_turn: turn.into() }
}

/// Returns the state digests in a comparison response. They are comparable even across different
/// binaries, because the same entries produce the same bytes.
pub(crate) fn decode_digests(response: &pb::CompareResponse) -> Vec<IndexedDigest> {
    response
        .states
        .iter()
        .filter_map(|state| {
            let digest = state.digest.as_ref().try_into().ok()?;
            Some(IndexedDigest { index: state.index, digest })
        })
        .collect()
}

async fn query_member(peers: &Peers, member: &Member) -> Option<pb::CompareResponse> {
    let mut client = peers.client(member, ConnectionClass::Control).ok()?;
    let call = client.compare(pb::CompareRequest {});

    // Other monitors deal with an unresponsive node. Here it is simply asked again in the next
    // round.
    let sent_at = Instant::now();
    let timeout = peers.round_trips.extend(COMPARE_TIMEOUT);
    let response = tokio::time::timeout(timeout, call).await.ok()?.ok()?;
    peers.round_trips.record(member.id, sent_at.elapsed());

    Some(response.into_inner())
}

/// Sends a comparison request to every other member. Returns the responses that arrived.
pub(crate) async fn query_other_members(node: &Node) -> Vec<(NodeId, pb::CompareResponse)> {
    let members: Vec<Member> = {
        let metrics = node.inner.link.raft.current_metrics();
        metrics.membership_config.nodes().map(|(_, member)| member.clone()).collect()
    };
    node.inner.link.peers.round_trips.retain(|id| members.iter().any(|member| member.id == id));

    let own_id = node.inner.identity.id;
    let calls = members.iter().filter(|member| member.id != own_id).map(|member| async {
        query_member(&node.inner.link.peers, member).await.map(|answer| (member.id, answer))
    });

    futures::future::join_all(calls).await.into_iter().flatten().collect()
}

/// Periodically compares this node's state digests and clock with those of all other members, and
/// also when a proposal finds that the clock has jumped. Runs until the node stops.
pub(crate) async fn watch(node: Node) {
    let mut tick = Ticker::new(node.inner.started, COMPARE_INTERVAL);
    let time = &node.inner.link.time;

    while !node.is_stopping() {
        tokio::select! {
            biased;
            () = time.comparison_requested() => {}
            _ = tick.tick() => {}
        }

        let answers = query_other_members(&node).await;
        let states = node.inner.applied.digests();
        for (id, answer) in &answers {
            if let Some(index) = first_difference(&states, &decode_digests(answer)) {
                report_divergence(&node, *id, index);
            }
        }

        // Count the members for the majority of clocks: all voters, but only the learners that have
        // answered. A new learner does not answer until it has caught up.
        let mut members: BTreeSet<u64> =
            node.inner.link.raft.current_metrics().membership_config.voter_ids().collect();
        members.extend(answers.iter().map(|(id, _)| id.get()));
        members.insert(node.inner.identity.id.get());

        let clocks: Vec<_> =
            answers.iter().map(|(_, answer)| Timestamp::from_millis(answer.now_ms)).collect();
        time.compare(&clocks, members.len(), node.inner.applied.meta().accepted_time());

        if time.clock_is_ahead() || time.clock_is_behind() {
            tick.reset_after(RECHECK_INTERVAL);
        }
    }
}

/// Records and logs that this node's state differs from another member's. The divergence stays set
/// until the node restarts, because further entries do not repair it.
fn report_divergence(node: &Node, other: NodeId, index: u64) {
    let mut divergence = node.inner.divergence.lock();
    if divergence.is_none() {
        tracing::error!(
            node = other.get(),
            index,
            event = "raft.state_diverged",
            "the state differs from another member's at the same log index"
        );
        *divergence = Some(format!("differs from node {other} at log index {index}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(index: u64, fill: u8) -> IndexedDigest {
        IndexedDigest { index, digest: [fill; 32] }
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
