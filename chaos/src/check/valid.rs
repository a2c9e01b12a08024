//! Checks that a run is valid: the load before the first fault was sufficient, every selected fault
//! was observed to take effect, and the history is complete.

use super::index::History;
use super::verdict::CheckResult;
use super::windows::windows;
use crate::history::{Micros, seconds};

/// Minimum rate of acknowledged operations before the first fault. A lower load does not expose
/// races.
pub const MIN_OPS_PER_SECOND: f64 = 100.0;
/// Minimum interval over which the load is measured.
const MIN_LOAD_WINDOW: Micros = 1_000_000;

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim =
        "the run had enough load, every chosen fault took effect, and its history is complete";
    let mut result = CheckResult::new("valid", claim, "conditions");

    for problem in &history.problems {
        result.violate([], format!("the history is damaged: {problem}"));
    }
    result.require(history.begin.is_some(), &[], || "the history has no begin event".to_owned());
    result.require(history.end.is_some(), &[], || {
        "the run was cut off: there is no last line".to_owned()
    });

    for stall in &history.stalls {
        let problem = format!(
            "the harness itself stalled between {:.1} s and {:.1} s: the machine is too busy for \
             it",
            seconds(stall.from),
            seconds(stall.to)
        );
        result.violate([], problem);
    }

    let windows = windows(history);
    let chosen_kinds = history.begin.map(|begin| begin.faults.as_slice()).unwrap_or_default();
    for kind in chosen_kinds {
        let took_effect = windows.iter().any(|window| window.kind == *kind && window.installed());
        result.require(took_effect, &[], || format!("the chosen fault {kind} never took effect"));
    }

    check_load(history, windows.first().map(|window| window.from), &mut result);
    result
}

fn check_load(history: &History<'_>, first_fault: Option<Micros>, result: &mut CheckResult) {
    let end = first_fault.or_else(|| history.final_from()).unwrap_or(history.last);
    let answers = history.calls.iter().filter_map(|call| Some(call.ok()?.at));
    let answer_count = answers.clone().filter(|at| *at < end).count();
    let from = answers.min().unwrap_or(end).min(end);
    let time = end.saturating_sub(from);
    if time < MIN_LOAD_WINDOW {
        result.require(false, &[], || {
            "there was less than a second of load before the first fault".to_owned()
        });
        return;
    }

    let rate = f64::from(u32::try_from(answer_count).unwrap_or(u32::MAX)) / seconds(time);
    result.notes.push(format!("{rate:.0} acknowledged operations a second before the first fault"));
    result.require(rate >= MIN_OPS_PER_SECOND, &[], || {
        format!(
            "{rate:.0} acknowledged operations a second before the first fault, \
             {MIN_OPS_PER_SECOND:.0} are required"
        )
    });
}

#[cfg(test)]
mod tests {
    use super::super::testing::{DEVICE, HistoryBuilder, assert_first_violation, id, ok};
    use super::super::verdict::{Judgement, Status};
    use super::*;
    use crate::check::check_events;
    use crate::history::{Call, Effect, Event, Reply};

    const SECOND: Micros = 1_000_000;

    /// Builds a history of two seconds at `rate` operations per second, followed by a fault of
    /// `kind`. The selected fault is "pause".
    fn run(rate: u64, kind: &str) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        if let Some(Event::Begin(begin)) = builder.events.first_mut() {
            begin.faults = vec!["pause".to_owned()];
        }

        for number in 0..2 * rate {
            let at = number * SECOND / rate;
            let call = Call::Report { request: id(number.into()), device: DEVICE };
            builder.call(at, at + 1, call, ok(Reply::Report));
        }

        builder.fault(1, kind, &[1], 2 * SECOND, 3 * SECOND);
        builder.events.push(Event::End { at: 4 * SECOND });
        builder
    }

    #[track_caller]
    fn assert_violation(builder: &HistoryBuilder, words: &str) {
        assert_first_violation(&check(&History::new(&builder.events)), words);
    }

    #[test]
    fn run_with_enough_load_and_all_faults_is_valid() {
        let builder = run(101, "pause");
        let result = check(&History::new(&builder.events));
        assert_eq!(result.status, Status::Held, "{result:?}");
    }

    #[test]
    fn insufficient_load_is_detected() {
        assert_violation(&run(98, "pause"), "98 acknowledged operations a second");
    }

    #[test]
    fn selected_fault_without_effect_is_detected() {
        assert_violation(&run(101, "kill"), "pause never took effect");

        let mut builder = run(101, "pause");
        for event in &mut builder.events {
            if let Event::Fault(fault) = event {
                fault.effect = Effect::Indeterminate { why: String::new() };
            }
        }
        assert_violation(&builder, "pause never took effect");
    }

    #[test]
    fn truncated_or_corrupt_history_is_detected() {
        let mut builder = run(101, "pause");
        builder.events.pop();
        assert_violation(&builder, "cut off");

        let mut builder = run(101, "pause");
        let first = builder.events[2].clone();
        builder.events.push(first);
        assert_violation(&builder, "ends twice");

        let mut builder = run(101, "pause");
        builder.events.remove(0);
        assert_violation(&builder, "no begin event");
    }

    #[test]
    fn harness_stall_is_detected() {
        let mut builder = run(101, "pause");
        let call = Call::Report { request: id(1), device: DEVICE };
        builder.call(SECOND, 8 * SECOND, call, ok(Reply::Report));

        assert_violation(&builder, "stalled between 1.0 s and 8.0 s");
    }

    #[test]
    fn invalid_run_is_neither_green_nor_red() {
        let verdict = check_events(&run(50, "pause").events);
        assert_eq!(verdict.judgement, Judgement::Invalid);
        assert!(verdict.reasons.iter().any(|reason| reason.starts_with("valid: 50")));
    }
}
