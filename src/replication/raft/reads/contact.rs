//! Tracks when a quorum last acknowledged the leader, and thus whether the known leader is still
//! valid.
//!
//! A leader that has lost its majority does not notice immediately, and its followers know even
//! less. The leader therefore measures the time since a quorum last responded (the quorum age) and
//! sends it with every batch. A follower adds the time that has elapsed since then.
//!
//! Contact alone does not make a node's state recent: a new server receives heartbeats while it
//! replays the log for minutes. The age of the state is therefore tracked separately.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_core::domain::NodeId;

use crate::raft::adapter::consensus::{self, Metrics, quorum_age};
use crate::raft::api::{Freshness, MemberRole};
use crate::raft::node::Node;
use crate::raft::transport::link::READ_TIMEOUT;

/// Maximum time without confirmed quorum contact on a local network. Beyond it, a node reports no
/// leader and refuses everything except stale reads, because its grants may be outdated.
pub const QUORUM_FRESHNESS_WINDOW: Duration = Duration::from_secs(1);

/// The value of an acknowledgement time before the first acknowledgement.
const NEVER_ACKED: u64 = 0;

/// A leader's commit index, with the time at which a quorum had last acknowledged that leader.
#[derive(Debug, Clone, Copy)]
struct ConfirmedCommit {
    index: u64,
    /// Time since this node started.
    at: Duration,
}

/// Tracks how recent the applied state is: the latest time whose committed entries have all been
/// applied on this node.
///
/// Only two commits are kept: the oldest unapplied one and the newest one. The tracked time can
/// therefore be too early by up to the node's lag, but is never too late.
#[derive(Debug, Default)]
pub(crate) struct ApplyProgress {
    current_at: Option<Duration>,
    oldest_unapplied: Option<ConfirmedCommit>,
    newest: Option<ConfirmedCommit>,
}

impl ApplyProgress {
    fn record(&mut self, commit: ConfirmedCommit, applied_index: u64) {
        self.advance(applied_index);
        self.oldest_unapplied.get_or_insert(commit);
        self.newest = Some(commit);
    }

    /// Returns the time as of which a state at `applied_index` is current, or `None` if it has not
    /// reached any recorded commit.
    fn advance(&mut self, applied_index: u64) -> Option<Duration> {
        // Clear each slot whose commit has been applied, and advance to that commit's time.
        for slot in [&mut self.oldest_unapplied, &mut self.newest] {
            if let Some(commit) = slot.take_if(|commit| commit.index <= applied_index) {
                self.current_at = self.current_at.max(Some(commit.at));
            }
        }
        self.current_at
    }
}

/// Advances `last_ack_ms` to `acked_at`, the time since the node started. The stored value is at
/// least 1, because 0 is [`NEVER_ACKED`].
fn record_ack(last_ack_ms: &AtomicU64, acked_at: Duration) {
    let acked_ms = u64::try_from(acked_at.as_millis()).unwrap_or(u64::MAX);
    last_ack_ms.fetch_max(acked_ms.max(1), Ordering::Relaxed);
}

impl Node {
    /// Extends a timeout that suits a local network to the measured distance between the members.
    pub fn extend_for_distance(&self, local_timeout: Duration) -> Duration {
        self.inner.link.peers.round_trips.extend(local_timeout)
    }

    /// Returns [`QUORUM_FRESHNESS_WINDOW`] for the measured distance between the members.
    pub fn freshness_window(&self) -> Duration {
        self.extend_for_distance(QUORUM_FRESHNESS_WINDOW)
    }

    /// Records a message from a leader that a quorum had acknowledged `age` earlier, and whose
    /// commit index was `committed`. Does nothing if `age` is `None` (never acknowledged).
    pub(crate) fn record_leader_contact(&self, age: Option<Duration>, committed: Option<u64>) {
        // A leader that no quorum has acknowledged yet is not trusted.
        let Some(age) = age else { return };
        let Some(acked_at) = self.inner.started.elapsed().checked_sub(age) else { return };

        if let Some(index) = committed {
            let commit = ConfirmedCommit { index, at: acked_at };
            let applied = self.applied_index();
            self.inner.apply_progress.lock().record(commit, applied);
        }

        record_ack(&self.inner.last_quorum_ack_ms, acked_at);
    }

    fn quorum_ack_age(&self, metrics: &Metrics) -> Duration {
        #[cfg(any(test, feature = "testing"))]
        if let Some(age) = *self.inner.link.staged.age.lock() {
            return age;
        }

        if metrics.current_leader == Some(metrics.id) {
            let age = quorum_age(metrics).unwrap_or(Duration::MAX);
            if let Some(acked_at) = self.inner.started.elapsed().checked_sub(age) {
                record_ack(&self.inner.last_own_quorum_ack_ms, acked_at);
            }
            return age;
        }

        self.time_since_ack(&self.inner.last_quorum_ack_ms)
    }

