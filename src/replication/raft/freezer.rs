//! The freeze state of a node, used by `freeze.rs`.

use std::sync::mpsc::Sender;

use holdfast_core::fs::write_barrier::WriteBarrier;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The write barrier for the node's files, and the current freeze, if any.
#[derive(Default)]
pub(crate) struct Freezer {
    pub(super) write_barrier: WriteBarrier,
    /// Set from the start of a freeze until the node writes again.
    pub(super) freeze: Mutex<Option<Freeze>>,
}

pub(super) struct Freeze {
    /// Dropped to end the freeze.
    pub(super) thaw: Option<Sender<()>>,
    /// Closed when the freeze has ended.
    pub(super) over: watch::Receiver<()>,
}

impl Freezer {
    pub(super) fn is_frozen(&self) -> bool {
        self.freeze.lock().is_some()
    }
}
