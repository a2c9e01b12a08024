//! A timer for the progress messages of an operation that can take minutes.

use std::time::Duration;

use tokio::time::Instant;

/// Interval between two progress messages in the log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// Decides when the next progress message is due.
pub(crate) struct ProgressTimer(Instant);

impl ProgressTimer {
    /// Starts a timer whose first message is due after one interval.
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    /// Returns true at most once in each interval.
    pub(crate) fn is_due(&mut self) -> bool {
        let is_due = self.0.elapsed() >= PROGRESS_INTERVAL;
        if is_due {
            *self = Self::start();
        }
        is_due
    }
}
