//! Confirms that this node was still the leader after a read began: a quorum has accepted requests
//! of its term that were sent after the read began.
//!
//! Openraft matches responses to requests by log id, which was once ambiguous. The connections know
//! the request of each response, so this check is independent of that matching (docs/decisions,
//! "Reads are confirmed only by requests sent after they began").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_core::domain::NodeId;
use tokio::sync::watch;

/// A logical timestamp that totally orders events within this process. Unlike clock readings, no
/// two values are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogicalTime(u64);

impl LogicalTime {
    pub(crate) fn now() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::SeqCst))
    }
}

/// A request that a member has accepted. Ordered by term, and then by send time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AcceptedRequest {
    term: u64,
    sent: LogicalTime,
}

impl AcceptedRequest {
    /// Returns true if the request belongs to `term` and was sent after `read_began`.
    fn confirms(self, term: u64, read_began: LogicalTime) -> bool {
        self.term == term && self.sent > read_began
    }
}

/// For each member, the term and send time of the newest request that it has accepted from this
/// node.
#[derive(Debug, Default)]
pub(crate) struct Confirmations(watch::Sender<BTreeMap<u64, AcceptedRequest>>);

impl Confirmations {
    /// Records that `member` has accepted a replication request or heartbeat of `term` that was
    /// sent at `sent`.
    pub(crate) fn record(&self, member: NodeId, term: u64, sent: LogicalTime) {
        let request = AcceptedRequest { term, sent };
        self.0.send_modify(|by_member| {
            let newest = by_member.entry(member.get()).or_insert(request);
            *newest = request.max(*newest);
        });
    }

    /// Waits until a majority of each set in `voters` has accepted a request of `term` that was
    /// sent after `read_began`. `own_id` is the sending node, which always counts.
    pub(crate) async fn wait_for_quorum(
        &self,
        own_id: NodeId,
        term: u64,
        read_began: LogicalTime,
        voters: &[BTreeSet<u64>],
    ) {
        let mut accepted_requests = self.0.subscribe();
        let quorum = accepted_requests.wait_for(|by_member| {
            voters.iter().all(|voters| {
                let confirmations = voters
                    .iter()
                    .filter(|id| {
                        **id == own_id.get()
                            || by_member
                                .get(*id)
                                .is_some_and(|request| request.confirms(term, read_began))
                    })
                    .count();
                confirmations > voters.len() / 2
            })
        });

        // This cannot fail, because `self` holds the sender.
        drop(quorum.await);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn quorum_needs_later_requests_of_the_same_term_in_every_voter_set() {
        let confirmations = Confirmations::default();
        let early = LogicalTime::now();
        let read_began = LogicalTime::now();
        let confirmed = |voters: &[BTreeSet<u64>]| {
            confirmations
                .wait_for_quorum(NodeId::new(1), 7, read_began, voters)
                .now_or_never()
                .is_some()
        };
        let old = BTreeSet::from([1, 2, 3]);
        let new = BTreeSet::from([3, 4, 5]);
        assert!(confirmed(&[[1].into()]));

        confirmations.record(NodeId::new(2), 7, early);
        confirmations.record(NodeId::new(3), 6, LogicalTime::now());
        confirmations.record(NodeId::new(4), 7, LogicalTime::now());
        confirmations.record(NodeId::new(5), 8, LogicalTime::now());
        assert!(!confirmed(std::slice::from_ref(&old)));

        confirmations.record(NodeId::new(2), 7, LogicalTime::now());
        confirmations.record(NodeId::new(2), 7, early);
        assert!(confirmed(std::slice::from_ref(&old)));
        assert!(!confirmed(&[[1, 2, 3, 5].into()]));
        assert!(!confirmed(&[old.clone(), new.clone()]));

        confirmations.record(NodeId::new(3), 7, LogicalTime::now());
        assert!(confirmed(&[old, new]));
    }
}
