//! Rate limits on how much one device, or the holder of one enrolment token, may store permanently,
//! and on the work that one device may cause.
//!
//! Keys and audit records are kept for years, so a single certificate could otherwise fill the
//! disks of all servers. Each server counts independently and only since it started, which needs no
//! Raft log entry. That is precise enough, because the limit protects disk space and not secrets.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_core::domain::{Actor, DeviceId, TokenId, limits};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Reason code for a call that was refused by the rate limit.
pub const TOO_MANY_RECORDS: &str = "TOO_MANY_RECORDS";
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Minimum number of sources that the rate limiter tracks before it sweeps for expired entries.
const MIN_ENTRIES_FOR_EVICTION: usize = 1024;

/// The rate-limit key: the party that a stored record is charged to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RateLimitKey {
    /// Charges the rate limit of a device, which authenticated with its certificate or is
    /// enrolling.
    Device(DeviceId),
    /// Charges a device's rate limit for the audit records of its accepted reports. This limit is
    /// separate, so that the reports about the many volumes of a reinstalled file server do not use
    /// up the capacity for escrowing their keys.
    ReportRecords(DeviceId),
    /// Charges the rate limit of an enrolment token, for an enrolment that will be rejected.
    Token(TokenId),
    /// Charges a user's rate limit, for refused calls and for self-service key requests.
    User(Actor),
    /// Charges a user's rate limit for portal logins. It is separate, so that logins do not use up
    /// self-service key requests.
    Logins(Actor),
    /// Charges a user's rate limit for logins at the self-service port, which must not use up the
    /// logins at the internal port.
    SelfServiceLogins(Actor),
    /// Charges the rate limit of a client address at one of the portal's ports, for failed logins.
    LoginFailures { address: IpAddr, is_self_service: bool },
}

impl RateLimitKey {
    /// Returns the rate-limit key charged for auditing this actor's refused calls. Nodes are exempt
    /// (`None`).
    pub(crate) fn for_refusals(actor: &Actor) -> Option<Self> {
        match actor {
            Actor::Node(_) => None,
            Actor::Agent(device) => Some(Self::Device(*device)),
            Actor::Operator(_) | Actor::Oidc(_) | Actor::Service(_) => {
                Some(Self::User(actor.clone()))
            }
        }
    }
}

/// Per-source rate limiter (GCRA): allows a burst of `window / interval` requests, then one per
/// `interval`.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    /// The time in which the rate-limit budget regains one request (the GCRA emission interval).
    interval: Duration,
    /// The time in which an exhausted rate-limit budget refills completely.
    window: Duration,
    state: Mutex<LimiterState>,
    refused: AtomicU64,
}

#[derive(Debug, Default)]
struct LimiterState {
    /// When each source's rate-limit budget is full again. A source without an entry has its full
    /// budget.
    full_at: BTreeMap<RateLimitKey, Instant>,
    /// The size of `full_at` at which the sources with a full budget are next evicted.
    evict_at_len: usize,
}

impl RateLimiter {
    /// Creates a limiter for `per_day` records per day (at least one), all of which may be used in
    /// one burst.
    pub(crate) fn for_records(per_day: u64) -> Self {
        Self::new(interval_for_daily_rate(per_day), DAY)
    }

    /// Creates a limiter for the compliance reports of a source that may store `per_day` records
    /// per day. The burst size is the same, but the daily rate is higher.
    pub(crate) fn for_reports(per_day: u64) -> Self {
        let interval = interval_for_daily_rate(per_day.saturating_mul(limits::REPORTS_PER_RECORD));
        let burst = u32::try_from(per_day.max(1)).unwrap_or(u32::MAX);
        Self::new(interval, interval.saturating_mul(burst))
    }

