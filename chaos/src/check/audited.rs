//! Checks that every successful response has a matching audit record.

use std::collections::BTreeMap;

use super::chain::longest;
use super::index::{History, KeyVersion, Record};
use super::verdict::CheckResult;
use crate::history::{Audit, Call, Micros, OpId, Reply};

/// The audit record that a response refers to.
struct ExpectedRecord {
    sequence: u64,
    action: &'static str,
    request: String,
    /// `None` for a search.
    key: Option<KeyVersion>,
    /// The outcomes that the record may have.
    outcomes: &'static [&'static str],
    /// Time of the response.
    answered_at: Micros,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "every response to a disclosure or a search, and every receipt, has its own audit \
         record, written before the response";
    let mut result = CheckResult::new("audited", claim, "responses");

    let Some(chain) = longest(history) else {
        result.not_checked("the audit log could not be read".to_owned());
        return result;
    };

    let records: BTreeMap<u64, &Audit> =
        chain.records.iter().map(|record| (record.sequence, *record)).collect();
    let read_at = history.calls.iter().find(|call| call.op == chain.op).map_or(0, |call| call.at);

    let mut record_users: BTreeMap<u64, OpId> = BTreeMap::new();
    let mut late = 0_u64;
    for call in &history.calls {
        let Some(expected) = expected_record(call) else { continue };
        if expected.answered_at >= read_at {
            // An operation that completed while the audit log was being read may be missing from
            // the listing.
            late = late.saturating_add(1);
            continue;
        }

        result.count();
        let record = records.get(&expected.sequence).copied();
        if let Some(problem) = describe_mismatch(&expected, record) {
            result.violate([call.op], problem);
        }

        // A retried escrow returns the receipt of the first attempt, so several escrow responses
        // may name the same record. The `once` checker compares different escrow requests.
        let needs_own_record = !matches!(call.call, Call::Escrow { .. });
        if !needs_own_record {
            continue;
        }

        let other = record_users.insert(expected.sequence, call.op);
        if let Some(other) = other {
            let problem = format!("two responses share record {}", expected.sequence);
            result.violate([other, call.op], problem);
        }
    }

    check_heads_not_stale(history, &mut result);

    if late > 0 {
        result.notes.push(format!("{late} responses arrived after the audit log was read"));
    }
    if result.checked == 0 {
        result.not_checked("no response arrived before the audit log was read".to_owned());
    }

    result
}

fn expected_record(call: &Record<'_>) -> Option<ExpectedRecord> {
    let success = call.ok()?;
    let expected = match (call.call, success.reply) {
        (
            Call::Disclose { request, protector, .. },
            Reply::Disclose { version, audit, repeated, .. },
        ) => ExpectedRecord {
            sequence: *audit,
            action: "disclose",
            request: request.to_string(),
            key: Some(KeyVersion { protector: *protector, version: *version }),
            outcomes: if *repeated { &["repeated"] } else { &["ok"] },
            answered_at: success.at,
        },
        (Call::Find { request, .. }, Reply::Find { audit, .. }) => ExpectedRecord {
            sequence: *audit,
            action: "find",
            request: request.to_string(),
            key: None,
            outcomes: &["ok", "repeated"],
            answered_at: success.at,
        },
        (Call::Escrow { request, protector, .. }, Reply::Escrow { version, audit, .. }) => {
            ExpectedRecord {
                sequence: *audit,
                action: "escrow",
                request: request.to_string(),
                key: Some(KeyVersion { protector: *protector, version: *version }),
                outcomes: &["ok"],
                answered_at: success.at,
            }
        }
        _ => return None,
    };

    Some(expected)
}

fn describe_mismatch(expected: &ExpectedRecord, record: Option<&Audit>) -> Option<String> {
    let ExpectedRecord { sequence, action, request, .. } = expected;
    let Some(record) = record else {
        return Some(format!("{action} {request} names record {sequence}, which does not exist"));
    };

    let key_matches = expected.key.is_none_or(|key| {
        let protector = key.protector.to_string();
        record.protector == protector && record.version == key.version
    });
    let is_match = record.action == *action
        && record.request == *request
        && expected.outcomes.contains(&record.outcome.as_str())
        && key_matches;
    if is_match {
        return None;
    }

    Some(format!(
        "{action} {request} names record {sequence}, which is of {} {} ({}) and key {} in \
         version {}",
        record.action, record.request, record.outcome, record.protector, record.version
    ))
}

