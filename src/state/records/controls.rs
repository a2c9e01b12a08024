//! Stored records of the disclosure controls.

use holdfast_core::domain::{
    Actor, ApprovalId, DeviceId, DisclosurePolicy, Fingerprint, Reason, Text, Timestamp, User,
    VolumeId,
};

use super::KeyRef;

/// A request to disclose a key with a second person's approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Approval {
    pub id: ApprovalId,
    /// The requested key version.
    pub key: KeyRef,
    /// The key versions of the other volumes that the boot needed at the time of the request. The
    /// approval applies to no other key, whatever the device reports or escrows afterwards.
    pub other_keys: Vec<KeyRef>,
    /// The device to which the requested key belongs.
    pub device: DeviceId,
    /// The volume that the key unlocks.
    pub volume: VolumeId,
    /// The requester, who is the only actor that may use the approval.
    pub requester: Actor,
    pub requested_at: Timestamp,
    pub reason: Reason,
    /// The user for whom the key is requested.
    pub user: Option<User>,
    /// The help-desk ticket number of the approval request; may be empty.
    pub ticket: Text,
    /// The deadline for the decision or, once approved, for using the approval.
    pub expires_at: Timestamp,
    /// The time of the lost mark that applied to the keys when the approval was requested, and that
    /// the approver therefore saw; `None` if the device was not lost.
    pub lost_at: Option<Timestamp>,
    pub state: ApprovalState,
    /// The decision to approve or deny the disclosure request; `None` until one is made.
    pub decision: Option<Decision>,
}

/// The status of an approval request. Expiry is not stored: it is derived from the expiry time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApprovalState {
    /// The disclosure request has not yet been approved or denied.
    Pending,
    /// The disclosure request was approved, and the approval may be used once.
    Approved,
    /// The disclosure request was denied, or its approval was withdrawn.
    Denied,
    /// The approval was used for a disclosure and cannot be used again.
    Used { at: Timestamp },
}

/// The record of who approved or denied a disclosure request, when and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub by: Actor,
    /// The fingerprint of the certificate with which the approval request was decided; `None` if
    /// there was none, as with a token that is not bound to a certificate.
    pub certificate: Option<Fingerprint>,
    pub at: Timestamp,
    /// The reason for approving or denying the disclosure request; may be empty.
    pub reason: Text,
}

impl Approval {
    /// Returns all key versions to which the approval applies, starting with the requested one.
    pub fn keys(&self) -> impl Iterator<Item = KeyRef> {
        std::iter::once(self.key).chain(self.other_keys.iter().copied())
    }

    /// Returns true if the approval request is pending or approved and has not expired, so that it
    /// can still be decided or used.
    pub fn is_open(&self, now: Timestamp) -> bool {
        matches!(self.state, ApprovalState::Pending | ApprovalState::Approved)
            && now < self.expires_at
    }
}

/// The stored disclosure policy, with its revision and who set it when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyRecord {
    /// The number of times that the disclosure policy has been changed; 0 for the initial policy.
    pub revision: u64,
    pub policy: DisclosurePolicy,
    pub set_by: Actor,
    pub set_at: Timestamp,
}

/// A mass recovery, during which the quotas are suspended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MassRecovery {
    /// The mass recovery's number, counted from 1 over the life of the cluster.
    pub number: u64,
    /// How long the mass recovery suspends the quotas, in milliseconds.
    pub duration_ms: u64,
    pub reason: Text,
    pub started_by: Actor,
    pub started_at: Timestamp,
    /// The second administrator; `None` in standard mode.
    pub approved_by: Option<Actor>,
    /// The administrator who ended the mass recovery early, and when.
    pub ended: Option<(Actor, Timestamp)>,
}

impl MassRecovery {
    /// Returns the time until which the quotas are suspended, unless the mass recovery was ended.
    pub fn until(&self) -> Option<Timestamp> {
        let until = self.started_at.as_millis().saturating_add(self.duration_ms);
        self.ended.is_none().then_some(Timestamp::from_millis(until))
    }
}

/// The disclosure counts of one requester or of the whole cluster, in time buckets, for enforcing
/// the quotas.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Tallies {
    /// The number of disclosures in each minute, for the hourly quota.
    pub(crate) minutes: Tally,
    /// The number of disclosures in each hour, for the daily quota; empty for the cluster-wide
    /// counters.
    pub(crate) hours: Tally,
}

/// The disclosure counts of a sliding quota window: pairs of time bucket number and count, in
/// ascending bucket order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Tally(pub Vec<(u64, u32)>);

/// A sliding window that is divided into time buckets. It counts the current bucket plus a full
/// window of preceding buckets, so that no interval of the window's length exceeds the limit,
/// wherever it starts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QuotaWindow {
    /// The length of one time bucket of the quota window, in milliseconds.
    pub(crate) span_ms: u64,
    /// The number of time buckets in the quota window.
    pub(crate) spans: u64,
}