    /// Creates the limiter for the work of each device, in KiB. Its rate and its burst grow in
    /// proportion if a device may store more records `per_day` than by default.
    pub(crate) fn for_work(per_day: u64) -> Self {
        let interval = Duration::from_secs(1) / limits::DEVICE_WORK_PER_SECOND_KIB;
        let factor = (per_day as f64 / limits::DEFAULT_RECORDS_PER_DEVICE as f64).max(1.0);
        Self::new(interval.div_f64(factor), interval * limits::DEVICE_WORK_BURST_KIB)
    }

    /// Creates the limiter for the failed password logins of each client address.
    pub(crate) fn for_login_failures() -> Self {
        let interval = Duration::from_millis(limits::LOGIN_FAILURE_INTERVAL_MS);
        Self::new(interval, interval.saturating_mul(limits::MAX_LOGIN_FAILURES_PER_ADDRESS))
    }

    fn new(interval: Duration, window: Duration) -> Self {
        Self { interval, window, state: Mutex::default(), refused: AtomicU64::new(0) }
    }

    /// Reserves rate-limit capacity for one record of `source`. The caller refunds it only if it is
    /// certain that nothing was stored, so a call that the client cancels still counts.
    ///
    /// # Errors
    /// Returns the time until the next record is allowed if the budget is exhausted.
    pub(crate) fn reserve(&self, source: RateLimitKey) -> Result<Reservation<'_>, Duration> {
        self.schedule(source.clone(), 1, Duration::ZERO)?;
        Ok(Reservation { limiter: self, source, units: 1 })
    }

    /// Reserves rate-limit capacity like [`Self::reserve`], but does not count a failure as a
    /// refusal. For use where an exhausted budget does not cause a call to be refused.
    pub(crate) fn reserve_uncounted(
        &self,
        source: RateLimitKey,
    ) -> Result<Reservation<'_>, Duration> {
        self.charge(source.clone(), 1, Duration::ZERO)?;
        Ok(Reservation { limiter: self, source, units: 1 })
    }

    /// Charges `units` to `source`, and returns the time for which its call must wait.
    ///
    /// # Errors
    /// Returns that time, and charges nothing, if it exceeds `max_delay`.
    pub(crate) fn schedule(
        &self,
        source: RateLimitKey,
        units: u64,
        max_delay: Duration,
    ) -> Result<Duration, Duration> {
        self.charge(source, units, max_delay).inspect_err(|_| {
            self.refused.fetch_add(1, Ordering::Relaxed);
        })
    }

    /// Implements [`Self::schedule`] without counting a refusal. A call waits only until its first
    /// unit is available. Its remaining units delay later calls instead, so that no call is too
    /// large for the budget.
    fn charge(
        &self,
        source: RateLimitKey,
        units: u64,
        max_delay: Duration,
    ) -> Result<Duration, Duration> {
        let now = Instant::now();
        let mut state = self.state.lock();

        // Sweep only when the map has doubled since the last sweep, so that the average cost per
        // call stays constant.
        if state.full_at.len() >= state.evict_at_len.max(MIN_ENTRIES_FOR_EVICTION) {
            state.full_at.retain(|_, full_at| *full_at > now);
            state.evict_at_len = state.full_at.len().saturating_mul(2);
        }

        let full_at = state.full_at.get(&source).copied().unwrap_or(now).max(now);

        // The burst allows `full_at` to be up to `window` ahead of now. Any excess is the wait.
        let wait = (full_at + self.interval).duration_since(now).saturating_sub(self.window);
        if wait > max_delay {
            return Err(wait);
        }

        state.full_at.insert(source, full_at + self.refill_time(units));
        Ok(wait)
    }

    /// Returns the time in which a budget regains `units`.
    fn refill_time(&self, units: u64) -> Duration {
        self.interval.saturating_mul(u32::try_from(units).unwrap_or(u32::MAX))
    }

    /// Returns the number of reservations that this rate limiter has refused since startup.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// Returns the interval between requests at a rate of `number` per day. Zero is treated as one.
fn interval_for_daily_rate(number: u64) -> Duration {
    let day = u64::try_from(DAY.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(day / number.max(1))
}

/// Rate-limit capacity reserved for one call. It stays charged unless it is refunded.
#[must_use]
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    limiter: &'a RateLimiter,
    source: RateLimitKey,
    units: u64,
}

