//! Runs scans at idle priority (`SCHED_IDLE`). A scan of a million devices then uses only otherwise
//! idle CPU time, so that no escrow request waits for it. Neither `nice` nor pauses alone achieve
//! that (docs/decisions/compliance.md).

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use thread_priority::unix::{
    NormalThreadSchedulePolicy as Policy, ThreadId, ThreadSchedulePolicy,
    set_thread_priority_and_policy, thread_native_id,
};
use thread_priority::{Error, ThreadPriority};

/// How long a report scan runs at idle CPU priority before it returns to normal priority. On a
/// machine that is never idle it would otherwise take seconds and block all other reports.
const IDLE_PRIORITY_TIMEOUT: Duration = Duration::from_millis(50);
/// Number of scan steps between two yields of the CPU: about 50 µs.
pub(crate) const STEPS_PER_YIELD: u32 = 4096;
/// Nice 0 on the scale of the `thread_priority` crate, which sets the nice value together with the
/// scheduling policy.
const NORMAL_PRIORITY: u8 = 47;

/// True if a thread can return from `SCHED_IDLE` to normal priority. That requires root, or an
/// `RLIMIT_NICE` of 20 as set by the systemd unit.
static CAN_RESTORE_PRIORITY: LazyLock<bool> = LazyLock::new(|| {
    let Ok(probe) = std::thread::Builder::new().spawn(try_priority_round_trip) else {
        return false;
    };
    probe.join().unwrap_or(false)
});

thread_local! {
    /// The time until which this thread runs a report scan at idle priority; `None` outside such a
    /// scan.
    static IDLE_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Periodically yields the CPU during an idle-priority report scan. Call it with the number of each
/// step of the scan. Without it, escrow requests still occasionally wait for a scan.
#[inline]
pub(crate) fn yield_periodically(step: u32) {
    if step.is_multiple_of(STEPS_PER_YIELD)
        && IDLE_UNTIL.get().is_some_and(|until| Instant::now() < until)
    {
        std::thread::yield_now();
    }
}

/// Switches this thread from nice 0 to idle priority and back, and returns true if that worked.
fn try_priority_round_trip() -> bool {
    if rustix::process::getpriority_process(None) != Ok(0) {
        return false;
    }

    let thread = thread_native_id();
    set_scheduling_policy(thread, Policy::Idle)
        .and_then(|()| set_scheduling_policy(thread, Policy::Other))
        .is_ok()
}

/// Like [`set_scheduling_policy`], but only logs a failure.
fn set_or_warn(thread: ThreadId, policy: Policy) {
    if let Err(error) = set_scheduling_policy(thread, policy) {
        tracing::warn!(
            %error,
            ?policy,
            event = "report.priority_change_failed",
            "the priority of a report can't be changed"
        );
    }
}

fn set_scheduling_policy(thread: ThreadId, policy: Policy) -> Result<(), Error> {
    let priority = ThreadPriority::try_from(NORMAL_PRIORITY).map_err(Error::Priority)?;
    set_thread_priority_and_policy(thread, priority, ThreadSchedulePolicy::Normal(policy))
}

/// Runs `work`, starting at idle priority. The work must not hold any lock that a write needs. Uses
/// normal priority throughout if the process is not allowed to switch back.
pub(crate) fn at_idle_priority<T>(work: impl FnOnce() -> T) -> T {
    at_idle_priority_for(IDLE_PRIORITY_TIMEOUT, work)
}

fn at_idle_priority_for<T>(timeout: Duration, work: impl FnOnce() -> T) -> T {
    if holdfast_core::runtime::simulated() || !*CAN_RESTORE_PRIORITY {
        return work();
    }

    let thread = thread_native_id();
    std::thread::scope(|scope| {
        let (work_guard, work_end) = channel::<()>();
        // A second thread restores the normal priority after the timeout, because at idle priority
        // this thread may get no CPU time to do it. Dropping `work_guard` ends the second thread.
        let watcher = std::thread::Builder::new().spawn_scoped(scope, move || {
            while work_end.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                set_or_warn(thread, Policy::Other);
            }
        });
        if watcher.is_err() {
            return work();
        }

        set_or_warn(thread, Policy::Idle);
        IDLE_UNTIL.set(Instant::now().checked_add(timeout));
        let result = work();
        IDLE_UNTIL.set(None);
        set_or_warn(thread, Policy::Other);

        drop(work_guard);
        result
    })
}

#[cfg(test)]
mod tests {
    use thread_priority::unix::thread_schedule_policy;

    use super::*;

    fn is_idle() -> bool {
        thread_schedule_policy().unwrap() == ThreadSchedulePolicy::Normal(Policy::Idle)
    }

    #[test]
    fn scan_starts_at_idle_priority_and_restores_the_thread() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let before = niceness();
        assert_eq!(at_idle_priority_for(Duration::from_secs(600), is_idle), *CAN_RESTORE_PRIORITY);
        assert_eq!((is_idle(), niceness()), (false, before));
    }

    #[test]
    fn long_scan_returns_to_normal_priority() {
        let begun = Instant::now();
        at_idle_priority(|| {
            while is_idle() {
                assert!(begun.elapsed() < Duration::from_secs(60));
            }
        });
    }
}
