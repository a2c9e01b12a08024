//! The rate-limit capacity that a command reserves, and its final charge once its outcome is known.

use std::time::Duration;

use holdfast_replication::raft::RaftError;
use holdfast_state::{Accepted, Applied, CommandBody};

use super::rate_limit::{RateLimitKey, RateLimiter, Reservation};

/// The rate-limit reservations that a proposed command holds until it is known what it stored.
#[derive(Default)]
pub(crate) struct Reservations<'a> {
    record: Option<Reservation<'a>>,
    report: Option<Reservation<'a>>,
    /// The key and limiter that are charged if the command repeats an escrow that is already
    /// stored.
    repeats: Option<(RateLimitKey, &'a RateLimiter)>,
    /// The audit records that an accepted report may append.
    report_records: Option<Reservation<'a>>,
}

impl<'a> Reservations<'a> {
    /// Reserves rate-limit capacity for one record of `source`. A compliance report also reserves
    /// one report, and a record for each volume, so that concurrent reports cannot exceed the
    /// limit.
    ///
    /// # Errors
    /// Returns the time until the next request is allowed if a limit is exhausted.
    pub(crate) fn reserve(
        source: RateLimitKey,
        records: &'a RateLimiter,
        reports: &'a RateLimiter,
        body: &CommandBody,
    ) -> Result<Self, Duration> {
        let mut reserved = Self {
            record: Some(records.reserve(source.clone())?),
            repeats: Some((source.clone(), reports)),
            ..Self::default()
        };
        let CommandBody::ReportCompliance(report) = body else { return Ok(reserved) };

        let report_records = match reports.reserve(source) {
            Ok(reservation) => {
                reserved.report = Some(reservation);
                records.reserve(RateLimitKey::ReportRecords(report.device))
            }
            Err(wait) => Err(wait),
        };

        match report_records {
            Ok(mut reservation) => {
                reservation.resize(report.volumes.len() as u64);
                Ok(Self { report_records: Some(reservation), ..reserved })
            }
            Err(wait) => {
                reserved.record.into_iter().chain(reserved.report).for_each(Reservation::refund);
                Err(wait)
            }
        }
    }

    /// Replaces the reservations with what the command has used. An unknown outcome costs one
    /// record, so that an outage does not use up the budget of a device with many volumes.
    pub(crate) fn charge_outcome(self, applied: &Result<Applied, RaftError>) {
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

        if let Some(mut report_records) = self.report_records {
            report_records.resize(match applied {
                Ok(Applied { outcome: Ok(_), audit_records, .. }) => *audit_records,
                Ok(_) | Err(_) => 0,
            });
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
