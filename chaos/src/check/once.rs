//! Checks idempotency: each request ID takes effect at most once.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::chain::longest;
use super::index::{History, Write};
use super::life_cycle::is_life_cycle_action;
use super::verdict::CheckResult;
use crate::history::{Call, OpId, Reply};

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "a request that is sent again has one effect, and every receipt for it is the same";
    let mut result = CheckResult::new("once", claim, "request ids");

    for write in &history.writes {
        check_receipts(write, &mut result);
    }
    check_unique_effects(history, &mut result);
    check_first_disclosures(history, &mut result);
    check_success_records(history, &mut result);

    if result.checked == 0 {
        result.not_checked("there is no request".to_owned());
    }
    result
}

fn check_receipts(write: &Write<'_>, result: &mut CheckResult) {
    result.count();
    let Some(ack) = write.ack else { return };

    for call in &write.calls {
        let Some(Reply::Escrow { version, position, audit, sealed_digest }) = call.reply() else {
            continue;
        };

        let same = (*version, *position, *audit) == (ack.version, ack.position, ack.audit);
        if !same {
            let problem = format!(
                "two receipts for request {} differ: version {} at {}, and version {version} at {}",
                write.request, ack.version, ack.position.index, position.index
            );
            result.violate([ack.op, call.op], problem);
        }

        if sealed_digest != write.digest {
            let problem = format!("the receipt for {} names other sealed bytes", write.request);
            result.violate([call.op], problem);
        }
    }
}

/// One version of a volume.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VolumeVersion {
    volume: Uuid,
    version: u32,
}

/// Checks that no two requests created the same version of a volume or share an audit record.
fn check_unique_effects(history: &History<'_>, result: &mut CheckResult) {
    let mut versions: BTreeMap<VolumeVersion, OpId> = BTreeMap::new();
    let mut audits: BTreeMap<u64, OpId> = BTreeMap::new();
    for write in &history.writes {
        let Some(ack) = write.ack else { continue };

        let version = VolumeVersion { volume: write.volume, version: ack.version };
        if let Some(other) = versions.insert(version, ack.op) {
            let problem = format!(
                "two requests were both acknowledged as version {} of volume {}",
                ack.version, write.volume
            );
            result.violate([other, ack.op], problem);
        }

        if let Some(other) = audits.insert(ack.audit, ack.op) {
            result.violate([other, ack.op], format!("two requests share record {}", ack.audit));
        }
    }
}

fn check_first_disclosures(history: &History<'_>, result: &mut CheckResult) {
    let mut first_disclosures: BTreeMap<Uuid, OpId> = BTreeMap::new();
    for call in &history.calls {
        let Call::Disclose { request, .. } = call.call else { continue };
        let Some(Reply::Disclose { repeated, .. }) = call.reply() else { continue };
        if *repeated {
            continue;
        }

        result.count();
        if let Some(other) = first_disclosures.insert(*request, call.op) {
            let problem = format!("disclosure {request} was charged twice");
            result.violate([other, call.op], problem);
        }
    }
}

/// The action and the request ID of an audit record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AuditedRequest<'a> {
    action: &'a str,
    request: &'a str,
}

/// Checks that the audit log has at most one success record for each request.
fn check_success_records(history: &History<'_>, result: &mut CheckResult) {
    let Some(chain) = longest(history) else { return };

    let mut successes: BTreeMap<AuditedRequest<'_>, Vec<u64>> = BTreeMap::new();
    for record in chain.records {
        let counts = matches!(record.action.as_str(), "escrow" | "disclose" | "find")
            || is_life_cycle_action(&record.action);
        if record.outcome == "ok" && counts && !record.request.is_empty() {
            let key = AuditedRequest { action: &record.action, request: &record.request };
            let sequences = successes.entry(key).or_default();
            // Proposing a setting writes two consecutive records for one request: the proposal and
            // the proposed value. The record of the value does not count as a second effect.
            let is_value = record.action == "change-propose"
                && record.device.is_empty()
                && sequences.last().is_some_and(|last| last + 1 == record.sequence);
            if !is_value {
                sequences.push(record.sequence);
            }
        }
    }

    for (AuditedRequest { action, request }, records) in &successes {
        if let [first, second, ..] = records.as_slice() {
            let ops: Vec<_> = history
                .writes
                .iter()
                .filter(|write| write.request.to_string() == **request)
                .flat_map(Write::ops)
                .collect();
            let problem = format!(
                "the {action} of request {request} took effect more than once: records {first} \
                 and {second}"
            );
            result.violate(ops, problem);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        HistoryBuilder, assert_first_violation, disclose, disclosed, escrow, id, listing, receipt,
        record, unknown,
    };
    use super::super::verdict::Status;
    use super::*;

    fn valid_history() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, escrow(1, 0), unknown());
        builder.call(3, 4, escrow(1, 0), receipt(1, 1, 5));
        builder.call(5, 6, escrow(1, 0), receipt(1, 1, 5));
        builder.call(7, 8, disclose(1, 1), disclosed(1, 1, 6));

        let mut repeat = record(3, "disclose", id(0x3001), 1, 1);
        repeat.outcome = "repeated".to_owned();
        let records = vec![
            record(1, "escrow", id(0x1001), 1, 1),
            record(2, "disclose", id(0x3001), 1, 1),
            repeat,
        ];
        builder.call(9, 10, Call::AuditList, listing(records));
        builder
    }

    #[track_caller]
    fn assert_violation(builder: &HistoryBuilder, words: &str) {
        assert_first_violation(&check(&History::new(&builder.events)), words);
    }

    #[test]
    fn retry_with_the_same_receipt_passes() {
        let builder = valid_history();
        let result = check(&History::new(&builder.events));
        assert_eq!(result.status, Status::Held, "{result:?}");
    }

    #[test]
    fn retry_that_creates_another_version_is_detected() {
        let mut builder = valid_history();
        builder.call(20, 21, escrow(1, 0), receipt(1, 2, 9));
        assert_violation(&builder, "two receipts");
    }

    #[test]
    fn receipt_for_other_bytes_is_detected() {
        let mut builder = valid_history();
        builder.call(20, 21, escrow(2, 1), receipt(3, 2, 9));
        assert_violation(&builder, "other sealed bytes");
    }

    #[test]
    fn disclosure_charged_twice_is_detected() {
        let mut builder = valid_history();
        builder.call(20, 21, disclose(1, 1), disclosed(1, 1, 9));
        assert_violation(&builder, "charged twice");
    }

    #[test]
    fn life_cycle_command_with_two_records_is_detected() {
        let mut builder = valid_history();
        let records = (1..=4).map(|sequence| record(sequence, "device-lost", id(0x5001), 0, 0));
        builder.call(20, 21, Call::AuditList, listing(records.collect()));
        assert_violation(&builder, "more than once");
    }

    #[test]
    fn duplicate_success_records_are_detected_without_a_response() {
        let mut builder = valid_history();
        let records = (1..=4).map(|sequence| record(sequence, "escrow", id(0x1001), 1, 1));
        builder.call(20, 21, Call::AuditList, listing(records.collect()));
        assert_violation(&builder, "more than once");
    }
}
