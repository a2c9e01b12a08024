//! The delays between the attempts of a call: the client backs off once per round over the servers.

use std::time::Duration;

use holdfast_core::backoff::Backoff;

/// Initial upper bound of the random retry delay, used once every server has failed.
const INITIAL_DELAY: Duration = Duration::from_millis(10);
/// Upper bound of the random delay between retry rounds while the outage may be just a leader
/// election.
const MAX_ELECTION_DELAY: Duration = Duration::from_millis(250);
/// Upper bound of the random delay between retry rounds in a long outage. A delay that a server
/// requests is added to it.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Cap on the retry delay that a server may request.
const MAX_REQUESTED_DELAY: Duration = Duration::from_secs(2);

/// The schedule of delays between a call's attempts. There is no delay until every server has been
/// tried. After each round over all servers, the delay is random between zero and a growing bound,
/// plus any delay that the server requested.
///
/// The bound exceeds 250 ms only up to a quarter of the time already waited. A long outage is
/// therefore polled less often, while the delay adds little to a short outage.
pub(super) struct RetrySchedule {
    waited: Duration,
    untried: usize,
    servers: usize,
    backoff: Backoff,
}

impl RetrySchedule {
    pub(super) const fn new(servers: usize) -> Self {
        Self {
            waited: Duration::ZERO,
            untried: servers.saturating_sub(1),
            servers,
            backoff: Backoff::new(INITIAL_DELAY, MAX_ELECTION_DELAY)
                .with_max_requested(MAX_REQUESTED_DELAY),
        }
    }

    /// Returns the delay before the next attempt. `retry_after` is the retry delay that the last
    /// server requested.
    pub(super) fn next(&mut self, retry_after: Option<Duration>) -> Duration {
        if let Some(left) = self.untried.checked_sub(1) {
            self.untried = left;
            return Duration::ZERO;
        }

        self.untried = self.servers.saturating_sub(1);
        self.backoff.set_max((self.waited / 4).clamp(MAX_ELECTION_DELAY, MAX_DELAY));

        let pause = self.backoff.next_with_full_jitter(retry_after, &mut rand::rng());
        self.waited = self.waited.saturating_add(pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_server_is_tried_once_before_the_first_delay() {
        let mut backoff = RetrySchedule::new(3);
        assert_eq!([backoff.next(None), backoff.next(None)], [Duration::ZERO; 2]);
        assert!(backoff.next(None) > Duration::ZERO);
        assert_eq!(backoff.next(None), Duration::ZERO);
    }

    #[test]
    fn delay_has_full_jitter_and_is_added_to_the_requested_delay() {
        let mut backoff = RetrySchedule::new(1);
        for _ in 0..40 {
            backoff.next(None);
        }

        for requested in [None, Some(Duration::from_secs(1))] {
            let pauses = (0..200).map(|_| backoff.next(requested) - requested.unwrap_or_default());
            let pauses: Vec<_> = pauses.collect();
            assert!(pauses.iter().all(|pause| *pause <= MAX_DELAY), "{pauses:?}");
            assert!(pauses.iter().any(|pause| *pause < MAX_DELAY / 10), "{pauses:?}");
            assert!(pauses.iter().any(|pause| *pause > MAX_DELAY * 9 / 10), "{pauses:?}");
        }
    }

    #[test]
    fn delay_prolongs_an_outage_by_at_most_a_quarter() {
        let mut backoff = RetrySchedule::new(1);
        let mut waited = Duration::ZERO;
        for _ in 0..40 {
            let pause = backoff.next(None);
            assert!(pause <= MAX_ELECTION_DELAY.max(waited / 4), "{pause:?} after {waited:?}");
            waited += pause;
        }
    }
}
