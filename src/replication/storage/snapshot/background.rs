//! Low-priority work that must not delay requests. A snapshot of a large state takes seconds of CPU
//! time, on all nodes at about the same moment.

use super::SnapshotError;

/// Runs `work` on a dedicated low-priority thread and waits for the result. An unprivileged thread
/// cannot raise its priority again, so the thread exits when the work is done.
pub(super) fn run<T: Send>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send,
) -> Result<T, SnapshotError> {
    if holdfast_core::runtime::simulated() {
        return work();
    }

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn_scoped(scope, || {
                crate::storage::lower_thread_priority();
                work()
            })
            .map_err(|_| SnapshotError::Thread("can't be started"))?;
        thread.join().unwrap_or(Err(SnapshotError::Thread("panicked")))
    })
}
