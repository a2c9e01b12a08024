//! Checks liveness: a write is acknowledged soon after each fault is healed, and every server
//! catches up after the last heal.

use super::index::History;
use super::verdict::CheckResult;
use super::windows::windows;
use crate::history::{Call, Micros, Reply, seconds};

/// Time after a heal within which a write must be acknowledged.
pub(crate) const WRITE_AFTER_HEAL_TIMEOUT: Micros = 10_000_000;
/// Time after the last heal within which all servers must catch up.
pub(crate) const CATCH_UP_TIMEOUT: Micros = 60_000_000;

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "a write is acknowledged within 10 s of each heal, and every server catches up \
         within 60 s of the last";
    let mut result = CheckResult::new("live", claim, "heals and servers");

    let windows = windows(history);
    let heals: Vec<_> =
        windows.iter().filter(|window| window.healed && window.installed()).collect();
    let Some(last) = heals.iter().map(|window| window.to).max() else {
        result.not_applicable("no fault was healed");
        return result;
    };

    let acks = acks(history);
    let mut not_judged = 0_u64;
    for heal in &heals {
        let until = heal.to.saturating_add(WRITE_AFTER_HEAL_TIMEOUT);
        let next_ack = acks.get(acks.partition_point(|at| *at < heal.to));
        if next_ack.is_some_and(|at| *at <= until) {
            result.count();
            continue;
        }

        // No write was acknowledged in time. That is a violation only if no other fault was active,
        // the harness did not stall, a write was sent, and the run lasted until the timeout.
        let disturbed = windows
            .iter()
            .filter(|window| window.number != heal.number && window.may_have_effect())
            .any(|window| window.overlaps(heal.to, until));
        let was_write_sent = history.calls.iter().any(|call| {
            matches!(call.call, Call::Escrow { .. }) && call.at >= heal.to && call.at < until
        });
        let stalled = history.stalls.iter().any(|stall| stall.from < until && heal.to < stall.to);
        if disturbed || stalled || !was_write_sent || history.last < until {
            not_judged = not_judged.saturating_add(1);
            continue;
        }

        result.count();
        let problem = format!(
            "no write was acknowledged within 10 s of the heal of {} (fault {}) at {:.1} s",
            heal.kind,
            heal.number,
            seconds(heal.to)
        );
        result.violate([], problem);
    }

    if not_judged > 0 {
        let note = format!(
            "{not_judged} heals were followed by another fault, by no write, or by a harness stall"
        );
        result.notes.push(note);
    }

    check_caught_up(history, last, &mut result);
    result
}

fn check_caught_up(history: &History<'_>, healed_at: Micros, result: &mut CheckResult) {
    // A server has caught up when it reaches the highest log index that any server had applied
    // before the last heal.
    let target = history
        .samples
        .iter()
        .filter(|sample| sample.at <= healed_at)
        .filter_map(|sample| Some(sample.status.as_ref()?.applied))
        .max()
        .unwrap_or(0);
    let until = healed_at.saturating_add(CATCH_UP_TIMEOUT);
    let later_samples: Vec<_> = history
        .samples
        .iter()
        .filter(|sample| sample.at > healed_at && sample.at <= until)
        .collect();

    let mut nodes = history.final_nodes();
    if nodes.is_empty() {
        nodes = history.begin.map(|begin| begin.nodes.clone()).unwrap_or_default();
    }

    for node in nodes {
        result.count();
        let mut node_samples = later_samples.iter().filter(|sample| sample.node == node);
        let best =
            node_samples.clone().filter_map(|sample| Some(sample.status.as_ref()?.applied)).max();
        if best.is_some_and(|applied| applied >= target) {
            continue;
        }

        if node_samples.next().is_none() {
            result.not_checked(format!("node {node} was not sampled after the last heal"));
            continue;
        }

        let problem = format!(
            "node {node} did not catch up within 60 s of the last heal: at index {} of {target}",
            best.map_or_else(|| "nothing".to_owned(), |applied| applied.to_string())
        );
        result.violate([], problem);
    }
}

/// Returns the sorted acknowledgement times of all writes.
fn acks(history: &History<'_>) -> Vec<Micros> {
    let mut acks: Vec<_> = history
        .calls
        .iter()
        .filter_map(|call| call.ok())
        .filter(|success| matches!(success.reply, Reply::Escrow { .. }))
        .map(|success| success.at)
        .collect();
    acks.sort_unstable();
    acks
}

#[cfg(test)]
mod tests {
    use super::super::testing::{HistoryBuilder, escrow, receipt, unknown};
    use super::super::verdict::Status;
    use super::*;

    const SECOND: Micros = 1_000_000;

    /// Builds a history with a fault from 10 s to 20 s, followed by a write that is acknowledged at
    /// `answered` (or has an unknown outcome). Node 3 is at `index` at 50 s.
    fn run(answered: Option<Micros>, index: u64) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.call(SECOND, 2 * SECOND, escrow(1, 0), receipt(1, 1, 1));
        builder.fault(1, "kill", &[1], 10 * SECOND, 20 * SECOND);
        builder.sample(15 * SECOND, 2, 1, true, 7, "");
        match answered {
            Some(at) => builder.call(at - SECOND, at, escrow(2, 1), receipt(2, 2, 2)),
            None => builder.call(21 * SECOND, 25 * SECOND, escrow(2, 1), unknown()),
        };
        for node in [1, 2, 3] {
            let index = if node == 3 { index } else { 9 };
            builder.sample(50 * SECOND, node, 1, true, index, "");
        }
        builder
    }

    fn result(builder: &HistoryBuilder) -> CheckResult {
        check(&History::new(&builder.events))
    }

    #[test]
    fn prompt_write_and_catch_up_after_heal_pass() {
        assert_eq!(result(&run(Some(29 * SECOND), 7)).status, Status::Held);
    }

    #[test]
    fn no_write_within_ten_seconds_is_detected() {
        for answered in [None, Some(30_500_000)] {
            let result = result(&run(answered, 7));
            assert!(result.violations[0].what.contains("within 10 s of the heal"), "{result:?}");
        }
    }

    #[test]
    fn heal_followed_by_another_fault_is_not_judged() {
        let mut builder = run(None, 7);
        builder.fault(2, "pause", &[2], 24 * SECOND, 26 * SECOND);

        let result = result(&builder);
        let late = "within 10 s of the heal of kill";
        assert!(
            !result.violations.iter().any(|violation| violation.what.contains(late)),
            "{result:?}"
        );
        assert!(result.notes[0].contains("2 heals"), "{result:?}");
    }

    #[test]
    fn heal_during_a_harness_stall_is_not_judged() {
        let mut builder = run(None, 7);
        builder.call(21 * SECOND, 30 * SECOND, escrow(3, 1), unknown());
        assert_eq!(result(&builder).status, Status::Held);
    }

    #[test]
    fn server_that_does_not_catch_up_is_detected() {
        let result = result(&run(Some(22 * SECOND), 6));
        assert!(result.violations[0].what.contains("node 3 did not catch up"), "{result:?}");
    }
}
