//! Rate-limits the logging of refused peer calls, and tracks whether the other members reject this
//! node, so that it can explain why it finds no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_core::domain::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::api::{PeerRefusal, Sender};

/// Minimum interval between two log lines for the same refusal.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct refusal messages that are remembered to rate-limit their logging.
const MAX_TRACKED_REFUSALS: usize = 64;
/// How long a node counts as rejected after the last refusal. Pre-votes are sent more often than
/// this, so a lasting rejection is renewed before it expires.
const REJECTION_TTL: Duration = Duration::from_secs(10);

/// Tracks the peer calls that this node refused, and its own calls that were refused.
#[derive(Default)]
pub(crate) struct PeerRejections {
    logged: Mutex<BTreeMap<String, Instant>>,
    last_rejection: Mutex<Option<Rejection>>,
}

/// A sign that the other members reject this node.
struct Rejection {
    time: Instant,
    reason: String,
}

impl PeerRejections {
    /// Records that this node refused a peer call. `alone` means that this node knows no leader, so
    /// the refusal may show that this node is the outsider. If it knows a leader, the caller is at
    /// fault, for example a server left over from before a restore.
    pub(crate) fn on_refused_call(&self, sender: &Sender, refusal: &PeerRefusal, alone: bool) {
        if self.should_log(format!("{} {refusal}", sender.id), Instant::now()) {
            tracing::warn!(
                from = sender.id.get(),
                %refusal,
                event = "peer.call_refused",
                "a call on the peer port is refused"
            );
        }

        if alone && *refusal == PeerRefusal::OtherIncarnation {
            self.record_rejection(format!(
                "node {} knows this node by another data directory: this one is new or was \
                 emptied, and the node must be replaced under a new id",
                sender.id
            ));
        }
    }

    /// Records that a member refused a call from this node.
    pub(crate) fn on_refused_by(&self, member: NodeId, reason: &str) {
        self.record_rejection(format!("node {member} refuses this node: {reason}"));
    }

    /// Logs that the other members can reach this node, but not at its configured address.
    pub(crate) fn on_address_not_accepted(&self, peer_address: &str, reason: &str) {
        if self.should_log(format!("not recorded: {reason}"), Instant::now()) {
            tracing::warn!(
                peer_address,
                why = reason,
                event = "peer.address_not_accepted",
                "the cluster does not accept this node's configured address"
            );
        }
    }

    /// Logs that this node could not install the leader's snapshot. The leader sends it again.
    pub(crate) fn on_snapshot_install_failed(&self, error: &str) {
        if self.should_log(format!("not taken: {error}"), Instant::now()) {
            tracing::warn!(
                error,
                event = "snapshot.install_failed",
                "the leader's snapshot could not be installed"
            );
        }
    }

    /// Logs that a member could not install this node's snapshot. The snapshot is sent again.
    pub(crate) fn on_snapshot_send_failed(&self, member: NodeId, error: &str) {
        if self.should_log(format!("not taken by {member}: {error}"), Instant::now()) {
            tracing::warn!(
                to = member.get(),
                error,
                event = "snapshot.send_failed",
                "a member could not install the snapshot"
            );
        }
    }

    /// Returns the reason why the other members reject this node, if they have done so recently.
    pub(crate) fn reason(&self) -> Option<String> {
        self.reason_at(Instant::now())
    }

    fn reason_at(&self, now: Instant) -> Option<String> {
        self.last_rejection
            .lock()
            .as_ref()
            .filter(|rejection| now.duration_since(rejection.time) < REJECTION_TTL)
            .map(|rejection| rejection.reason.clone())
    }

    fn record_rejection(&self, reason: String) {
        let now = Instant::now();
        if self.should_log(reason.clone(), now) {
            tracing::warn!(
                why = reason,
                event = "peer.rejected_by_cluster",
                "this node is shut out of its cluster"
            );
        }

        *self.last_rejection.lock() = Some(Rejection { time: now, reason });
    }

    /// Returns true if `message` has not been logged recently, and records it as logged.
    fn should_log(&self, message: String, now: Instant) -> bool {
        let mut logged = self.logged.lock();
        if logged
            .get(&message)
            .is_some_and(|logged_at| now.duration_since(*logged_at) < LOG_INTERVAL)
        {
            return false;
        }

        if logged.len() >= MAX_TRACKED_REFUSALS {
            logged.retain(|_, logged_at| now.duration_since(*logged_at) < LOG_INTERVAL);
        }
        if logged.len() < MAX_TRACKED_REFUSALS {
            logged.insert(message, now);
        }

        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_logged_once_a_minute_and_rejection_expires_unless_repeated() {
        let rejections = PeerRejections::default();
        let now = Instant::now();
        assert_eq!(rejections.reason(), None);

        assert!(rejections.should_log("a".into(), now));
        assert!(!rejections.should_log("a".into(), now + LOG_INTERVAL / 2));
        assert!(rejections.should_log("b".into(), now));
        assert!(rejections.should_log("a".into(), now + LOG_INTERVAL));

        rejections.on_refused_by(NodeId::new(2), "node 1 was removed from the cluster");
        let reason = rejections.reason().unwrap();
        assert_eq!(reason, "node 2 refuses this node: node 1 was removed from the cluster");
        assert_eq!(rejections.reason_at(Instant::now() + REJECTION_TTL), None);
    }

    #[test]
    fn number_of_tracked_refusals_is_bounded() {
        let rejections = PeerRejections::default();
        for n in 0..1000 {
            assert!(rejections.should_log(n.to_string(), Instant::now()));
        }
        assert_eq!(rejections.logged.lock().len(), MAX_TRACKED_REFUSALS);
    }
}
