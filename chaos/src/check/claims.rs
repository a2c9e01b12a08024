//! Checks that an operation did not take effect if the client reported "nothing was done".
//!
//! For each call that no server answered, the client reports whether it may have been executed. If
//! the client reports that it was not, the workload still records the outcome as unknown, with
//! `reported_not_done` set.

use std::collections::BTreeSet;

use super::chain::longest;
use super::index::History;
use super::verdict::CheckResult;
use crate::history::Outcome;

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "an operation that the client reports as not executed has no effect";
    let mut result = CheckResult::new("claims", claim, "escrows reported as not executed");

    let Some(chain) = longest(history) else {
        result.not_checked("the audit log could not be read".to_owned());
        return result;
    };

    let escrowed_requests: BTreeSet<&str> = chain
        .records
        .iter()
        .filter(|record| record.action == "escrow" && record.outcome == "ok")
        .map(|record| record.request.as_str())
        .collect();

    for write in &history.writes {
        let is_reported_not_done = write.calls.iter().all(|call| {
            matches!(call.outcome(), Some(Outcome::Unknown { reported_not_done: true, .. }))
        });
        if !is_reported_not_done {
            continue;
        }

        let request = write.request.to_string();
        let took_effect = escrowed_requests.contains(request.as_str());
        result.require(!took_effect, &write.ops(), || {
            format!("escrow {request} took effect, but the client reported that nothing was done")
        });
    }

    if result.checked == 0 {
        result.not_applicable("no escrow was reported as not executed");
    }
    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::{HistoryBuilder, escrow, filler, id, listing, record, unknown};
    use super::super::verdict::Status;
    use super::*;
    use crate::history::Call;

    fn run(effect: bool, also_unknown: bool) -> CheckResult {
        let mut builder = HistoryBuilder::new();
        let message = "no leader".to_owned();
        builder.call(1, 2, escrow(1, 0), Outcome::Unknown { message, reported_not_done: true });
        if also_unknown {
            builder.call(3, 4, escrow(1, 0), unknown());
        }

        let mut records = filler(5);
        if effect {
            records[3] = record(4, "escrow", id(0x1001), 1, 1);
        }
        builder.call(9, 10, Call::AuditList, listing(records));

        check(&History::new(&builder.events))
    }

    #[test]
    fn not_done_report_without_effect_passes() {
        assert_eq!(run(false, false).status, Status::Held);
    }

    #[test]
    fn not_done_report_with_effect_is_detected() {
        assert_eq!(run(true, false).status, Status::Violated);
    }

    #[test]
    fn not_done_report_is_ignored_if_a_retry_is_indeterminate() {
        assert!(matches!(run(true, true).status, Status::NotApplicable { .. }));
    }
}
