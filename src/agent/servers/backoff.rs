//! Backoff: how long to wait before the servers are called again.

use std::time::Duration;

use holdfast_core::backoff::Backoff;

/// Upper bound of the random backoff delay after the first failed call to the servers.
const INITIAL_DELAY: Duration = Duration::from_secs(2);
/// Maximum backoff delay between calls to the servers, not counting a delay that a server requests.
const MAX_DELAY: Duration = Duration::from_secs(15 * 60);
/// Minimum delay, so that no fault makes the agent retry in a tight loop.
const MIN_DELAY: Duration = Duration::from_millis(250);
/// Upper limit on the retry delay that a server may request of the agent.
const MAX_REQUESTED_DELAY: Duration = Duration::from_secs(3600);

/// The backoff for calls to the servers. It is used with full jitter, so that machines that an
/// outage stopped at the same time do not retry at the same time.
pub const CALL_BACKOFF: Backoff = Backoff::new(INITIAL_DELAY, MAX_DELAY)
    .with_min(MIN_DELAY)
    .with_max_requested(MAX_REQUESTED_DELAY);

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
            let mut backoff = CALL_BACKOFF;
            let mut rng = StdRng::seed_from_u64(seed);
            for (longest, shortest) in longest.iter_mut().zip(&mut shortest) {
                let pause = backoff.next_with_full_jitter(None, &mut rng);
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
        let mut backoff = CALL_BACKOFF;
        let mut rng = StdRng::seed_from_u64(1);
        let last = (0..20).map(|_| backoff.next_with_full_jitter(None, &mut rng)).last();
        assert!(last.is_some() && backoff.failures() == 20);

        backoff.reset();
        assert!(backoff.next_with_full_jitter(None, &mut rng) <= INITIAL_DELAY);
    }

    #[test]
    fn requested_delay_is_honoured_up_to_an_hour() {
        let mut backoff = CALL_BACKOFF;
        let mut rng = StdRng::seed_from_u64(1);

        let retry_after = Duration::from_secs(30);
        let pause = backoff.next_with_full_jitter(Some(retry_after), &mut rng);
        assert!(pause >= retry_after && pause <= retry_after + INITIAL_DELAY, "{pause:?}");

        let pause = backoff.next_with_full_jitter(Some(Duration::MAX), &mut rng);
        assert!(pause <= MAX_REQUESTED_DELAY + 2 * INITIAL_DELAY, "{pause:?}");
    }
}
