//! Work that may hang: on damaged files the view's engine may loop for ever, and take more and more memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How long the engine may take for a page of records. It takes a thousandth of that; going round in circles it takes some 50 MB of
/// memory a second, until none is left.
pub(super) const STALL: Duration = Duration::from_secs(15);
/// Looks at a pulse in the time that it may stand still.
const LOOKS: u32 = 20;

/// Shows that work goes on.
#[derive(Debug, Default)]
pub(super) struct Pulse(AtomicU64);

impl Pulse {
    /// Something is done. Only from the first beat on the pulse may not stand still.
    pub(super) fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn beats(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Does work on a thread of its own, and gives up when its pulse has stood still for `patience`. A thread can't be ended: after
/// `None` it goes on, and the process should not.
pub(super) fn watched<T: Send + 'static>(
    patience: Duration,
    work: impl FnOnce(&Pulse) -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let pulse = Arc::new(Pulse::default());
    let (done, result) = channel();
    let beating = Arc::clone(&pulse);
    std::thread::Builder::new().name("view-check".to_owned()).spawn(move || {
        // Nobody waits any more: the process is about to end.
        drop(done.send(work(&beating)));
    })?;
    let (mut seen, mut since) = (0, Instant::now());
    loop {
        match result.recv_timeout(patience / LOOKS) {
            Ok(value) => return Ok(Some(value)),
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
            Err(RecvTimeoutError::Timeout) => {}
        }
        let beats = pulse.beats();
        if beats != seen {
            (seen, since) = (beats, Instant::now());
        } else if beats > 0 && since.elapsed() >= patience {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_millis(200);

    #[test]
    fn work_that_stands_still_is_given_up_and_slow_work_is_not() {
        let stuck = watched(PATIENCE, |pulse| {
            pulse.beat();
            loop {
                std::thread::park();
            }
        });
        assert_eq!(stuck.unwrap(), None::<()>);

        let (from, to) = (Instant::now(), PATIENCE * 3);
        let slow = watched(PATIENCE, move |pulse| {
            while from.elapsed() < to {
                pulse.beat();
                std::thread::park_timeout(PATIENCE / 20);
            }
            1
        });
        assert_eq!(slow.unwrap(), Some(1));
    }

    #[test]
    fn nothing_is_given_up_before_it_has_begun() {
        let opening = watched(PATIENCE, |_| {
            let from = Instant::now();
            while from.elapsed() < PATIENCE * 2 {
                std::thread::park_timeout(PATIENCE);
            }
        });
        assert_eq!(opening.unwrap(), Some(()));
    }
}
