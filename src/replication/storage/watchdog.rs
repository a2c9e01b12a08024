//! A watchdog for work that may hang. On damaged files, the state store's engine can loop endlessly
//! while consuming more and more memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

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

/// Runs `work` on a dedicated thread, and returns `None` if it panics or makes no progress for
/// `stall_timeout`. A thread cannot be killed, so a stalled one keeps running and the process
/// should exit.
pub(super) fn run_with_watchdog<T: Send + 'static>(
    stall_timeout: Duration,
    work: impl FnOnce(&Progress) -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let progress = Arc::new(Progress::default());
    let (done, result) = channel();
    let worker_progress = Arc::clone(&progress);
    std::thread::Builder::new().name("state-check".to_owned()).spawn(move || {
        // The send fails only if the caller has stopped waiting, in which case the process is about
        // to exit.
        drop(done.send(work(&worker_progress)));
    })?;
    let (mut seen, mut since) = (0, Instant::now());
    loop {
        match result.recv_timeout(stall_timeout / POLLS_PER_TIMEOUT) {
            Ok(value) => return Ok(Some(value)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let ticks = progress.ticks();
        if ticks != seen {
            (seen, since) = (ticks, Instant::now());
        } else if ticks > 0 && since.elapsed() >= stall_timeout {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_millis(200);

    #[test]
    fn stalled_work_times_out_and_slow_work_does_not() {
        let stuck = run_with_watchdog(TEST_TIMEOUT, |progress| {
            progress.tick();
            loop {
                std::thread::park();
            }
        });
        assert_eq!(stuck.unwrap(), None::<()>);

        let (from, to) = (Instant::now(), TEST_TIMEOUT * 3);
        let slow = run_with_watchdog(TEST_TIMEOUT, move |progress| {
            while from.elapsed() < to {
                progress.tick();
                std::thread::park_timeout(TEST_TIMEOUT / 20);
            }
            1
        });
        assert_eq!(slow.unwrap(), Some(1));
    }

    #[test]
    fn timeout_does_not_apply_before_the_first_tick() {
        let opening = run_with_watchdog(TEST_TIMEOUT, |_| {
            let from = Instant::now();
            while from.elapsed() < TEST_TIMEOUT * 2 {
                std::thread::park_timeout(TEST_TIMEOUT);
            }
        });
        assert_eq!(opening.unwrap(), Some(()));
    }
}
