//! Limits how much one device, or the holder of one enrolment token, may store permanently.
//!
//! Keys and audit records are never deleted, so that one certificate could fill the disks of all servers. What is left behind is
//! counted here, by each server for itself and since its start: it guards room, not secrets, and costs no entry of the log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_core::domain::{Actor, DeviceId, TokenId, limits};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Reason of a refusal for want of room.
pub const TOO_MANY_RECORDS: &str = "TOO_MANY_RECORDS";
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Fewer sources than these are not worth looking through for those that may be forgotten.
const FEW: usize = 1024;

/// Whose room it takes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A device that shows its certificate.
    Device(DeviceId),
    /// Somebody with an enrolment token that lets nobody in, or not the device that they name.
    Token(TokenId),
    /// Somebody else: for refusals, and for asking for keys of their own.
    Person(Actor),
    /// A person's logins at the portal. Counted separately, so that they cost no self-service key.
    Logins(Actor),
}

impl Source {
    /// Whose room it takes to record what this one was refused; nobody's for a node.
    pub(super) fn of_refusals(actor: &Actor) -> Option<Self> {
        match actor {
            Actor::Node(_) => None,
            Actor::Agent(device) => Some(Self::Device(*device)),
            Actor::Operator(_) | Actor::Oidc(_) => Some(Self::Person(actor.clone())),
        }
    }
}

/// As many at once as there is time for in `whole`, and then one whenever `each` is over.
#[derive(Debug)]
pub(super) struct Allowance {
    /// What one takes.
    each: Duration,
    /// In this an allowance that is used up is whole again.
    whole: Duration,
    state: Mutex<State>,
    refused: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// When the allowance of each source is whole again. Who is not in here has all of it.
    whole_at: BTreeMap<Source, Instant>,
    /// How many sources there are when those whose allowance is whole are forgotten.
    forget_at: usize,
}

impl Allowance {
    /// Of so many records a day, at least one; all of them at once if need be.
    pub(super) fn of_records(a_day: u64) -> Self {
        Self::new(part_of_day(a_day), DAY)
    }

    /// Of compliance reports, for who may leave so many records a day: as many at once, and more in a day.
    pub(super) fn of_reports(a_day: u64) -> Self {
        let each = part_of_day(a_day.saturating_mul(limits::REPORTS_PER_RECORD));
        let at_once = u32::try_from(a_day.max(1)).unwrap_or(u32::MAX);
        Self::new(each, each.saturating_mul(at_once))
    }

    fn new(each: Duration, whole: Duration) -> Self {
        Self { each, whole, state: Mutex::default(), refused: AtomicU64::new(0) }
    }

    /// Uses up room for one more record. Who is sure that nothing was left behind gives it back; a call that its caller breaks off counts.
    ///
    /// # Errors
    /// If the allowance is used up: how long until there is room.
    pub(super) fn claim(&self, source: Source) -> Result<Claim<'_>, Duration> {
        let claimed = self.claim_quietly(source);
        if claimed.is_err() {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        claimed
    }

    /// The same where nobody is refused for want of room.
    pub(super) fn claim_quietly(&self, source: Source) -> Result<Claim<'_>, Duration> {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.whole_at.len() >= state.forget_at.max(FEW) {
            state.whole_at.retain(|_, at| *at > now);
            state.forget_at = state.whole_at.len().saturating_mul(2);
        }
        let whole_at = state.whole_at.get(&source).copied().unwrap_or(now).max(now) + self.each;
        let wait = whole_at.duration_since(now).saturating_sub(self.whole);
        if !wait.is_zero() {
            return Err(wait);
        }
        state.whole_at.insert(source.clone(), whole_at);
        Ok(Claim { allowance: self, source })
    }

    /// Claims that were refused.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// The time that each of so many things has, at least one.
fn part_of_day(number: u64) -> Duration {
    let day = u64::try_from(DAY.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(day / number.max(1))
}

/// Room for one record.
#[must_use]
#[derive(Debug)]
pub(super) struct Claim<'a> {
    allowance: &'a Allowance,
    source: Source,
}

impl Claim<'_> {
    /// Nothing was left behind.
    pub(super) fn give_back(self) {
        let Self { allowance, source } = self;
        if let Some(whole_at) = allowance.state.lock().whole_at.get_mut(&source) {
            *whole_at -= allowance.each;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn device(n: u16) -> Source {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        Source::Device(DeviceId::from_bytes(id))
    }

    #[tokio::test(start_paused = true)]
    async fn a_day_s_allowance_may_be_used_at_once_and_comes_back_bit_by_bit() {
        let allowance = Allowance::of_records(24);
        for _ in 0..24 {
            drop(allowance.claim(device(1)).unwrap());
        }
        assert_eq!(allowance.claim(device(1)).unwrap_err(), HOUR);
        tokio::time::advance(HOUR / 2).await;
        assert_eq!(allowance.claim(device(1)).unwrap_err(), HOUR / 2);
        tokio::time::advance(HOUR / 2).await;
        drop(allowance.claim(device(1)).unwrap());
        assert_eq!(allowance.claim(device(1)).unwrap_err(), HOUR);
        tokio::time::advance(100 * HOUR).await;
        for _ in 0..24 {
            drop(allowance.claim(device(1)).unwrap());
        }
        allowance.claim(device(1)).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn what_leaves_nothing_behind_costs_nothing_and_nobody_pays_for_others() {
        let allowance = Allowance::of_records(1);
        allowance.claim(device(1)).unwrap().give_back();
        drop(allowance.claim(device(1)).unwrap());
        allowance.claim(device(1)).unwrap_err();
        assert_eq!(allowance.refused(), 1);
        drop(allowance.claim(device(2)).unwrap());
        drop(allowance.claim(Source::Token(TokenId::from_bytes([0; 16]))).unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn reports_come_back_twenty_times_as_fast_as_records_and_no_more_at_once() {
        let allowance = Allowance::of_reports(24);
        for _ in 0..24 {
            drop(allowance.claim(device(1)).unwrap());
        }
        assert_eq!(allowance.claim(device(1)).unwrap_err(), HOUR / 20);
        tokio::time::advance(HOUR / 20).await;
        drop(allowance.claim(device(1)).unwrap());
        allowance.claim(device(1)).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_has_all_of_it_again_is_forgotten() {
        let allowance = Allowance::of_records(24);
        for n in 0..1024 {
            drop(allowance.claim(device(n)).unwrap());
        }
        tokio::time::advance(2 * HOUR).await;
        drop(allowance.claim(device(2000)).unwrap());
        assert_eq!(allowance.state.lock().whole_at.len(), 1);
    }
}
