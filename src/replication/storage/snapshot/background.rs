//! Work that must not hold up requests: a snapshot of a large state is seconds of processor time, on all nodes at about the
//! same moment.

use super::SnapshotError;

/// Does the work on a thread of its own with a low priority, and waits for it. A thread can't get its priority back without a
/// privilege, so it ends with the work.
pub(super) fn run<T: Send>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send,
) -> Result<T, SnapshotError> {
    if holdfast_core::runtime::simulated() {
        return work();
    }
    std::thread::scope(|scope| {
        let lowered = || {
            crate::storage::yield_to_requests();
            work()
        };
        let thread = std::thread::Builder::new().name("snapshot".to_owned());
        let thread = thread
            .spawn_scoped(scope, lowered)
            .map_err(|_| SnapshotError::Thread("can't be started"))?;
        thread.join().unwrap_or(Err(SnapshotError::Thread("panicked")))
    })
}
