//! The rate-limit capacity that a command reserves, and what is refunded once its outcome is known.

use std::time::Duration;

use holdfast_replication::raft::RaftError;
use holdfast_state::{Accepted, Applied};

use super::rate_limit::{RateLimitKey, RateLimiter, Reservation};

/// The rate-limit reservations that a proposed command holds until it is known what it stored.
#[derive(Default)]
pub(crate) struct Reservations<'a> {
    record: Option<Reservation<'a>>,
    report: Option<Reservation<'a>>,
    /// The key and limiter that are charged if the command repeats an escrow that is already
    /// stored.
    repeats: Option<(RateLimitKey, &'a RateLimiter)>,
}

impl<'a> Reservations<'a> {
    /// Reserves rate-limit capacity for one record of `source`, and also for one compliance report
    /// if `is_report` is set.
    ///
    /// # Errors
    /// Returns the time until the next request is allowed if a limit is exhausted.
    pub(crate) fn reserve(
        source: RateLimitKey,
        records: &'a RateLimiter,
        reports: &'a RateLimiter,
        is_report: bool,
    ) -> Result<Self, Duration> {
        let record = records.reserve(source.clone())?;
        match is_report.then(|| reports.reserve(source.clone())).transpose() {
            Ok(report) => {
                Ok(Self { record: Some(record), report, repeats: Some((source, reports)) })
            }
            Err(wait) => {
                record.refund();
                Err(wait)
            }
        }
    }

    /// Refunds the rate-limit reservations that the command did not use. Nothing is refunded if its
    /// outcome is unknown.
    pub(crate) fn refund_unused(self, applied: &Result<Applied, RaftError>) {
        let (no_record, no_report) = match applied {
            Ok(applied) => (self.adds_no_record(applied), applied.outcome.is_err()),
            Err(error) => {
                let not_applied = *error != RaftError::OutcomeUnknown;
                (not_applied, not_applied)
            }
        };
        if let Some(record) = self.record.filter(|_| no_record) {
            record.refund();
        }
        if let Some(report) = self.report.filter(|_| no_report) {
            report.refund();
        }
    }

    /// Returns true if a device's command was accepted without adding a record: a report replaces
    /// the previous report, and a repeated escrow returns its original receipt. Like a report, a
    /// repeated escrow still occupies an entry in the request deduplication table, so it is charged
    /// as a report.
    fn adds_no_record(&self, applied: &Applied) -> bool {
        match &applied.outcome {
            Ok(Accepted::Reported { .. }) => true,
            Ok(Accepted::Escrowed(receipt)) => {
                receipt.position != applied.position
                    && self.repeats.as_ref().is_none_or(|(source, reports)| {
                        reports.reserve_uncounted(source.clone()).is_ok()
                    })
            }
            _ => false,
        }
    }
}
