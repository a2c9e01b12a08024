//! What a command takes of somebody's allowances, and what it gives back once its outcome is known.

use std::time::Duration;

use holdfast_replication::raft::RaftError;
use holdfast_state::{Accepted, Applied};

use super::allowance::{Allowance, Claim, Source};

/// Room that a command has, until it is known what it left behind.
#[derive(Default)]
pub(super) struct Claims<'a> {
    record: Option<Claim<'a>>,
    report: Option<Claim<'a>>,
    /// Where an escrow that was stored already takes its place.
    repeats: Option<(Source, &'a Allowance)>,
}

impl<'a> Claims<'a> {
    /// Room for one record of `source`, and for one report if it is one.
    ///
    /// # Errors
    /// If there is none: how long until there is.
    pub(super) fn of(
        source: Source,
        records: &'a Allowance,
        reports: &'a Allowance,
        is_report: bool,
    ) -> Result<Self, Duration> {
        let record = records.claim(source.clone())?;
        match is_report.then(|| reports.claim(source.clone())).transpose() {
            Ok(report) => {
                Ok(Self { record: Some(record), report, repeats: Some((source, reports)) })
            }
            Err(wait) => {
                record.give_back();
                Err(wait)
            }
        }
    }

    /// Gives back what was not used.
    pub(super) fn settle(self, applied: &Result<Applied, RaftError>) {
        let (no_record, no_report) = match applied {
            Ok(applied) => (self.leaves_nothing(applied), applied.outcome.is_err()),
            Err(error) => {
                let is_undone = *error != RaftError::OutcomeUnknown;
                (is_undone, is_undone)
            }
        };
        if let Some(record) = self.record.filter(|_| no_record) {
            record.give_back();
        }
        if let Some(report) = self.report.filter(|_| no_report) {
            report.give_back();
        }
    }

    /// Whether a command of a device was accepted without a record: a report takes the place of the one before, and an escrow that was
    /// stored already is answered by its first receipt. That takes a place among the requests that are known again, as a report does, and
    /// costs as much.
    fn leaves_nothing(&self, applied: &Applied) -> bool {
        match &applied.outcome {
            Ok(Accepted::Reported { .. }) => true,
            Ok(Accepted::Escrowed(receipt)) => {
                receipt.position != applied.position
                    && self.repeats.as_ref().is_none_or(|(source, reports)| {
                        reports.claim_quietly(source.clone()).is_ok()
                    })
            }
            _ => false,
        }
    }
}
