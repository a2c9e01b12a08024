//! What a node keeps on disk: the write-ahead log, the view, snapshots and the data directory.
//!
//! Only the log and the snapshots are the truth; the view can always be rebuilt from them.

pub mod addresses;
pub mod backup;
mod caught;
mod frozen;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod layout;
mod patience;
pub mod recovery;
mod restoring;
pub mod snapshot;
pub mod view;
pub mod wal;

pub use caught::panics_are_caught;

/// Lowers the priority of this thread, and of those that it starts, for good: at `nice` 10 it gets a tenth of what a busy one gets, and all that is idle.
fn yield_to_requests() {
    // On Linux this is the calling thread alone. Without it the work is only less polite.
    if let Err(error) = rustix::process::setpriority_process(None, 10) {
        tracing::debug!(%error, "the priority of a thread can't be lowered");
    }
}
