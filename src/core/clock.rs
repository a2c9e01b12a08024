//! The only module that reads the wall clock.
//!
//! All other code receives a [`Clock`] (or a [`Timestamp`] taken from one), so that time is a
//! parameter: the state machine never reads the clock, and tests and simulations control it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::domain::Timestamp;

/// A source of wall-clock time.
pub trait Clock: Send + Sync + 'static {
    /// Returns the time in milliseconds since the Unix epoch, or 0 if the clock is set earlier than
    /// that.
    fn now(&self) -> Timestamp;

    /// Returns how much time a simulated clock has skipped. Callers add it to the time that the
    /// monotonic clock has measured, so that a test does not have to wait out a delay of days.
    fn skipped(&self) -> Duration {
        Duration::ZERO
    }
}

pub type SharedClock = Arc<dyn Clock>;

/// The operating system's clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[allow(clippy::disallowed_methods, reason = "this is the one place that reads the clock")]
    fn now(&self) -> Timestamp {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp::from_millis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the number of seconds in the file that `FAKETIME_SKIPPED_FILE` names. System tests
    /// need this, because libfaketime cannot advance the monotonic clock without firing every
    /// timeout. Shipped builds do not have the feature.
    #[cfg(feature = "testing")]
    #[allow(clippy::disallowed_methods, reason = "a test reads a small file of its own")]
    fn skipped(&self) -> Duration {
        static FILE: std::sync::LazyLock<Option<std::ffi::OsString>> =
            std::sync::LazyLock::new(|| std::env::var_os("FAKETIME_SKIPPED_FILE"));

        let Some(file) = FILE.as_ref() else { return Duration::ZERO };
        let text = std::fs::read_to_string(file).unwrap_or_default();
        Duration::from_secs(text.trim().parse().unwrap_or(0))
    }
}
