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
    /// The budget that is charged if the command repeats an escrow that is already stored.
    repeats: Option<Budget<'a>>,
    /// The audit records that an accepted report may append.
    report_records: Option<Reservation<'a>>,
}

/// The budget of one source in one rate limiter.
struct Budget<'a> {
    source: RateLimitKey,
    limiter: &'a RateLimiter,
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
        let record = records.reserve(source.clone())?;
        let mut reservations = Self {
            record: Some(record),
            repeats: Some(Budget { source: source.clone(), limiter: reports }),
            ..Self::default()
        };
        let CommandBody::ReportCompliance(report) = body else { return Ok(reservations) };

        let report_records = match reports.reserve(source) {
            Ok(reservation) => {
                reservations.report = Some(reservation);
                records.reserve(RateLimitKey::ReportRecords(report.device))
            }
            Err(wait) => Err(wait),
        };

        match report_records {
            Ok(mut reservation) => {
                reservation.resize(report.volumes.len() as u64);
                Ok(Self { report_records: Some(reservation), ..reservations })
            }
            Err(wait) => {
                // The command is not proposed, so refund the reservations that have already
                // succeeded.
                for reservation in [reservations.record, reservations.report].into_iter().flatten()
                {
                    reservation.refund();
                }
                Err(wait)
            }
        }
    }

    /// Adjusts the reservations to what the command has actually used, and refunds the rest. If the
    /// outcome is unknown, the reservations for one record and one report are kept, but the
    /// per-volume records are refunded. Otherwise an outage would use up the budget of a device
    /// with many volumes.
    pub(crate) fn charge_outcome(self, applied: &Result<Applied, RaftError>) {
        let (no_record, no_report) = match applied {
            Ok(applied) => (self.adds_no_record(applied), applied.outcome.is_err()),
            Err(error) => {
                let not_applied = *error != RaftError::OutcomeUnknown;
                (not_applied, not_applied)
            }
        };

        if no_record && let Some(record) = self.record {
            record.refund();
        }
        if no_report && let Some(report) = self.report {
            report.refund();
        }

        if let Some(mut report_records) = self.report_records {
            let appended_records = match applied {
                Ok(Applied { outcome: Ok(_), audit_records, .. }) => *audit_records,
                Ok(_) | Err(_) => 0,
            };
            report_records.resize(appended_records);
        }
    }

    /// Returns true if a device's command was accepted without adding a record: a report replaces
    /// the previous report, and a repeated escrow returns its original receipt. A repeated escrow
    /// still occupies an entry in the request deduplication table, so this function charges it to
    /// the report budget. If that budget is exhausted, the result is false, and the escrow costs a
    /// record instead.
    fn adds_no_record(&self, applied: &Applied) -> bool {
        match &applied.outcome {
            Ok(Accepted::Reported { .. }) => true,
            Ok(Accepted::Escrowed(receipt)) => {
                // A receipt with this entry's position is new. A repeated escrow has an earlier
                // position.
                if receipt.position == applied.position {
                    return false;
                }
                let Some(budget) = &self.repeats else { return true };

                let reservation = budget.limiter.reserve_uncounted(budget.source.clone());
                reservation.is_ok()
            }
            _ => false,
        }
    }
}
