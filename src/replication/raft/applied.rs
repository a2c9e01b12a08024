//! The applied state, as all of a node reads it.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_core::domain::{Actor, NodeId};
use holdfast_state::{Heads, StateVersion};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::storage::view::View;

/// Digests are kept at the multiples of this index. Equal on all nodes of a cluster.
pub(crate) const EVERY: u64 = 1024;
/// Digests that are kept.
const KEPT: usize = 64;
/// A log index and the digest of the state after it.
pub(crate) type StateAt = (u64, [u8; 32]);

/// The newest digests at the multiples of [`EVERY`], ascending.
#[derive(Debug, Default)]
pub(crate) struct Ring(VecDeque<StateAt>);

impl Ring {
    pub fn push(&mut self, at: StateAt) {
        if self.0.len() == KEPT {
            self.0.pop_front();
        }
        self.0.push_back(at);
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = StateAt> {
        self.0.iter().copied()
    }
}

/// What readers of the applied state share with the task that applies.
pub struct AppliedState {
    /// The state itself.
    pub view: Arc<View>,
    /// Newest version of the state that this program knows.
    pub knows: StateVersion,
    heads: RwLock<Heads>,
    index: watch::Sender<Option<u64>>,
    /// Digests of earlier states, to be compared with other nodes'.
    ring: Mutex<Ring>,
}

impl AppliedState {
    pub fn new(view: Arc<View>, knows: StateVersion, heads: Heads) -> Self {
        let index = watch::Sender::new(heads.position.map(|position| position.index));
        Self { view, knows, heads: RwLock::new(heads), index, ring: Mutex::default() }
    }

    /// The facts of the state, all of one moment.
    pub fn heads(&self) -> Heads {
        self.heads.read().clone()
    }

    /// The state's version.
    pub fn version(&self) -> StateVersion {
        self.heads.read().version
    }

    /// Whether a node was a member once and was removed.
    pub(crate) fn was_removed(&self, id: NodeId) -> bool {
        self.heads.read().removed.contains(&id)
    }

    /// Entries of the deny-list, and how often it was changed.
    pub fn denials(&self) -> (u64, u64) {
        let heads = self.heads.read();
        (heads.denials, heads.denial_changes)
    }

    /// Whether a node is on the deny-list. If that can't be read it counts as denied: the fault will be told elsewhere.
    pub(crate) fn is_denied(&self, id: NodeId) -> bool {
        if self.heads.read().denials == 0 {
            return false;
        }
        match holdfast_state::query::denial_of(&*self.view, &Actor::Node(id), None) {
            Ok(denial) => denial.is_some(),
            Err(error) => {
                tracing::error!(%error, node = id.get(), "the deny-list can't be read");
                true
            }
        }
    }

    /// The last applied index.
    pub fn index(&self) -> Option<u64> {
        *self.index.borrow()
    }

    /// Tells when the applied index changes.
    pub fn subscribe(&self) -> watch::Receiver<Option<u64>> {
        self.index.subscribe()
    }

    /// The state now and earlier, at some indexes, ascending.
    pub(crate) fn states(&self) -> Vec<StateAt> {
        let mut states: Vec<_> = self.ring.lock().states().collect();
        let heads = self.heads();
        let now = heads.position.map(|position| (position.index, heads.state_digest()));
        states.extend(now.filter(|now| states.last() != Some(now)));
        states
    }

    /// Shows readers the state after a batch.
    pub(crate) fn publish(&self, heads: &Heads) {
        let index = heads.position.map(|position| position.index);
        if let Some(index) = index.filter(|index| index.is_multiple_of(EVERY)) {
            self.ring.lock().push((index, heads.state_digest()));
        }
        *self.heads.write() = heads.clone();
        self.index.send_replace(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_digests_are_kept() {
        let mut ring = Ring::default();
        for n in 0..100 {
            ring.push((n * EVERY, [0; 32]));
        }
        let indexes: Vec<_> = ring.states().map(|(index, _)| index / EVERY).collect();
        assert_eq!(indexes, (36..100).collect::<Vec<_>>());
    }
}
