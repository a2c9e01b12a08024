//! A scan of a million devices takes only processor time that nobody else wants (`SCHED_IDLE`), so that no escrow waits for it. Neither `nice` nor
//! pauses alone do that (docs/performance.md).

use std::cell::Cell;
use std::sync::LazyLock;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use thread_priority::unix::{
    NormalThreadSchedulePolicy as Policy, ThreadId, ThreadSchedulePolicy,
    set_thread_priority_and_policy, thread_native_id,
};
use thread_priority::{Error, ThreadPriority};

/// After this long a scan is like any other work: on a machine that is never idle it would take seconds, and hold up all other reports.
const PATIENCE: Duration = Duration::from_millis(50);
/// Steps of a scan between two looks whether somebody waits for the processor: some 50 us.
pub(super) const STEPS: u32 = 4096;
/// The library sets the caller's niceness too. This is 0 on its scale.
const NOT_NICE: u8 = 47;

/// Whether a thread gets back from `SCHED_IDLE`. That takes `RLIMIT_NICE` of 20, as the unit of systemd has it, or root.
static MAY_RETURN: LazyLock<bool> = LazyLock::new(|| {
    let there_and_back = || {
        let own = thread_native_id();
        rustix::process::getpriority_process(None) == Ok(0)
            && set(own, Policy::Idle).and_then(|()| set(own, Policy::Other)).is_ok()
    };
    let tried = std::thread::Builder::new().spawn(there_and_back);
    tried.is_ok_and(|thread| thread.join().unwrap_or(false))
});

thread_local! {
    /// Until when this thread has the lowest priority.
    static IDLE_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// To be called with the number of each step of a scan. Without it, escrows still wait for a scan now and then.
#[inline]
pub(super) fn make_way(step: u32) {
    if step.is_multiple_of(STEPS) && IDLE_UNTIL.get().is_some_and(|until| Instant::now() < until) {
        std::thread::yield_now();
    }
}

fn set(thread: ThreadId, policy: Policy) -> Result<(), Error> {
    let priority = ThreadPriority::try_from(NOT_NICE).map_err(Error::Priority)?;
    set_thread_priority_and_policy(thread, priority, ThreadSchedulePolicy::Normal(policy))
}

/// Does work that holds no lock which a write needs, with the lowest priority at first. With the usual one if the process may not change back.
pub(super) fn when_idle<T>(work: impl FnOnce() -> T) -> T {
    within(PATIENCE, work)
}

fn within<T>(patience: Duration, work: impl FnOnce() -> T) -> T {
    if holdfast_core::runtime::simulated() || !*MAY_RETURN {
        return work();
    }
    let own = thread_native_id();
    let change = move |policy| {
        if let Err(error) = set(own, policy) {
            tracing::warn!(%error, ?policy, "the priority of a report can't be changed");
        }
    };
    std::thread::scope(|scope| {
        let (working, ended) = channel::<()>();
        // Another thread has to do it: this one may get no processor for that.
        let watching = std::thread::Builder::new().spawn_scoped(scope, move || {
            while ended.recv_timeout(patience) == Err(RecvTimeoutError::Timeout) {
                change(Policy::Other);
            }
        });
        if watching.is_err() {
            return work();
        }
        change(Policy::Idle);
        IDLE_UNTIL.set(Instant::now().checked_add(patience));
        let done = work();
        IDLE_UNTIL.set(None);
        change(Policy::Other);
        drop(working);
        done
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
    fn a_scan_begins_with_the_lowest_priority_and_its_thread_is_left_as_it_was() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let before = niceness();
        assert_eq!(within(Duration::from_secs(600), is_idle), *MAY_RETURN);
        assert_eq!((is_idle(), niceness()), (false, before));
    }

    #[test]
    fn a_scan_that_takes_long_gets_the_usual_priority_back() {
        let begun = Instant::now();
        when_idle(|| {
            while is_idle() {
                assert!(begun.elapsed() < Duration::from_secs(60));
            }
        });
    }
}
