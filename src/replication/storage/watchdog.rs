//! A watchdog for work that may hang. On damaged files, the state store's engine can loop endlessly
//! while consuming more and more memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Maximum time that the engine may spend on one page of records. It normally needs a thousandth of
/// this. In an endless loop it allocates about 50 MB per second until memory runs out.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of times that the watchdog polls for progress within one stall timeout.
const POLLS_PER_TIMEOUT: u32 = 20;

/// A counter that work under the watchdog increments to show that it is making progress.
#[derive(Debug, Default)]
pub(super) struct Progress(AtomicU64);

impl Progress {
    /// Reports progress to the watchdog. The stall timeout applies only after the first call.
    pub(super) fn tick(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn ticks(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A count of the polls without progress. Unlike elapsed time, it does not grow while the whole
/// process is suspended.
#[derive(Default)]
struct StallDetector {
    ticks: u64,
    idle_polls: u32,
}

impl StallDetector {
    /// Records the progress at one poll, and returns true if the work has stalled.
    fn poll(&mut self, ticks: u64) -> bool {
        // Polls before the first tick do not count, because the stall timeout has not started yet.
        let is_idle = ticks > 0 && ticks == self.ticks;
        self.idle_polls = if is_idle { self.idle_polls + 1 } else { 0 };
        self.ticks = ticks;

        self.idle_polls >= POLLS_PER_TIMEOUT
    }
}

/// Runs `work` on a dedicated thread, and returns `None` if it panics or makes no progress for
/// `stall_timeout`. A thread cannot be killed, so a stalled one keeps running and the process
/// should exit.
pub(super) fn run_with_watchdog<T: Send + 'static>(
    stall_timeout: Duration,
    work: impl FnOnce(&Progress) -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let progress = Arc::new(Progress::default());
    let (sender, receiver) = channel();
    let worker_progress = Arc::clone(&progress);
    std::thread::Builder::new().name("state-check".to_owned()).spawn(move || {
        let value = work(&worker_progress);
        // The send fails only if the caller has stopped waiting, in which case the process is about
        // to exit.
        drop(sender.send(value));
    })?;

    let mut detector = StallDetector::default();
    loop {
        match receiver.recv_timeout(stall_timeout / POLLS_PER_TIMEOUT) {
            Ok(value) => return Ok(Some(value)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if detector.poll(progress.ticks()) {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_work_times_out() {
        let stuck = run_with_watchdog(Duration::from_millis(20), |progress| {
            progress.tick();
            loop {
                std::thread::park();
            }
        });
        assert_eq!(stuck.unwrap(), None::<()>);
    }

    #[test]
    fn slow_work_does_not_time_out_until_it_stalls() {
        let mut detector = StallDetector::default();
        for ticks in 1..=3 {
            assert!((0..POLLS_PER_TIMEOUT).all(|_| !detector.poll(ticks)));
        }
        assert!(detector.poll(3));
    }

    #[test]
    fn timeout_does_not_apply_before_the_first_tick() {
        let mut detector = StallDetector::default();
        assert!((0..2 * POLLS_PER_TIMEOUT).all(|_| !detector.poll(0)));
    }
}