impl Reservation<'_> {
    /// Returns the reserved capacity to the source's rate-limit budget, because nothing was stored.
    pub(crate) fn refund(mut self) {
        self.resize(0);
    }

    /// Changes the charge to `units`, even if that exceeds the source's budget.
    pub(crate) fn resize(&mut self, units: u64) {
        let previous_units = std::mem::replace(&mut self.units, units);
        if let Some(full_at) = self.limiter.state.lock().full_at.get_mut(&self.source) {
            *full_at += self.limiter.refill_time(units);
            *full_at -= self.limiter.refill_time(previous_units);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn device(n: u16) -> RateLimitKey {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        RateLimitKey::Device(DeviceId::from_bytes(id))
    }

    #[tokio::test(start_paused = true)]
    async fn daily_budget_allows_a_burst_and_refills_gradually() {
        let limiter = RateLimiter::for_records(24);
        for _ in 0..24 {
            drop(limiter.reserve(device(1)).unwrap());
        }
        assert_eq!(limiter.reserve(device(1)).unwrap_err(), HOUR);

        tokio::time::advance(HOUR / 2).await;
        assert_eq!(limiter.reserve(device(1)).unwrap_err(), HOUR / 2);

        tokio::time::advance(HOUR / 2).await;
        drop(limiter.reserve(device(1)).unwrap());
        assert_eq!(limiter.reserve(device(1)).unwrap_err(), HOUR);

        tokio::time::advance(100 * HOUR).await;
        for _ in 0..24 {
            drop(limiter.reserve(device(1)).unwrap());
        }
        limiter.reserve(device(1)).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn refund_restores_budget_and_sources_are_independent() {
        let limiter = RateLimiter::for_records(1);
        limiter.reserve(device(1)).unwrap().refund();
        drop(limiter.reserve(device(1)).unwrap());
        limiter.reserve(device(1)).unwrap_err();
        assert_eq!(limiter.refused(), 1);

        drop(limiter.reserve(device(2)).unwrap());
        drop(limiter.reserve(RateLimitKey::Token(TokenId::from_bytes([0; 16]))).unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn reports_refill_twenty_times_faster_with_the_same_burst() {
        let limiter = RateLimiter::for_reports(24);
        for _ in 0..24 {
            drop(limiter.reserve(device(1)).unwrap());
        }
        assert_eq!(limiter.reserve(device(1)).unwrap_err(), HOUR / 20);

        tokio::time::advance(HOUR / 20).await;
        drop(limiter.reserve(device(1)).unwrap());
        limiter.reserve(device(1)).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn address_has_twenty_login_failures_at_each_port_and_regains_one_a_minute() {
        let limiter = RateLimiter::for_login_failures();
        let admitted = |is_self_service| {
            let key =
                RateLimitKey::LoginFailures { address: [192, 0, 2, 1].into(), is_self_service };
            (0..30).filter(|_| limiter.reserve(key.clone()).is_ok()).count()
        };
        assert_eq!([true, false].map(admitted), [20, 20]);

        tokio::time::advance(HOUR / 60).await;
        assert_eq!(admitted(true), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn budget_for_work_grows_with_the_limit_of_records_and_never_shrinks() {
        let burst = |per_day| {
            let limiter = RateLimiter::for_work(per_day);
            (0..1000).filter(|_| limiter.reserve(device(1)).is_ok()).count()
        };
        assert_eq!([3, 200, 400].map(burst), [256, 256, 512]);
    }

    #[tokio::test(start_paused = true)]
    async fn sources_with_a_full_budget_are_evicted() {
        let limiter = RateLimiter::for_records(24);
        for n in 0..1024 {
            drop(limiter.reserve(device(n)).unwrap());
        }

        tokio::time::advance(2 * HOUR).await;
        drop(limiter.reserve(device(2000)).unwrap());
        assert_eq!(limiter.state.lock().full_at.len(), 1);
    }
}
