//! The limit on wrong secrets, without which the prompt channel would let any local user guess the
//! disk's passphrase.

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_client::console::{CliError, Exit};
use tokio::time::Instant;

/// Maximum number of wrong secrets in one window.
const MAX_FAILURES: usize = 5;
/// The sliding window in which wrong secrets are counted.
const FAILURE_WINDOW: Duration = Duration::from_secs(15 * 60);

/// The times of the latest wrong secrets. All users share one limit, because one person can act
/// under many user ids.
#[derive(Debug, Default)]
pub(crate) struct AttemptLimiter(VecDeque<Instant>);

impl AttemptLimiter {
    /// Fails if no further secret may be tested now.
    pub(crate) fn check(&mut self) -> Result<(), CliError> {
        self.0.retain(|failure| failure.elapsed() < FAILURE_WINDOW);
        if self.0.len() < MAX_FAILURES {
            return Ok(());
        }
        let Some(oldest) = self.0.front() else { return Ok(()) };

        let minutes = FAILURE_WINDOW.saturating_sub(oldest.elapsed()).as_secs().div_ceil(60).max(1);
        let problem = format!("too many wrong attempts: try again in {minutes} min");
        Err(CliError::new(Exit::Unavailable, problem))
    }

    /// Counts a wrong secret.
    pub(crate) fn record_failure(&mut self) {
        self.0.push_back(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sixth_attempt_waits_until_the_first_is_fifteen_minutes_old() {
        let mut limiter = AttemptLimiter::default();
        for _ in 0..MAX_FAILURES {
            limiter.check().unwrap();
            limiter.record_failure();
            tokio::time::advance(Duration::from_secs(60)).await;
        }

        assert!(limiter.check().unwrap_err().to_string().contains("in 10 min"));

        tokio::time::advance(Duration::from_secs(600)).await;
        limiter.check().unwrap();
        limiter.record_failure();
        assert!(limiter.check().is_err());
    }
}
