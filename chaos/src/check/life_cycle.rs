//! Checks that every acknowledged life-cycle command has its own audit record, and that an
//! acknowledged lost mark is in force. The `once` checker rules out a second record.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::chain::longest;
use super::index::{History, Success};
use super::verdict::CheckResult;
use crate::history::{Audit, Call, LifeCycleCommand, Micros, OpId, Reply};

/// The actions of the commands that the second administrator approves.
const APPROVED_ACTIONS: [&str; 6] = [
    "deletion-schedule",
    "device-found",
    "device-unmerge",
    "hold-lift",
    "mode-change",
    "user-assign",
];

/// The other actions that the life-cycle client causes.
const DIRECT_ACTIONS: [&str; 9] = [
    "change-approve",
    "change-propose",
    "deletion-cancel",
    "device-lost",
    "device-merge",
    "device-retire",
    "device-return",
    "hold-place",
    "user-remove",
];

/// Returns whether the life-cycle client causes audit records with this action.
pub(crate) fn is_life_cycle_action(action: &str) -> bool {
    APPROVED_ACTIONS.contains(&action) || DIRECT_ACTIONS.contains(&action)
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "every acknowledged life-cycle command has its own audit record, and no key of a \
         lost device is disclosed without an approval";
    let mut result = CheckResult::new("life-cycle", claim, "commands and disclosures");
    if !history.calls.iter().any(|call| matches!(call.call, Call::LifeCycle { .. })) {
        result.not_applicable("no life-cycle command was sent");
        return result;
    }

    check_lost_marks(history, &mut result);
    match longest(history) {
        Some(chain) => {
            check_records(history, &chain.records, &mut result);
            check_approvals(&chain.records, &mut result);
        }
        None => result.not_checked("the audit log could not be read".to_owned()),
    }

    if result.checked == 0 {
        result.not_checked("no life-cycle command was acknowledged".to_owned());
    }
    result
}

/// The successful searches of a run. Each search response names its audit record, so the searches
/// show how long the audit log was at a given time.
pub(super) struct Searches {
    /// Sorted by completion time. Each entry holds the highest sequence number among the searches
    /// that had completed by that time.
    completed: Vec<DatedRecord>,
    /// Sorted by invocation time. Each entry holds the lowest sequence number among the searches
    /// that were invoked at that time or later.
    invoked: Vec<DatedRecord>,
}

/// A point in time, and the sequence number of an audit record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DatedRecord {
    at: Micros,
    sequence: u64,
}

/// The sequence numbers of the audit records that enclose a call's record.
pub(super) struct RecordBounds {
    pub(super) before: u64,
    pub(super) after: u64,
}

impl Searches {
    pub(super) fn new(history: &History<'_>) -> Self {
        let mut completed = Vec::new();
        let mut invoked = Vec::new();
        for call in &history.calls {
            if let Some(Success { at, reply: Reply::Find { audit, .. } }) = call.ok() {
                completed.push(DatedRecord { at, sequence: *audit });
                invoked.push(DatedRecord { at: call.at, sequence: *audit });
            }
        }
        completed.sort_unstable();

        // Replace each sequence number by the running maximum.
        let mut highest = 0;
        for record in &mut completed {
            highest = highest.max(record.sequence);
            record.sequence = highest;
        }

        // `history.calls` is in invocation order, so `invoked` is already sorted. Replace each
        // sequence number by the running minimum, starting from the end.
        let mut lowest = u64::MAX;
        for record in invoked.iter_mut().rev() {
            lowest = lowest.min(record.sequence);
            record.sequence = lowest;
        }

        Self { completed, invoked }
    }

    /// Returns exclusive bounds for the sequence number of a record that was written between the
    /// times `from` and `to`.
    pub(super) fn record_bounds(&self, from: Micros, to: Micros) -> RecordBounds {
        let before = self
            .completed
            .partition_point(|record| record.at < from)
            .checked_sub(1)
            .and_then(|index| self.completed.get(index))
            .map_or(0, |record| record.sequence);

        let next_index = self.invoked.partition_point(|record| record.at <= to);
        let after = self.invoked.get(next_index).map_or(u64::MAX, |record| record.sequence);

        RecordBounds { before, after }
    }
}

