//! Fast failover: a leader whose process has died is replaced immediately, without waiting for its
//! lease to expire.
//!
//! When a process dies, the kernel closes its connections and its port refuses new ones, long
//! before an election timeout would expire. A follower that observes both ends the dead leader's
//! lease and starts a pre-vote. The other nodes grant it only if they have observed the same, and a
//! leader that a quorum still acknowledges refuses it, so a single follower cannot disrupt the
//! cluster. Safety does not depend on the lease: every read is confirmed by a quorum (ReadIndex),
//! and votes are counted as usual. A host that fails without closing its connections is still
//! detected by the election timeout.

use std::future::Future;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::raft::adapter::types::Vote;
use crate::raft::api::Member;
use crate::raft::node::Node;

/// Delays between probes of the leader's port, in milliseconds. A dying process closes its files
/// one at a time, which can be slow on a busy machine.
const PROBE_DELAYS_MS: [u64; 8] = [10, 20, 20, 50, 100, 200, 400, 800];
/// Timeout of one probe of the leader's port. A port that takes longer to refuse a connection is
/// not considered closed.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// Delay between the voters' elections, so that they do not split the vote.
const ELECTION_STAGGER_DELAY: Duration = Duration::from_millis(40);
/// Maximum number of early election attempts after the leader's process has died. After that, the
/// normal election timeouts apply.
const MAX_ELECTION_ATTEMPTS: u32 = 8;
/// Number of stagger delays (one second in total) that the first voter waits for an election to
/// finish before it assumes a split vote. Each later voter waits that much longer.
const SPLIT_VOTE_POLLS: u32 = 25;

/// A leader that is suspected to have died.
struct SuspectedLeader {
    leader: Member,
    vote: Vote,
    /// Number of voters that start an election before this node.
    before: u32,
    /// Number of voters that can start an election: all except the suspected leader.
    voters: u32,
}

/// A guard that lives as long as a stream from the leader, and then checks whether the leader has
/// died. Openraft drops the stream of a broken connection without reading it to its end.
pub(crate) struct LeaderStreamGuard(Node);

impl LeaderStreamGuard {
    pub(crate) fn new(node: Node) -> Self {
        Self(node)
    }

    pub(crate) fn node(&self) -> &Node {
        &self.0
    }
}

impl Drop for LeaderStreamGuard {
    fn drop(&mut self) {
        spawn_leader_check(&self.0);
    }
}

