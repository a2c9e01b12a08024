//! Tracks when a quorum last acknowledged the leader, and thus whether the known leader is still
//! valid.
//!
//! A leader that has lost its majority does not notice immediately, and its followers know even
//! less. The leader therefore measures the time since a quorum last responded (the quorum age) and
//! sends it with every batch. A follower adds the time that has elapsed since then.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::adapter::consensus::{self, Metrics, quorum_age};
use super::api::{Freshness, MemberRole};
use super::node::Node;

/// A leader that no quorum has acknowledged for longer than this is no longer reported as the
/// leader.
const LEADER_VALIDITY_WINDOW: Duration = Duration::from_secs(1);

impl Node {
    /// Records a message from a leader that a quorum had acknowledged `age` earlier. Does nothing
    /// if `age` is `None` (never acknowledged).
    pub(crate) fn record_leader_contact(&self, age: Option<Duration>) {
        // A leader that no quorum has acknowledged yet is not trusted.
        let Some(age) = age else { return };
        let Some(acked_at) = self.0.started.elapsed().checked_sub(age) else { return };
        let acked_at = u64::try_from(acked_at.as_millis()).unwrap_or(u64::MAX);
        self.0.last_quorum_ack_ms.fetch_max(acked_at.max(1), Ordering::Relaxed);
    }

    fn quorum_ack_age(&self, metrics: &Metrics) -> Duration {
        #[cfg(any(test, feature = "testing"))]
        if let Some(age) = *self.0.link.staged.age.lock() {
            return age;
        }
        if metrics.current_leader == Some(metrics.id) {
            return quorum_age(metrics).unwrap_or(Duration::MAX);
        }
        match self.0.last_quorum_ack_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            acked_ms => self.0.started.elapsed().saturating_sub(Duration::from_millis(acked_ms)),
        }
    }

    /// Returns a bound on the staleness of the applied state.
    pub fn freshness(&self) -> Freshness {
        let applied_index = self.0.applied.index().unwrap_or(0);
        let age = self.quorum_ack_age(&self.0.link.raft.current_metrics());
        Freshness { applied_index, age }
    }

    /// Returns true if there is a leader that a quorum has recently acknowledged.
    pub fn knows_leader(&self) -> bool {
        self.known_leader(&self.0.link.raft.current_metrics()).is_some()
    }

    /// Waits until the leader changes, or until the last quorum acknowledgement is `age` old (at
    /// most one second). Returns immediately if there is no leader.
    pub async fn wait_for_leader_change(&self, age: Duration) {
        let mut leadership = self.0.link.raft.watch_leadership();
        if leadership.current_and_mark_seen().current_leader.is_some() {
            let left = age.min(LEADER_VALIDITY_WINDOW).saturating_sub(self.freshness().age);
            // A stopped Raft instance is treated like any other change.
            drop::<Result<(), _>>(leadership.changed_within(left).await);
        }
    }

    /// Returns the leader if a quorum has recently acknowledged it.
    pub(crate) fn known_leader(&self, metrics: &Metrics) -> Option<NodeId> {
        let leader = metrics.current_leader.map(NodeId::new)?;
        (self.quorum_ack_age(metrics) <= LEADER_VALIDITY_WINDOW).then_some(leader)
    }

    pub(crate) fn role(&self, metrics: &Metrics) -> MemberRole {
        match consensus::role(metrics) {
            MemberRole::Leader if self.quorum_ack_age(metrics) > LEADER_VALIDITY_WINDOW => {
                MemberRole::IsolatedLeader
            }
            role => role,
        }
    }
}
