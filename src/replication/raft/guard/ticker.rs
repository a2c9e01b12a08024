//! Timers of a node, on one grid. To wake an idle thread costs more than what it then does, so what is due together shares a wake-up.

use std::time::Duration;

use tokio::time::Instant;

/// The first multiple of `period` since `origin` that is later than `after`.
pub(super) fn on_grid(origin: Instant, period: Duration, after: Instant) -> Instant {
    let past = after.saturating_duration_since(origin).as_nanos().checked_rem(period.as_nanos());
    after + period - Duration::from_nanos_u128(past.unwrap_or(0))
}

/// Ticks at once, and then at the multiples of a period. A late tick is never followed by another within half a period.
pub(super) struct Ticker {
    origin: Instant,
    period: Duration,
    next: Instant,
}

impl Ticker {
    pub(super) fn new(origin: Instant, period: Duration) -> Self {
        Self { origin, period, next: Instant::now() }
    }

    /// Waits for the next tick, and says when it was due. Loses nothing if it is given up.
    pub(super) async fn tick(&mut self) -> Instant {
        tokio::time::sleep_until(self.next).await;
        let next = on_grid(self.origin, self.period, Instant::now() + self.period / 2);
        std::mem::replace(&mut self.next, next)
    }

    /// Has the next tick come after this time instead.
    pub(super) fn reset_after(&mut self, time: Duration) {
        self.next = Instant::now() + time;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticks_return_to_the_grid_after_a_late_one_and_leave_half_a_period() {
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
