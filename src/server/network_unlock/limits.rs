//! The limits that bound the file descriptors and the CPU time of the port for network unlock.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Upper bound of [`UnlockLimits::connections`].
const MAX_CONNECTIONS: usize = 4096;
/// [`UnlockLimits::connections`] is at most the limit on open files divided by this number. The
/// whole port then uses little more than a quarter of that limit.
const OPEN_FILES_DIVISOR: u64 = 8;

/// The capacity and the timeouts of the port. Only tests use other values than the defaults.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnlockLimits {
    /// Maximum number of held requests. The same number separately limits the other connections
    /// from the permitted networks.
    pub(crate) connections: usize,
    /// Timeout for each step: reading the head, reading the body, and deciding a request that is
    /// not held.
    pub(crate) step_timeout: Duration,
    /// Time for which a request waits for a quorum or the root key.
    pub(crate) hold_timeout: Duration,
}

impl Default for UnlockLimits {
    fn default() -> Self {
        Self {
            connections: connections_for(getrlimit(Resource::Nofile).current),
            step_timeout: Duration::from_secs(5),
            hold_timeout: Duration::from_secs(300),
        }
    }
}

fn connections_for(open_files: Option<u64>) -> usize {
    open_files
        .and_then(|limit| usize::try_from(limit / OPEN_FILES_DIVISOR).ok())
        .map_or(MAX_CONNECTIONS, |share| share.min(MAX_CONNECTIONS))
}

/// A sustained rate, and the burst that may exceed it.
pub(super) struct Rate {
    pub(super) per_second: u32,
    pub(super) burst: u32,
}

/// A rate limiter (GCRA) that delays callers in the order of their arrival. If it refused excess
/// callers instead, a flood of requests would take nearly the whole rate.
pub(super) struct Throttle {
    interval: Duration,
    /// The time in which an exhausted budget refills completely.
    window: Duration,
    /// The time at which the budget is full again. Each caller moves it later by `interval`.
    full_at: Mutex<Instant>,
}

impl Throttle {
    pub(super) fn new(rate: Rate) -> Self {
        let interval = Duration::from_secs(1) / rate.per_second;
        Self { interval, window: interval * rate.burst, full_at: Mutex::new(Instant::now()) }
    }

    /// Waits until the rate permits the caller. A cancelled wait uses none of the budget.
    pub(super) async fn wait(&self) {
        // The lock is held during the sleep, so that later callers queue behind this one.
        let mut full_at = self.full_at.lock().await;
        let now = Instant::now();
        let next = now.max(*full_at) + self.interval;

        // The burst allows `full_at` to be up to `window` ahead of now. Wait for any excess.
        let delay = next.duration_since(now).saturating_sub(self.window);

        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        *full_at = next;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn connections_follow_the_limit_on_open_files() {
        assert_eq!([Some(1024), Some(65_536), None].map(connections_for), [128, 4096, 4096]);
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_permits_a_burst_and_then_its_rate_and_ignores_cancelled_waits() {
        let throttle = Throttle::new(Rate { per_second: 1, burst: 3 });
        let start = Instant::now();

        let permitted = (0..10).filter_map(|_| throttle.wait().now_or_never());
        assert_eq!(permitted.count(), 3);

        for second in 1..=3 {
            throttle.wait().await;
            assert_eq!(start.elapsed().as_secs(), second);
        }
    }
}