    fn time_since_ack(&self, last_ack_ms: &AtomicU64) -> Duration {
        match last_ack_ms.load(Ordering::Relaxed) {
            NEVER_ACKED => Duration::MAX,
            acked_ms => {
                self.inner.started.elapsed().saturating_sub(Duration::from_millis(acked_ms))
            }
        }
    }

    /// Returns the time since the last contact with a quorum in any term and role, or
    /// [`Duration::MAX`] if there has been none since the node started. This is the value to show
    /// to people. Decisions use [`Self::freshness`], which does not count the contact in a former
    /// role.
    pub fn time_since_quorum_contact(&self) -> Duration {
        #[cfg(any(test, feature = "testing"))]
        if let Some(age) = *self.inner.link.staged.age.lock() {
            return age;
        }

        let in_this_role = self.freshness().age;
        let as_follower = self.time_since_ack(&self.inner.last_quorum_ack_ms);
        in_this_role.min(as_follower).min(self.time_since_ack(&self.inner.last_own_quorum_ack_ms))
    }

    /// Returns true if the applied state trails the leader's commits by so much that a read or a
    /// disclosure would time out, as while the log is replayed after a restart.
    pub fn is_catching_up(&self) -> bool {
        self.apply_lag() > READ_TIMEOUT
    }

    fn applied_index(&self) -> u64 {
        self.inner.applied.index().unwrap_or(0)
    }

    /// Returns how much older the applied state is than the last contact with a quorum. The lag is
    /// close to [`Duration::MAX`] if the node has contact, but has not caught up since it started.
    pub fn apply_lag(&self) -> Duration {
        #[cfg(any(test, feature = "testing"))]
        if let Some(lag) = *self.inner.link.staged.apply_lag.lock() {
            return lag;
        }

        let applied_term = self.inner.applied.meta().position.map(|position| position.term);
        let contact_age = {
            let metrics = self.inner.link.raft.current_metrics();
            // A leader has no lag once it has applied an entry of its own term. It has then applied
            // all entries of earlier terms, and it applies every new write before acknowledging it.
            if metrics.current_leader == Some(metrics.id)
                && applied_term == Some(metrics.current_term)
            {
                return Duration::ZERO;
            }
            self.quorum_ack_age(&metrics)
        };

        let applied_index = self.applied_index();
        let current_at = self.inner.apply_progress.lock().advance(applied_index);
        let state_age = match current_at {
            Some(current_at) => self.inner.started.elapsed().saturating_sub(current_at),
            None => Duration::MAX,
        };
        state_age.saturating_sub(contact_age)
    }

    /// Returns the applied index and the time since the last contact with a quorum. The state may
    /// be older than that contact: see [`Self::apply_lag`].
    pub fn freshness(&self) -> Freshness {
        let applied_index = self.applied_index();
        let age = self.quorum_ack_age(&self.inner.link.raft.current_metrics());
        Freshness { applied_index, age }
    }

    /// Returns true if there is a leader that a quorum has recently acknowledged.
    pub fn knows_leader(&self) -> bool {
        self.known_leader(&self.inner.link.raft.current_metrics()).is_some()
    }

    /// Waits until the leader changes, or until the last quorum acknowledgement is no longer
    /// fresh. Returns immediately if there is no leader.
    pub async fn wait_for_leader_change(&self) {
        let mut leadership = self.inner.link.raft.watch_leadership();
        if leadership.current_and_mark_seen().current_leader.is_some() {
            let remaining = self.freshness_window().saturating_sub(self.freshness().age);
            // A stopped Raft instance is treated like any other change.
            drop::<Result<(), _>>(leadership.changed_within(remaining).await);
        }
    }

    /// Returns the leader if a quorum has recently acknowledged it.
    pub(crate) fn known_leader(&self, metrics: &Metrics) -> Option<NodeId> {
        let leader = metrics.current_leader.map(NodeId::new)?;
        (self.quorum_ack_age(metrics) <= self.freshness_window()).then_some(leader)
    }

    pub(crate) fn role(&self, metrics: &Metrics) -> MemberRole {
        match consensus::role(metrics) {
            MemberRole::Leader if self.quorum_ack_age(metrics) > self.freshness_window() => {
                MemberRole::IsolatedLeader
            }
            role => role,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_current_as_of_the_last_commit_that_it_has_reached() {
        let seconds = Duration::from_secs;
        let mut progress = ApplyProgress::default();
        for (index, at) in [(100, 1), (200, 2), (300, 3)] {
            progress.record(ConfirmedCommit { index, at: seconds(at) }, 0);
        }

        assert_eq!(progress.advance(99), None);
        assert_eq!(progress.advance(100), Some(seconds(1)));

        // A node that always trails the leader by one message keeps advancing.
        for (index, at) in [(400, 4), (500, 5)] {
            progress.record(ConfirmedCommit { index, at: seconds(at) }, index - 100);
            assert_eq!(progress.advance(index - 1), Some(seconds(at - 1)));
        }

        // An idle leader confirms the same index again.
        progress.record(ConfirmedCommit { index: 500, at: seconds(9) }, 500);
        assert_eq!(progress.advance(500), Some(seconds(9)));
    }
}
