//! Backoff: how long to wait before the servers are called again.

use std::time::Duration;

use rand::Rng;

/// Upper bound of the delay after the first failure.
const INITIAL_DELAY: Duration = Duration::from_secs(2);
/// Maximum delay, not counting a delay that a server requests.
const MAX_DELAY: Duration = Duration::from_secs(15 * 60);
/// Minimum delay, so that no fault makes the agent retry in a tight loop.
const MIN_DELAY: Duration = Duration::from_millis(250);
/// Maximum delay that a server may request.
const MAX_REQUESTED_DELAY: Duration = Duration::from_secs(3600);

/// Exponential backoff with full jitter: each delay is drawn uniformly from zero to a bound that
/// doubles. Machines that an outage stopped at the same time therefore do not retry at the same
/// time.
#[derive(Debug, Clone, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Resets the backoff after a success.
    pub const fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// Returns the number of failures since the last success.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a failure and returns the next delay. A delay requested by a server is honoured up
    /// to one hour, and the random delay is added to it, because the server has requested the same
    /// delay from other agents.
    pub fn failed(&mut self, retry_after: Option<Duration>, rng: &mut impl Rng) -> Duration {
        let doublings = self.failures.min(16);
        self.failures = self.failures.saturating_add(1);
        let bound = INITIAL_DELAY
            .saturating_mul(1_u32.checked_shl(doublings).unwrap_or(u32::MAX))
            .min(MAX_DELAY);
        let drawn = bound.mul_f64(rng.random_range(0.0..=1.0));
        drawn
            .saturating_add(retry_after.unwrap_or_default().min(MAX_REQUESTED_DELAY))
            .max(MIN_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn delays_have_full_jitter_and_double_up_to_15_minutes() {
        let mut longest = [Duration::ZERO; 14];
        let mut shortest = [MAX_DELAY; 14];
        for seed in 0..500 {
            let (mut backoff, mut rng) = (Backoff::default(), StdRng::seed_from_u64(seed));
            for (longest, shortest) in longest.iter_mut().zip(&mut shortest) {
                let pause = backoff.failed(None, &mut rng);
                *longest = pause.max(*longest);
                *shortest = pause.min(*shortest);
            }
        }
        for (failures, (longest, shortest)) in (0..).zip(longest.into_iter().zip(shortest)) {
            let bound = INITIAL_DELAY.saturating_mul(1 << failures).min(MAX_DELAY);
            assert!(longest <= bound && longest > bound.mul_f64(0.9), "{failures}: {longest:?}");
            assert!(
                shortest >= MIN_DELAY && shortest <= MIN_DELAY.max(bound.mul_f64(0.1)),
                "{shortest:?}"
            );
        }
    }

    #[test]
    fn success_resets_the_backoff() {
        let (mut backoff, mut rng) = (Backoff::default(), StdRng::seed_from_u64(1));
        let last = (0..20).map(|_| backoff.failed(None, &mut rng)).last();
        assert!(last.is_some() && backoff.failures() == 20);
        backoff.succeeded();
        assert!(backoff.failed(None, &mut rng) <= INITIAL_DELAY);
    }

    #[test]
    fn requested_delay_is_honoured_up_to_an_hour() {
        let (mut backoff, mut rng) = (Backoff::default(), StdRng::seed_from_u64(1));
        let retry_after = Duration::from_secs(30);
        let pause = backoff.failed(Some(retry_after), &mut rng);
        assert!(pause >= retry_after && pause <= retry_after + INITIAL_DELAY, "{pause:?}");
        let pause = backoff.failed(Some(Duration::MAX), &mut rng);
        assert!(pause <= MAX_REQUESTED_DELAY + 2 * INITIAL_DELAY, "{pause:?}");
    }

    #[test]
    fn failure_count_never_overflows() {
        let (mut backoff, mut rng) = (Backoff { failures: u32::MAX - 1 }, StdRng::seed_from_u64(1));
        for _ in 0..3 {
            assert!(backoff.failed(None, &mut rng) <= MAX_DELAY);
        }
    }
}
