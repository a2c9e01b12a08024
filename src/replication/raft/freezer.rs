//! What holds a node still; `freeze.rs` uses it.

use std::sync::mpsc::Sender;

use holdfast_core::fs::gate::Gate;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The gate before the node's files, and the freeze that there is.
#[derive(Default)]
pub(crate) struct Freezer {
    pub(super) gate: Gate,
    /// There from the first moment until the node writes again.
    pub(super) freeze: Mutex<Option<Freeze>>,
}

pub(super) struct Freeze {
    /// Dropped to go on.
    pub(super) thaw: Option<Sender<()>>,
    /// Closed when it is over.
    pub(super) over: watch::Receiver<()>,
}

impl Freezer {
    pub(super) fn is_frozen(&self) -> bool {
        self.freeze.lock().is_some()
    }
}
