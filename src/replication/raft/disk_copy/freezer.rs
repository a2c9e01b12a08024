//! The freeze state of a node, used by `freeze.rs`.

use std::sync::mpsc::Sender;

use holdfast_core::fs::write_barrier::WriteBarrier;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The write barrier for the node's files, and the current freeze, if any.
#[derive(Default)]
pub(crate) struct Freezer {
    pub(in crate::raft) write_barrier: WriteBarrier,
    /// The current freeze: `Some` from its start until its marker is removed.
    pub(in crate::raft) freeze: Mutex<Option<Freeze>>,
}

pub(in crate::raft) struct Freeze {
    /// Sender that is dropped to make the freeze thread end the freeze. `None` once a thaw was
    /// requested. A message makes the node write again, and keeps the freeze marker.
    pub(in crate::raft) thaw: Option<Sender<()>>,
    /// Channel that is closed when the freeze has ended.
    pub(in crate::raft) over: watch::Receiver<()>,
    /// Whether the node has had to write again before the thaw.
    pub(in crate::raft) is_interrupted: bool,
}

impl Freezer {
    pub(in crate::raft) fn is_frozen(&self) -> bool {
        self.freeze.lock().is_some()
    }
}
