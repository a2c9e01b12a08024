//! Checks that network unlock ends with a revocation, and that each answer is audited and correct.
//!
//! When the harness restores or rolls back a server, the cluster continues from the newest log. A
//! revocation must therefore stay in force across these faults too.

use std::collections::BTreeMap;

use holdfast_core::domain::limits;

use super::chain::longest;
use super::index::{History, Record, Success};
use super::life_cycle::{RecordBounds, Searches};
use super::verdict::CheckResult;
use super::windows::{FaultWindow, windows};
use crate::history::{Audit, Call, Micros, OpId, Reply, Revocation, UnlockOperation};

/// Maximum age of the record that covers an answer, with a second for the drift between the
/// servers' wall clock and the harness's monotonic clock.
const MAX_RECORD_AGE: Micros = (limits::UNLOCK_ANSWER_WINDOW_MS + 1000) * 1000;

/// An answered request.
struct Answer<'a> {
    call: &'a Record<'a>,
    /// Time of the answer.
    end: Micros,
    binding: &'a str,
}

/// The first acknowledged revocation of a binding.
struct AcknowledgedRevocation<'a> {
    end: Micros,
    op: OpId,
    by: &'a Revocation,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "no request for network unlock that began after an acknowledged revocation is \
         answered, and every answer is correct and has an audit record";
    let mut result = CheckResult::new("network-unlock", claim, "conditions on requests");
    if !history.calls.iter().any(|call| matches!(call.call, Call::Unlock { .. })) {
        result.not_applicable("the run had no workload for network unlock");
        return result;
    }

    let mut revocations = BTreeMap::new();
    let mut answers = Vec::new();
    let mut late_requests = 0_u64;
    let mut refusals = 0_u64;
    for call in &history.calls {
        let Call::Unlock { operation } = call.call else { continue };
        if let UnlockOperation::Revoke { binding, by } = operation
            && let Some(success) = call.ok()
        {
            let revocation = AcknowledgedRevocation { end: success.at, op: call.op, by };
            revocations.entry(binding).or_insert(revocation);
        }

        let UnlockOperation::Request { server, binding, expected } = operation else { continue };
        let earlier = revocations.get(binding).filter(|revocation| revocation.end < call.at);
        if let Some(AcknowledgedRevocation { op, by, .. }) = earlier {
            late_requests += 1;
            refusals += u64::from(call.refused().is_some());
            result.require(call.ok().is_none(), &[*op, call.op], || {
                format!("{server} answered for binding {binding} after its revocation ({by:?})")
            });
        }

        if let Some(Success { at: end, reply: Reply::UnlockAnswer { point } }) = call.ok() {
            answers.push(Answer { call, end, binding: binding.as_str() });
            result.require(point == expected, &[call.op], || {
                format!("{server} answered for binding {binding} with a wrong point")
            });
        }
    }

    match longest(history) {
        Some(chain) => check_records(history, &answers, &chain.records, &mut result),
        None => result.not_checked("the audit log could not be read".to_owned()),
    }

    result.notes.push(format!(
        "{} answers; {late_requests} requests after {} revocations, of which {refusals} were \
         refused",
        answers.len(),
        revocations.len()
    ));

    if answers.is_empty() {
        result.not_checked("no request was answered".to_owned());
    } else if refusals == 0 {
        result.not_checked("no server responded to a request after a revocation".to_owned());
    }

    result
}