impl QuotaWindow {
    /// The sliding window of the hourly quotas, in buckets of one minute.
    pub(crate) const HOUR: Self = Self { span_ms: 60_000, spans: 60 };
    /// The sliding window of the daily quota, in buckets of one hour.
    pub(crate) const DAY: Self = Self { span_ms: 3_600_000, spans: 24 };

    fn span(self, now: Timestamp) -> u64 {
        now.as_millis() / self.span_ms
    }

    /// Returns the time at which a bucket leaves the window.
    fn bucket_expiry(self, span: u64) -> Timestamp {
        // The window counts the current bucket and `spans` earlier ones, so a bucket leaves it only
        // `spans + 1` buckets after its own start.
        let expiry_span = span.saturating_add(self.spans).saturating_add(1);
        Timestamp::from_millis(expiry_span.saturating_mul(self.span_ms))
    }
}

impl Tally {
    /// Counts one disclosure in the current time bucket, and drops the buckets that have left the
    /// quota window.
    pub(crate) fn add(&mut self, window: QuotaWindow, now: Timestamp) {
        let span = window.span(now);
        self.0.retain(|(old_span, _)| old_span.saturating_add(window.spans) >= span);

        match self.0.last_mut() {
            Some((last, count)) if *last >= span => *count = count.saturating_add(1),
            _ => self.0.push((span, 1)),
        }
    }

    /// Moves each bucket back by the milliseconds that `shift_ms` returns for its start, after the
    /// state's time has gone back to `now`.
    pub(crate) fn shift(
        &mut self,
        window: QuotaWindow,
        now: Timestamp,
        shift_ms: impl Fn(Timestamp) -> u64,
    ) {
        let mut buckets = std::collections::BTreeMap::<u64, u32>::new();
        for (span, count) in &self.0 {
            let start = Timestamp::from_millis(span.saturating_mul(window.span_ms));
            let span = span.saturating_sub(shift_ms(start) / window.span_ms).min(window.span(now));
            let sum = buckets.entry(span).or_default();
            *sum = sum.saturating_add(*count);
        }

        // Drop the buckets that are outside the window, so that setting the clock back repeatedly
        // cannot make the record grow.
        let newest = buckets.keys().next_back().copied().unwrap_or_default();
        buckets.retain(|span, _| span.saturating_add(window.spans) >= newest);
        self.0 = buckets.into_iter().collect();
    }

    /// Returns the time at which another disclosure fits within the quota `limit`, or `None` if it
    /// fits now.
    pub(crate) fn full_until(
        &self,
        window: QuotaWindow,
        now: Timestamp,
        limit: u32,
    ) -> Option<Timestamp> {
        let span = window.span(now);
        let mut buckets = self.0.clone();
        buckets.retain(|(old_span, _)| old_span.saturating_add(window.spans) >= span);
        let mut total =
            buckets.iter().fold(0_u64, |sum, (_, count)| sum.saturating_add(u64::from(*count)));
        if total < u64::from(limit) {
            return None;
        }

        // Subtract the buckets in the order in which they expire, until the rest is below the
        // limit.
        for (old_span, count) in buckets {
            total = total.saturating_sub(u64::from(count));
            if total < u64::from(limit) {
                return Some(window.bucket_expiry(old_span));
            }
        }

        // This is reached only if the limit is zero.
        Some(window.bucket_expiry(span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_millis(ms)
    }

    #[test]
    fn no_one_hour_interval_exceeds_the_limit() {
        let limit = 5;
        let step = 7_919;
        let mut tally = Tally::default();
        let mut disclosures: Vec<u64> = Vec::new();

        for now in (0..20_000_000).step_by(step) {
            if tally.full_until(QuotaWindow::HOUR, at(now), limit).is_none() {
                tally.add(QuotaWindow::HOUR, at(now));
                disclosures.push(now);
            }
        }

        assert!(disclosures.len() > 20, "{disclosures:?}");
        for first in &disclosures {
            let within = disclosures
                .iter()
                .filter(|time| (*first..first + 3_600_000).contains(time))
                .count();
            assert!(within <= 5, "{within} in the hour from {first}");
        }
        assert!(tally.0.len() <= 61);
    }

    #[test]
    fn full_window_reports_exactly_when_capacity_returns() {
        let mut tally = Tally::default();
        for now in [30_000, 30_001, 90_000] {
            tally.add(QuotaWindow::HOUR, at(now));
        }

        assert_eq!(tally.full_until(QuotaWindow::HOUR, at(100_000), 4), None);
        let until = tally.full_until(QuotaWindow::HOUR, at(100_000), 3).unwrap();
        assert_eq!(until, at(61 * 60_000));
        assert!(tally.full_until(QuotaWindow::HOUR, at(until.as_millis() - 1), 3).is_some());
        assert_eq!(tally.full_until(QuotaWindow::HOUR, until, 3), None);

        // With a lowered limit, the two events of the first minute and the event of the second
        // minute must all leave the window.
        assert_eq!(tally.full_until(QuotaWindow::HOUR, at(100_000), 1), Some(at(62 * 60_000)));
    }
}
