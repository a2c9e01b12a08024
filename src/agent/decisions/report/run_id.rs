//! The id of the agent's current run, which each report carries.
//!
//! A run lasts while the process is awake. A restart, a sleep or a reverted snapshot starts a run
//! with a new id, and an earlier id is never used again. If the servers see two ids alternate, two
//! machines must therefore be running with the same identity.

use std::num::NonZeroU64;
use std::time::Duration;

use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::Timestamp;
use parking_lot::Mutex;

/// Interval at which the service confirms that it is awake.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum difference between two readings of the wall clock within a run, in milliseconds. A
/// larger gap indicates a sleep. The monotonic clock is unsuitable for this, because it stops
/// during sleep on Linux but not on Windows.
const MAX_GAP_MS: u64 = 3 * 60_000;

/// The run of this process; `None` until its id is first needed.
static CURRENT: Mutex<Option<Run>> = Mutex::new(None);

#[derive(Debug, Clone, Copy)]
struct Run {
    id: NonZeroU64,
    /// When the process was last known to be awake.
    awake_at: Timestamp,
}

impl Run {
    /// Continues `previous`, or starts a new run if there is none or the clock has jumped.
    fn at(previous: Option<Self>, now: Timestamp) -> Self {
        if let Some(run) = previous
            && run.awake_at.as_millis().abs_diff(now.as_millis()) <= MAX_GAP_MS
        {
            return Self { id: run.id, awake_at: now };
        }

        Self { id: rand::random(), awake_at: now }
    }
}

/// Returns the id of the current run.
pub(crate) fn current() -> NonZeroU64 {
    let mut current = CURRENT.lock();
    let run = Run::at(*current, SystemClock.now());
    *current = Some(run);
    run.id
}

/// Keeps the current run alive for as long as the machine is awake. Never completes.
pub(crate) async fn keep_alive() {
    loop {
        current();
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_lasts_until_the_machine_sleeps_or_the_clock_jumps() {
        let at = |previous, ms| Run::at(previous, Timestamp::from_millis(ms));
        let first = at(None, MAX_GAP_MS);
        let later = at(Some(first), 2 * MAX_GAP_MS);

        assert_eq!(later.id, first.id);
        assert_ne!(at(Some(later), 3 * MAX_GAP_MS + 1).id, first.id);
        assert_ne!(at(Some(later), MAX_GAP_MS - 1).id, first.id);
        assert_ne!(at(None, MAX_GAP_MS).id, first.id);
    }
}
