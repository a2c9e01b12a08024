//! Timers that are aligned to a common origin. Waking an idle thread costs more than the work that
//! it then does, so timers that are due together share one wake-up.

use std::time::Duration;

use tokio::time::Instant;

/// Returns the first instant after `after` that is a multiple of `period` from `origin`.
pub(super) fn next_aligned(origin: Instant, period: Duration, after: Instant) -> Instant {
    let past_nanos = after
        .saturating_duration_since(origin)
        .as_nanos()
        .checked_rem(period.as_nanos())
        .unwrap_or(0);
    after + period - Duration::from_nanos_u128(past_nanos)
}

/// A timer that ticks immediately and then at multiples of a period. A late tick is never followed
/// by another within half a period.
pub(super) struct Ticker {
    origin: Instant,
    period: Duration,
    next: Instant,
}

impl Ticker {
    pub(super) fn new(origin: Instant, period: Duration) -> Self {
        Self { origin, period, next: Instant::now() }
    }

    /// Waits for the next tick, and returns the time at which it was due. Cancel-safe.
    pub(super) async fn tick(&mut self) -> Instant {
        tokio::time::sleep_until(self.next).await;
        let next = next_aligned(self.origin, self.period, Instant::now() + self.period / 2);
        std::mem::replace(&mut self.next, next)
    }

    /// Reschedules the next tick to `time` from now.
    pub(super) fn reset_after(&mut self, time: Duration) {
        self.next = Instant::now() + time;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticks_realign_after_a_late_tick_and_stay_half_a_period_apart() {
        let origin = Instant::now();
        let mut ticker = Ticker::new(origin, Duration::from_millis(200));
        let mut ticks = Vec::new();

        for work in [30, 0, 299, 0, 300, 0] {
            tokio::time::advance(Duration::from_millis(work)).await;
            let due = ticker.tick().await;
            ticks.push(((due - origin).as_millis(), origin.elapsed().as_millis()));
        }

        assert_eq!(ticks, [(0, 30), (200, 200), (400, 499), (600, 600), (800, 900), (1200, 1200)]);
    }
}
