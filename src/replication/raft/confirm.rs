//! Proof that this node still led after a read began: a quorum has accepted requests of its term that were sent after that.
//!
//! openraft's ReadIndex is no such proof. It matches an answer to requests by log id, so that a late answer to entries also counts for an empty
//! request that was sent long after it was given (docs/decisions, "A read counts its own answers").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_core::domain::NodeId;
use tokio::sync::watch;

/// A moment in the order of all that this process does. No two are equal, as readings of a clock may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

impl Moment {
    pub fn now() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::SeqCst))
    }
}

/// Of each member the newest request that it has accepted from this node: its term, and when it was sent.
#[derive(Debug, Default)]
pub(crate) struct Confirmations(watch::Sender<BTreeMap<u64, (u64, Moment)>>);

impl Confirmations {
    /// Notes that `member` has accepted a request.
    pub fn note(&self, member: NodeId, term: u64, sent: Moment) {
        self.0.send_modify(|all| {
            let newest = all.entry(member.get()).or_insert((term, sent));
            *newest = (term, sent).max(*newest);
        });
    }

    /// Waits until a majority of each set of `voters` has accepted a request of `term` that was sent after `asked`. `own` is the sender.
    pub(crate) async fn by_a_quorum(
        &self,
        (own, term): (NodeId, u64),
        asked: Moment,
        voters: &[BTreeSet<u64>],
    ) {
        let is_quorum = |all: &BTreeMap<u64, (u64, Moment)>| {
            let confirms = |id: &&u64| {
                **id == own.get() || all.get(id).is_some_and(|(of, at)| *of == term && *at > asked)
            };
            voters.iter().all(|voters| voters.iter().filter(confirms).count() > voters.len() / 2)
        };
        // It can't fail: the sender is here.
        drop(self.0.subscribe().wait_for(is_quorum).await);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_later_requests_of_the_term_count_and_each_set_of_voters_needs_its_majority() {
        let (all, early, asked) = (Confirmations::default(), Moment::now(), Moment::now());
        let confirmed = |voters: &[BTreeSet<u64>]| {
            all.by_a_quorum((NodeId::new(1), 7), asked, voters).now_or_never().is_some()
        };
        let (old, new) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5]));
        assert!(confirmed(&[[1].into()]));
        all.note(NodeId::new(2), 7, early);
        all.note(NodeId::new(3), 6, Moment::now());
        all.note(NodeId::new(4), 7, Moment::now());
        all.note(NodeId::new(5), 8, Moment::now());
        assert!(!confirmed(std::slice::from_ref(&old)));
        all.note(NodeId::new(2), 7, Moment::now());
        all.note(NodeId::new(2), 7, early);
        assert!(confirmed(std::slice::from_ref(&old)));
        assert!(!confirmed(&[[1, 2, 3, 5].into()]));
        assert!(!confirmed(&[old.clone(), new.clone()]));
        all.note(NodeId::new(3), 7, Moment::now());
        assert!(confirmed(&[old, new]));
    }
}
