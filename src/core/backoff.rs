//! Exponential backoff: how long to wait before a failed operation is retried.

use std::time::Duration;

use rand::{Rng, RngExt as _};

/// Exponential backoff. The nominal delay doubles with each failure, up to a maximum.
///
/// The caller supplies the randomness for jitter, so that a simulation controls every random draw.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    min: Duration,
    max_requested: Duration,
    /// The nominal delay after the next failure.
    nominal: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff whose nominal delay starts at `initial` and doubles up to `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            min: Duration::ZERO,
            max_requested: Duration::ZERO,
            nominal: initial,
            failures: 0,
        }
    }

    /// Sets the shortest delay that [`Self::next_with_full_jitter`] returns. The default is zero.
    #[must_use]
    pub const fn with_min(self, min: Duration) -> Self {
        Self { min, ..self }
    }

    /// Sets the longest delay that a server may request in [`Self::next_with_full_jitter`]. The
    /// default is zero, which ignores such requests.
    #[must_use]
    pub const fn with_max_requested(self, max_requested: Duration) -> Self {
        Self { max_requested, ..self }
    }

    /// Changes the maximum nominal delay. The new maximum applies from the next doubling.
    pub const fn set_max(&mut self, max: Duration) {
        self.max = max;
    }

    /// Resets the backoff after a success: restores the initial delay and clears the failure count.
    pub const fn reset(&mut self) {
        self.nominal = self.initial;
        self.failures = 0;
    }

    /// Returns the number of failures since the last reset.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a failure and returns the nominal delay, without jitter.
    pub fn next_delay(&mut self) -> Duration {
        let nominal = self.nominal;
        self.nominal = nominal.saturating_mul(2).min(self.max);
        self.failures = self.failures.saturating_add(1);
        nominal
    }

    /// Records a failure and returns a delay drawn uniformly from zero to the nominal delay.
    ///
    /// `retry_after` is the delay that a server requested. The random delay is added to it, because
    /// the server has requested the same delay from other clients, which would otherwise all retry
    /// at the same moment.
    pub fn next_with_full_jitter(
        &mut self,
        retry_after: Option<Duration>,
        rng: &mut impl Rng,
    ) -> Duration {
        let nominal = self.next_delay();
        let jitter = nominal.mul_f64(rng.random_range(0.0..=1.0));
        let requested = retry_after.unwrap_or_default().min(self.max_requested);
        jitter.saturating_add(requested).max(self.min)
    }

    /// Records a failure and returns a delay, in whole milliseconds, from half of the nominal delay
    /// to the full nominal delay. `random` is a uniformly distributed number.
    pub fn next_with_equal_jitter(&mut self, random: u64) -> Duration {
        let nominal = self.next_delay();
        let half = u64::try_from(nominal.as_millis()).unwrap_or(u64::MAX) / 2;
        Duration::from_millis(half.saturating_add(random % half.saturating_add(1)))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn nominal_delay_doubles_up_to_the_current_maximum_until_a_reset() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_secs()), [1, 2, 4, 5, 5]);

        backoff.set_max(12 * SECOND);
        assert_eq!([(); 3].map(|()| backoff.next_delay().as_secs()), [5, 10, 12]);
        assert_eq!(backoff.failures(), 8);

        backoff.reset();
        assert_eq!((backoff.failures(), backoff.next_delay()), (0, SECOND));
    }

    #[test]
    fn failure_count_never_overflows() {
        let mut backoff = Backoff { failures: u32::MAX - 1, ..Backoff::new(SECOND, 2 * SECOND) };
        let mut rng = StdRng::seed_from_u64(1);

        for _ in 0..3 {
            assert!(backoff.next_with_full_jitter(None, &mut rng) <= 2 * SECOND);
        }

        assert_eq!(backoff.failures(), u32::MAX);
    }
}
