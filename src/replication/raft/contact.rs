//! When a node last had proof of a quorum, and so whether the leader that it knows still counts.
//!
//! A leader that has lost its majority does not know that at once, and a follower that hears such a leader knows even
//! less. So proof has an age: a leader counts from the last time that a quorum answered it and says so with each batch, and a
//! follower counts on from there.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_core::domain::NodeId;

use super::adapter::consensus::{self, Metrics, quorum_age};
use super::api::{Freshness, MemberRole};
use super::node::Node;

/// A leader without proof of a quorum for longer than this leads no more, as far as anybody is told.
const LEADS_FOR: Duration = Duration::from_secs(1);

impl Node {
    /// Notes that a leader was heard from, which had proof of a quorum `age` before.
    pub(crate) fn note_leader_heard(&self, age: Option<Duration>) {
        // A leader that never had proof is none to trust yet.
        let Some(age) = age else { return };
        let Some(proof) = self.0.started.elapsed().checked_sub(age) else { return };
        let proof = u64::try_from(proof.as_millis()).unwrap_or(u64::MAX);
        self.0.heard_ms.fetch_max(proof.max(1), Ordering::Relaxed);
    }

    fn proof_age(&self, metrics: &Metrics) -> Duration {
        #[cfg(any(test, feature = "testing"))]
        if let Some(age) = *self.0.link.staged.age.lock() {
            return age;
        }
        if metrics.current_leader == Some(metrics.id) {
            return quorum_age(metrics).unwrap_or(Duration::MAX);
        }
        match self.0.heard_ms.load(Ordering::Relaxed) {
            0 => Duration::MAX,
            heard => self.0.started.elapsed().saturating_sub(Duration::from_millis(heard)),
        }
    }

    /// How recent the applied state is known to be.
    pub fn freshness(&self) -> Freshness {
        let applied_index = self.0.applied.index().unwrap_or(0);
        let age = self.proof_age(&self.0.link.raft.now());
        Freshness { applied_index, age }
    }

    /// Whether somebody leads, and there was proof of that just now.
    pub fn knows_leader(&self) -> bool {
        self.known_leader(&self.0.link.raft.now()).is_some()
    }

    /// Waits until the leader changes, or the present proof of its quorum is `age` old. Returns at once without a leader.
    pub async fn while_led(&self, age: Duration) {
        let mut news = self.0.link.raft.leadership();
        if news.newest().current_leader.is_some() {
            let left = age.min(LEADS_FOR).saturating_sub(self.freshness().age);
            // That the consensus has stopped is a change like any other.
            drop::<Result<(), _>>(news.changed_within(left).await);
        }
    }

    /// Who leads, if there was proof of that just now.
    pub(crate) fn known_leader(&self, metrics: &Metrics) -> Option<NodeId> {
        let leader = metrics.current_leader.map(NodeId::new)?;
        (self.proof_age(metrics) <= LEADS_FOR).then_some(leader)
    }

    /// How this node takes part.
    pub fn role(&self, metrics: &Metrics) -> MemberRole {
        match consensus::role(metrics) {
            MemberRole::Leader if self.proof_age(metrics) > LEADS_FOR => MemberRole::IsolatedLeader,
            role => role,
        }
    }
}