/// Spawns a check of whether the leader has died, after its replication stream has ended.
///
/// Only one check runs at a time. If another stream ends during a check, a further check follows,
/// because the running check may have just seen the leader alive.
fn spawn_leader_check(node: &Node) {
    if node.is_stopping() || node.0.pending_leader_checks.fetch_add(1, Ordering::AcqRel) > 0 {
        return;
    }
    let (runtime, node) = (node.runtime(), node.clone());
    runtime.spawn(async move {
        loop {
            let known = node.0.pending_leader_checks.load(Ordering::Acquire);
            check_leader(&node).await;
            let last = node.0.pending_leader_checks.compare_exchange(
                known,
                0,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            if last.is_ok() || node.is_stopping() {
                return;
            }
        }
    });
}

async fn check_leader(node: &Node) {
    let Some(suspect) = suspect(node) else { return };
    let before = node.0.last_quorum_ack_ms.load(Ordering::Relaxed);
    let leader_seen =
        || node.is_stopping() || node.0.last_quorum_ack_ms.load(Ordering::Relaxed) > before;
    if is_port_closed(|| node.0.link.peers.probe(&suspect.leader), leader_seen).await {
        replace_leader(node, &suspect).await;
    }
}

fn suspect(node: &Node) -> Option<SuspectedLeader> {
    let metrics = node.0.link.raft.current_metrics();
    let leader = metrics.current_leader.filter(|leader| *leader != metrics.id)?;
    let membership = &metrics.membership_config;
    let mut voters: Vec<u64> = membership.voter_ids().filter(|id| *id != leader).collect();
    voters.sort_unstable();
    voters.dedup();
    let before = voters.iter().position(|id| *id == metrics.id)?;
    Some(SuspectedLeader {
        leader: membership.get_node(&leader)?.clone(),
        vote: metrics.vote,
        before: u32::try_from(before).ok()?,
        voters: u32::try_from(voters.len()).ok()?,
    })
}

/// Returns true if connecting to the leader's port fails with ECONNREFUSED. Stops probing when a
/// new message from the leader arrives.
async fn is_port_closed<T>(probe: impl Fn() -> T, leader_seen: impl Fn() -> bool) -> bool
where
    T: Future<Output = io::Result<()>>,
{
    for pause in PROBE_DELAYS_MS {
        match tokio::time::timeout(PROBE_TIMEOUT, probe()).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
            // The listener may be the last socket to close, and closing it resets the connections
            // in its backlog.
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => {}
            Ok(Err(_)) | Err(_) => return false,
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
        if leader_seen() {
            return false;
        }
    }
    false
}

async fn replace_leader(node: &Node, suspect: &SuspectedLeader) {
    let raft = &node.0.link.raft;
    tracing::info!(
        leader = suspect.leader.id.get(),
        "the leader's process has ended; starting an election without waiting for its lease"
    );
    if raft.end_lease(suspect.vote).await.is_err() {
        return;
    }
    tokio::time::sleep(ELECTION_STAGGER_DELAY * suspect.before).await;
    for _ in 0..MAX_ELECTION_ATTEMPTS {
        // A changed vote means that an election is in progress or has finished.
        if raft.current_metrics().vote != suspect.vote {
            return retry_after_split_vote(node, suspect).await;
        }
        // A message that the leader sent before it died may have renewed the lease.
        if node.is_stopping()
            || raft.end_lease(suspect.vote).await.is_err()
            || raft.start_election().await.is_err()
        {
            return;
        }
        tokio::time::sleep(ELECTION_STAGGER_DELAY * suspect.voters.max(1)).await;
    }
}

/// Waits for the running election, and starts another if it ends without a leader.
///
/// On a busy machine, two voters can become candidates at once despite the stagger. With a long
/// configured election timeout, the cluster would then stay without a leader for that long.
async fn retry_after_split_vote(node: &Node, suspect: &SuspectedLeader) {
    let raft = &node.0.link.raft;
    for _ in 0..MAX_ELECTION_ATTEMPTS {
        for _ in 0..SPLIT_VOTE_POLLS * (suspect.before + 1) {
            if node.is_stopping() || raft.current_metrics().current_leader.is_some() {
                return;
            }
            tokio::time::sleep(ELECTION_STAGGER_DELAY).await;
        }
        if raft.start_election().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::TryFutureExt as _;

    use super::*;

    #[tokio::test]
    async fn port_counts_as_closed_only_if_connections_are_refused() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let probe = |address: String| async move {
            tokio::net::TcpStream::connect(address).await.map(drop)
        };
        assert!(!is_port_closed(|| probe(address.clone()), || true).await);
        drop(listener);
        assert!(is_port_closed(|| probe(address.clone()), || false).await);
        assert!(!is_port_closed(|| probe("no.such.host.invalid:1".to_owned()), || false).await);
    }

    #[tokio::test]
    async fn dead_process_is_detected_if_its_port_closes_long_after_its_connections() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let checks = std::cell::Cell::new(0);
        let listener = std::cell::RefCell::new(Some(listener));
        let leader_seen = || {
            checks.set(checks.get() + 1);
            // Close the port only shortly before the last probe.
            if checks.get() == PROBE_DELAYS_MS.len() - 2 {
                listener.borrow_mut().take();
            }
            false
        };
        assert!(
            is_port_closed(|| tokio::net::TcpStream::connect(&address).map_ok(drop), leader_seen)
                .await
        );
    }
}