/// An event on the timeline of [`check_heads_not_stale`]: either a response that names an audit
/// record, or the start of a call that reads the head of the audit log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    at: Micros,
    /// Whether this is a response and not the start of a head read. At equal times, head reads sort
    /// first.
    is_response: bool,
    op: OpId,
    sequence: u64,
}

/// Checks that the audit head is never stale: if a head read starts after a response has arrived,
/// the head must include the audit record of that response.
fn check_heads_not_stale(history: &History<'_>, result: &mut CheckResult) {
    let mut moments = Vec::new();
    for call in &history.calls {
        let op = call.op;
        if let Some(ExpectedRecord { answered_at, sequence, .. }) = expected_record(call) {
            moments.push(Moment { at: answered_at, is_response: true, op, sequence });
        } else if let Some(Reply::AuditHead { sequence, .. }) = call.reply() {
            moments.push(Moment { at: call.at, is_response: false, op, sequence: *sequence });
        }
    }
    moments.sort_unstable();

    // Walk through time, and remember the response with the highest sequence number so far. Every
    // head read that starts later must return at least that sequence number.
    let mut newest_response: Option<&Moment> = None;
    for moment in &moments {
        if moment.is_response {
            if newest_response
                .is_none_or(|newest| (newest.sequence, newest.op) < (moment.sequence, moment.op))
            {
                newest_response = Some(moment);
            }
        } else if let Some(response) = newest_response
            && response.sequence > moment.sequence
        {
            let problem = format!(
                "the chain ended at record {} after call {} had been answered with record {}",
                moment.sequence, response.op, response.sequence
            );
            result.violate([response.op, moment.op], problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        HistoryBuilder, assert_first_violation, at_index, disclose, disclosed, escrow, filler, id,
        listing, ok, receipt, record,
    };
    use super::super::verdict::Status;
    use super::*;

    /// Builds a valid history: an escrow with record 10, a disclosure with record 20 and a search
    /// with record 30.
    fn right(change: impl FnOnce(&mut Vec<Audit>)) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, escrow(1, 0), receipt(1, 1, 1));
        builder.call(3, 4, disclose(1, 0), disclosed(1, 1, 2));
        let find = Call::Find { request: id(0x4001), query: id(0x2001).to_string() };
        let keys = vec![(id(0x2001), 1)];
        builder.call(5, 6, find, ok(Reply::Find { keys, audit: 30, position: at_index(3) }));

        let mut records = filler(40);
        records[9] = record(10, "escrow", id(0x1001), 1, 1);
        records[19] = record(20, "disclose", id(0x3001), 1, 1);
        records[29] = record(30, "find", id(0x4001), 1, 0);
        change(&mut records);

        builder.call(50, 51, Call::AuditList, listing(records));
        builder
    }

    #[track_caller]
    fn assert_violation(builder: &HistoryBuilder, words: &str) {
        assert_first_violation(&check(&History::new(&builder.events)), words);
    }

    #[test]
    fn responses_with_matching_records_pass() {
        let builder = right(|_| {});
        let result = check(&History::new(&builder.events));
        assert_eq!((result.status, result.checked), (Status::Held, 3));
    }

    #[test]
    fn missing_disclosure_record_is_detected() {
        assert_violation(&right(|records| records.truncate(15)), "does not exist");
    }

    #[test]
    fn record_with_wrong_key_request_or_version_is_detected() {
        assert_violation(&right(|records| records[19].protector = id(5).to_string()), "record 20");
        assert_violation(&right(|records| records[19].request = id(5).to_string()), "record 20");
        assert_violation(&right(|records| records[19].version = 2), "record 20");
        assert_violation(&right(|records| records[29].action = "escrow".to_owned()), "record 30");
    }

    #[test]
    fn repeated_disclosure_needs_its_own_record() {
        let mut builder = right(|_| {});
        builder.call(7, 8, disclose(1, 0), disclosed(1, 1, 2));
        assert_violation(&builder, "two responses share record 20");
    }

    #[test]
    fn response_before_its_record_is_detected() {
        let mut builder = right(|_| {});
        let head = Reply::AuditHead { sequence: 19, hash: String::new(), index: 1 };
        builder.call(5, 6, Call::AuditHead, ok(head));

        assert_violation(&builder, "the chain ended at record 19");
    }

    #[test]
    fn missing_audit_listing_gives_not_checked() {
        let mut builder = HistoryBuilder::new();
        builder.call(3, 4, disclose(1, 0), disclosed(1, 1, 2));

        let result = check(&History::new(&builder.events));
        assert!(matches!(result.status, Status::NotChecked { .. }));
    }
}