/// Checks that each answer follows a recent audit record of its binding. A clock fault falsifies
/// the timestamps of the records, so the age of a record is derived from the searches around it.
fn check_records(
    history: &History<'_>,
    answers: &[Answer<'_>],
    records: &[&Audit],
    result: &mut CheckResult,
) {
    let mut sequences: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for record in records {
        if record.action == "network-unlock" && record.outcome == "ok" {
            sequences.entry(&record.binding).or_default().push(record.sequence);
        }
    }

    let searches = Searches::new(history);
    let faults = windows(history);
    for Answer { call, end, binding } in answers {
        let RecordBounds { before, after } =
            searches.record_bounds(earliest_record(call.at, &faults), *end);
        let is_covered = sequences
            .get(binding)
            .into_iter()
            .flatten()
            .any(|record| before < *record && *record < after);
        result.require(is_covered, &[call.op], || {
            format!("an answer for binding {binding} has no audit record that covers it")
        });
    }
}

/// Returns the earliest time at which the audit record that covers a request may have been written.
/// The time is moved back by the duration of each clock fault in that period, because the time of
/// the replicated state can stop while the wall clock is behind.
fn earliest_record(request: Micros, faults: &[FaultWindow]) -> Micros {
    let mut from = request.saturating_sub(MAX_RECORD_AGE);
    for fault in faults.iter().rev().filter(|fault| fault.kind.contains("clock")) {
        if fault.overlaps(from, request) {
            from = from.saturating_sub(fault.to.min(request).saturating_sub(fault.from));
        }
    }
    from
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        HistoryBuilder, assert_first_violation, at_index, id, listing, ok, record, refused, unknown,
    };
    use super::super::verdict::Status;
    use super::*;
    use crate::history::Outcome;

    const SECOND: Micros = 1_000_000;

    fn answer(point: &str) -> Outcome {
        ok(Reply::UnlockAnswer { point: point.to_owned() })
    }

    fn ask(builder: &mut HistoryBuilder, second: u64, outcome: Outcome) {
        let [server, binding, expected] = ["server", "a", "right"].map(str::to_owned);
        let operation = UnlockOperation::Request { server, binding, expected };
        builder.call(second * SECOND, (second + 2) * SECOND, Call::Unlock { operation }, outcome);
    }

    fn revoke(builder: &mut HistoryBuilder, second: u64, binding: &str, outcome: Outcome) {
        let binding = binding.to_owned();
        let by = Revocation::MarkLost;
        let operation = UnlockOperation::Revoke { binding, by };
        builder.call(second * SECOND, (second + 2) * SECOND, Call::Unlock { operation }, outcome);
    }

    fn unlock_record() -> Audit {
        Audit { binding: "a".to_owned(), ..record(2, "network-unlock", id(0), 0, 0) }
    }

    /// Builds a history with a request at 1 s, a search with record 3 at 5 s, a revocation of two
    /// seconds at `revoked`, and a request directly after the revocation.
    fn history(first: Outcome, audit: Audit, revoked: u64, last: Outcome) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        ask(&mut builder, 1, first);
        let reply = Reply::Find { keys: vec![], audit: 3, position: at_index(3) };
        let find = Call::Find { request: id(1), query: String::new() };
        builder.call(5 * SECOND, 5 * SECOND, find, ok(reply));
        revoke(&mut builder, revoked, "a", ok(Reply::UnlockCommand));
        ask(&mut builder, revoked + 3, last);
        builder.call(99 * SECOND, 99 * SECOND, Call::AuditList, listing(vec![audit]));
        builder
    }

    fn revoked_at(second: u64) -> HistoryBuilder {
        history(answer("right"), unlock_record(), second, refused("UNLOCK_REFUSED"))
    }

    fn checked(builder: &HistoryBuilder) -> CheckResult {
        check(&History::new(&builder.events))
    }

    #[test]
    fn answer_after_a_revocation_is_detected_although_a_record_covers_it() {
        let builder = history(answer("right"), unlock_record(), 20, answer("right"));
        assert_first_violation(&checked(&builder), "after its revocation");
    }

    #[test]
    fn concurrent_unacknowledged_and_unrelated_revocations_permit_an_answer() {
        let mut builder = revoked_at(20);
        revoke(&mut builder, 10, "a", unknown());
        revoke(&mut builder, 10, "b", ok(Reply::UnlockCommand));
        ask(&mut builder, 21, answer("right"));

        assert_eq!(checked(&builder).status, Status::Held);
    }

    #[test]
    fn wrong_point_is_detected() {
        let builder = history(answer("wrong"), unlock_record(), 20, unknown());
        assert_first_violation(&checked(&builder), "wrong point");
    }

    #[test]
    fn only_an_earlier_success_record_of_the_binding_covers_an_answer() {
        for audit in [
            Audit { binding: "b".to_owned(), ..unlock_record() },
            Audit { action: "binding-create".to_owned(), ..unlock_record() },
            Audit { outcome: "SEALED".to_owned(), ..unlock_record() },
            Audit { sequence: 4, ..unlock_record() },
        ] {
            let builder = history(answer("right"), audit, 20, unknown());
            assert_first_violation(&checked(&builder), "no audit record");
        }
    }

    #[test]
    fn record_covers_its_window_and_the_duration_of_clock_faults() {
        for (second, fault, status) in [
            (35, "restore", Status::Held),
            (37, "restore", Status::Violated),
            (45, "all-clocks-behind", Status::Held),
            (47, "all-clocks-behind", Status::Violated),
        ] {
            let mut builder = revoked_at(90);
            builder.fault(1, fault, &[1, 2, 3], 20 * SECOND, 30 * SECOND);
            ask(&mut builder, second, answer("right"));

            assert_eq!(checked(&builder).status, status, "{second}");
        }
    }

    #[test]
    fn run_without_an_answer_or_without_a_refusal_after_a_revocation_is_not_green() {
        for (first, last) in [(unknown(), refused("UNLOCK_REFUSED")), (answer("right"), unknown())]
        {
            let result = checked(&history(first, unlock_record(), 20, last));
            assert!(matches!(result.status, Status::NotChecked { .. }), "{result:?}");
        }
    }
}