/// Matches each acknowledged command with an audit record that was written during its call. The
/// history lacks the commands' request IDs, so records are matched by action and time. This is
/// sufficient because a single client sends all commands, one at a time.
fn check_records(history: &History<'_>, records: &[&Audit], result: &mut CheckResult) {
    let mut unmatched: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for record in records.iter().filter(|record| is_life_cycle_action(&record.action)) {
        // A proposal of a change that is already pending is recorded as repeated.
        if matches!(record.outcome.as_str(), "ok" | "repeated") {
            unmatched.entry(record.action.as_str()).or_default().insert(record.sequence);
        }
    }

    let searches = Searches::new(history);
    for call in &history.calls {
        let Call::LifeCycle { command } = call.call else { continue };
        let Some(Success { at: end, reply: Reply::LifeCycle { pending } }) = call.ok() else {
            continue;
        };

        let action = if *pending { "change-propose" } else { command.action() };
        let RecordBounds { before, after } = searches.record_bounds(call.at, end);
        let candidates = unmatched.entry(action).or_default();
        let record = candidates
            .range(before.saturating_add(1)..)
            .next()
            .copied()
            .filter(|sequence| *sequence < after);
        if let Some(sequence) = record {
            candidates.remove(&sequence);
        }

        result.require(record.is_some(), &[call.op], || {
            format!("{command:?} was acknowledged, and has no {action} record of its own")
        });
    }
}

/// Checks that each approval record for a device directly follows the record of the command that
/// was approved. An approved erasure only starts a waiting period, so its record is
/// `deletion-schedule`.
fn check_approvals(records: &[&Audit], result: &mut CheckResult) {
    for (released, approval) in records.iter().zip(records.iter().skip(1)) {
        if approval.action == "change-approve"
            && approval.outcome == "ok"
            && !approval.device.is_empty()
        {
            let is_applied = released.outcome == "ok"
                && (APPROVED_ACTIONS.contains(&released.action.as_str())
                    || released.action == "device-merge")
                && released.device == approval.device;
            result.require(is_applied, &[], || {
                format!("the approval in record {} follows no approved command", approval.sequence)
            });
        }
    }
}

/// The call that marked a device as lost.
struct LostMark {
    op: OpId,
    acknowledged_at: Micros,
}

/// Checks that no disclosure succeeds between an acknowledged lost mark and the next attempt to
/// remove it. The workload never obtains an approval for a disclosure.
fn check_lost_marks(history: &History<'_>, result: &mut CheckResult) {
    let devices: BTreeMap<Uuid, Uuid> =
        history.writes.iter().map(|write| (write.protector, write.device)).collect();
    let mut lost_marks: BTreeMap<Uuid, LostMark> = BTreeMap::new();
    let mut refusals = 0_u64;

    for call in &history.calls {
        match call.call {
            Call::LifeCycle { command: LifeCycleCommand::MarkLost(device) } => {
                if let Some(success) = call.ok() {
                    lost_marks
                        .insert(*device, LostMark { op: call.op, acknowledged_at: success.at });
                }
            }
            Call::LifeCycle { command: LifeCycleCommand::MarkFound(device) } => {
                lost_marks.remove(device);
            }
            Call::Disclose { protector, .. } => {
                let Some(device) = devices.get(protector) else { continue };
                let Some(mark) = lost_marks.get(device) else { continue };
                if mark.acknowledged_at >= call.at {
                    continue;
                }

                refusals = refusals.saturating_add(u64::from(call.refused().is_some()));
                result.require(call.ok().is_none(), &[mark.op, call.op], || {
                    format!("key {protector} of a lost device was disclosed without an approval")
                });
            }
            _ => {}
        }
    }

    result.notes.push(format!("{refusals} disclosures of a lost device's key were refused"));
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        DEVICE, HistoryBuilder, assert_first_violation, at_index, disclose, disclosed, escrow, id,
        listing, ok, receipt, record, refused, unknown,
    };
    use super::super::verdict::Status;
    use super::*;
    use crate::history::Outcome;

    const ACTIONS: [&str; 4] = ["device-lost", "change-propose", "device-found", "change-approve"];

    fn send(builder: &mut HistoryBuilder, at: Micros, command: LifeCycleCommand, pending: bool) {
        builder.call(at, at + 1, Call::LifeCycle { command }, ok(Reply::LifeCycle { pending }));
    }

    fn list(builder: &mut HistoryBuilder, actions: &[&str]) {
        let records = (1_u64..).zip(actions).map(|(at, action)| record(at, action, id(0), 0, 0));
        builder.call(90, 91, Call::AuditList, listing(records.collect()));
    }

    /// Builds a history in which a device is lost, its key is requested, and it is found.
    fn lost_and_found(while_lost: Outcome, actions: &[&str]) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, escrow(1, 0), receipt(1, 1, 5));
        send(&mut builder, 10, LifeCycleCommand::MarkLost(DEVICE), false);
        builder.call(20, 21, disclose(1, 1), while_lost);
        send(&mut builder, 30, LifeCycleCommand::MarkFound(DEVICE), true);
        send(&mut builder, 40, LifeCycleCommand::Approve(1), false);
        builder.call(50, 51, disclose(1, 1), disclosed(1, 1, 9));
        list(&mut builder, actions);
        builder
    }

    fn checked(builder: &HistoryBuilder) -> CheckResult {
        check(&History::new(&builder.events))
    }

    #[test]
    fn recorded_commands_and_a_refused_disclosure_pass() {
        let result = checked(&lost_and_found(refused("APPROVAL_REQUIRED"), &ACTIONS));
        assert_eq!((&result.status, result.checked), (&Status::Held, 5), "{result:?}");
    }

    #[test]
    fn disclosure_under_a_lost_mark_is_detected() {
        let result = checked(&lost_and_found(disclosed(1, 1, 7), &ACTIONS));
        assert_first_violation(&result, "without an approval");
    }

    #[test]
    fn unacknowledged_mark_requires_nothing() {
        let mut builder = lost_and_found(unknown(), &ACTIONS);
        let command = LifeCycleCommand::MarkLost(DEVICE);
        builder.call(60, 61, Call::LifeCycle { command }, unknown());
        builder.call(70, 71, disclose(1, 1), disclosed(1, 1, 11));

        assert_eq!(checked(&builder).status, Status::Held);
    }

    #[test]
    fn each_missing_record_is_detected() {
        let words = ["no device-lost", "no change-propose", "no approved", "no change-approve"];
        for (index, words) in words.into_iter().enumerate() {
            let mut actions = ACTIONS;
            actions[index] = "find";
            assert_first_violation(&checked(&lost_and_found(unknown(), &actions)), words);
        }
    }

    #[test]
    fn two_commands_cannot_share_a_record() {
        let mut builder = lost_and_found(unknown(), &ACTIONS);
        send(&mut builder, 60, LifeCycleCommand::MarkLost(DEVICE), false);

        assert_first_violation(&checked(&builder), "no device-lost record");
    }

    #[test]
    fn record_from_before_or_after_the_call_does_not_count() {
        for (place, is_held) in [(0, false), (2, true), (4, false)] {
            let mut builder = HistoryBuilder::new();
            for (at, audit) in [(1, 2), (20, 4)] {
                let reply = Reply::Find { keys: vec![], audit, position: at_index(audit) };
                let find = Call::Find { request: id(1), query: String::new() };
                builder.call(at, at + 1, find, ok(reply));
            }
            send(&mut builder, 10, LifeCycleCommand::Retire(DEVICE), false);

            let mut actions = ["find"; 5];
            actions[place] = "device-retire";
            list(&mut builder, &actions);

            assert_eq!(checked(&builder).status == Status::Held, is_held, "{place}");
        }
    }
}
