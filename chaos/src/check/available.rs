//! Checks availability: while any one server or one shared dependency is faulty, escrow and
//! disclosure through the other servers are never interrupted for longer than the fault's bound.
//!
//! The portal is checked separately, using the disclosures of clients that fail over like a
//! browser.
//!
//! An outage begins when an operation is invoked, or at the last response if an operation is
//! already pending, and ends with the next response. Only operations that may go to a server other
//! than the faulty one count. A refusal counts as a response.

use serde::Serialize;

use super::index::{History, Interval, Record};
use super::verdict::CheckResult;
use super::windows::{FaultWindow, windows};
use crate::history::{Call, Micros, SAFE_STOP, seconds};

/// Time allowed for the cluster to recover from another fault. Also the bound for a fault kind that
/// is no longer in the catalogue.
const RECOVERY_WINDOW: Micros = 5_000_000;
/// The longest outage that is allowed after a server was stopped because the cluster's status said
/// that stopping it was safe. The bound applies even if another fault is active.
const SAFE_STOP_BOUND: Micros = 10_000_000;

/// Returns the catalogue's outage bound for a fault kind, or `None` if the fault affects several
/// servers.
pub(crate) fn bound(kind: &str) -> Option<Micros> {
    if kind == SAFE_STOP {
        return Some(SAFE_STOP_BOUND);
    }

    let Some(kind) = crate::fault::find_kind(kind) else { return Some(RECOVERY_WINDOW) };
    kind.bound.map(|seconds| seconds.saturating_mul(1_000_000))
}

/// An outage: an interval without a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Gap {
    /// The operation class: "escrow", "disclose" or "portal".
    pub what: &'static str,
    /// Start of the outage.
    pub from: Micros,
    /// End of the outage.
    pub to: Micros,
    /// Number of the fault that was active.
    pub fault: u64,
    /// Kind of that fault.
    pub kind: String,
}

impl Gap {
    pub(crate) const fn length(&self) -> Micros {
        self.to.saturating_sub(self.from)
    }
}

const CLASSES: [&str; 3] = ["escrow", "disclose", "portal"];

fn is_in_class(record: &Record<'_>, class: &str) -> bool {
    match record.call {
        Call::Escrow { .. } => class == "escrow",
        Call::Disclose { .. } => class == "disclose" || (class == "portal" && record.browser),
        _ => false,
    }
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "with any one server faulty, escrow, disclosure and the portal through the others \
         never stop for longer than the bound";
    let mut result = CheckResult::new("available", claim, "outages measured");

    let gaps = gaps(history);
    for gap in &gaps {
        result.count();
        let Some(limit) = bound(&gap.kind) else { continue };
        if gap.length() > limit {
            let problem = format!(
                "{} was unavailable for {:.1} s from {:.1} s on while {} (fault {}) hit one \
                 server; at most {:.0} s are allowed",
                gap.what,
                seconds(gap.length()),
                seconds(gap.from),
                gap.kind,
                gap.fault,
                seconds(limit)
            );
            result.violate([], problem);
        }
    }

    for class in CLASSES {
        let longest_gap =
            gaps.iter().filter(|gap| gap.what == class).max_by_key(|gap| gap.length());
        if let Some(gap) = longest_gap {
            let length = seconds(gap.length());
            result.notes.push(format!("longest for {class}: {length:.2} s, during {}", gap.kind));
        }
    }

    let has_single_server_fault =
        windows(history).iter().any(|window| window.installed() && window.nodes.len() <= 1);
    if !has_single_server_fault {
        result.not_applicable("no fault hit exactly one server");
    } else if result.checked == 0 {
        result.not_applicable("every single-server fault overlapped another fault");
    }
    result
}

/// Returns the longest outage of each operation class during each single-server fault.
pub(crate) fn gaps(history: &History<'_>) -> Vec<Gap> {
    let windows = windows(history);
    let end = history.final_from().unwrap_or(history.last);

    let mut gaps = Vec::new();
    for window in windows.iter().filter(|window| window.installed()) {
        if bound(&window.kind).is_none() {
            continue;
        }

        let faulty = match window.nodes[..] {
            // The fault hit a dependency that the servers share.
            [] => None,
            [faulty] => Some(faulty),
            _ => continue,
        };

        for Interval { from, to } in single_fault_intervals(history, window, &windows, end) {
            // Select the calls that overlap this interval first. Otherwise the whole history would
            // be sorted for each fault, which would take quadratic time.
            let overlapping_calls: Vec<_> = history
                .calls
                .iter()
                .filter(|call| call.at <= to && call.returned.is_none_or(|end| end.at >= from))
                .collect();

            for class in CLASSES {
                let calls: Vec<_> = overlapping_calls
                    .iter()
                    .copied()
                    .filter(|call| is_in_class(call, class))
                    .filter(|call| faulty.is_none() || call.node != faulty)
                    .collect();
                if let Some(Interval { from, to }) = longest_outage(&calls, from, to) {
                    let kind = window.kind.clone();
                    gaps.push(Gap { what: class, from, to, fault: window.number, kind });
                }
            }
        }
    }

    gaps
}

/// Returns the parts of a fault window in which no other server was faulty and the harness was not
/// stalled.
fn single_fault_intervals(
    history: &History<'_>,
    window: &FaultWindow,
    windows: &[FaultWindow],
    end: Micros,
) -> Vec<Interval> {
    let mut parts = vec![Interval { from: window.from, to: window.to.min(end) }];

    for other in windows {
        if other.number == window.number || !other.may_have_effect() || !excuses(other, window) {
            continue;
        }

        // The effects of another fault may last until the cluster has recovered from it.
        let recovered_at = other.to.saturating_add(RECOVERY_WINDOW);
        parts = subtract(parts, Interval { from: other.from, to: recovered_at });
    }

    for stall in &history.stalls {
        parts = subtract(parts, *stall);
    }

    parts
}

/// Returns whether the `other` fault excuses an outage during `window`.
fn excuses(other: &FaultWindow, window: &FaultWindow) -> bool {
    // If the status permitted a stop, the cluster must stay available despite all other faults, so
    // none of them is an excuse. A permitted stop itself excuses only the faults that it overlaps.
    // Any other fault is an excuse if it hit different servers.
    match (window.kind.as_str(), other.kind.as_str()) {
        (SAFE_STOP, _) => false,
        (_, SAFE_STOP) => other.overlaps(window.from, window.to),
        _ => other.nodes != window.nodes,
    }
}

/// Returns the non-empty intervals that remain of `parts` without `excluded`.
fn subtract(parts: Vec<Interval>, excluded: Interval) -> Vec<Interval> {
    let mut remainder = Vec::new();
    for part in parts {
        if excluded.to <= part.from || part.to <= excluded.from {
            remainder.push(part);
        } else {
            remainder.push(Interval { from: part.from, to: excluded.from });
            remainder.push(Interval { from: excluded.to, to: part.to });
        }
    }

    remainder.retain(|part| part.from < part.to);
    remainder
}

/// Returns the longest interval between `from` and `to` with a pending operation and no response.
fn longest_outage(calls: &[&Record<'_>], from: Micros, to: Micros) -> Option<Interval> {
    let mut ends: Vec<_> = calls
        .iter()
        .filter(|call| call.ok().is_some() || call.refused().is_some())
        .filter_map(|call| Some(call.returned?.at))
        .filter(|at| *at > from)
        .collect();
    ends.sort_unstable();

    let mut starts: Vec<_> = calls.iter().map(|call| call.at).collect();
    starts.sort_unstable();

    // Examine each interval between two consecutive responses, from `last` to `end`. If an
    // operation was pending at `last`, the outage starts there. Otherwise it starts with the next
    // invocation.
    let mut best: Option<Interval> = None;
    let mut last = from;
    for end in ends.into_iter().map(|end| end.min(to)).chain([to]) {
        let next = starts.get(starts.partition_point(|at| *at < last)).copied().unwrap_or(to);
        // `has_pending_call` scans all calls. Skip it if even the whole interval is no longer than
        // the longest outage so far, which is the usual case.
        let upper = end.saturating_sub(last);
        if best.is_none_or(|best| upper > best.length()) {
            let start = if has_pending_call(calls, last) { last } else { next.min(end) };
            if start < end && best.is_none_or(|best| end - start > best.length()) {
                best = Some(Interval { from: start, to: end });
            }
        }

        last = last.max(end);
        if end >= to {
            break;
        }
    }

    best
}

/// Returns whether an operation was already pending at the given time.
fn has_pending_call(calls: &[&Record<'_>], time: Micros) -> bool {
    calls.iter().any(|call| call.at <= time && call.returned.is_none_or(|end| end.at > time))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{
        HistoryBuilder, disclose, disclosed, escrow, receipt, refused, unknown,
    };
    use super::super::verdict::Status;
    use super::*;

    const SECOND: Micros = 1_000_000;

    /// Builds a history in which node 1 is faulty from 10 s to 40 s. One escrow is acknowledged per
    /// second, except from `from` to `to`, when the outcomes are unknown.
    fn run(kind: &str, from: u64, to: u64) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.fault(1, kind, &[1], 10 * SECOND, 40 * SECOND);

        for second in 0..50 {
            let at = second * SECOND;
            let number = u128::from(second) + 1;
            let answer = if (from..to).contains(&second) {
                unknown()
            } else {
                receipt(number, 1, second + 1)
            };
            let node = [None, Some(2)][usize::from(second % 2 == 0)];
            builder.call_on(node, at, at + 900_000, escrow(number, 0), answer);
        }

        builder
    }

    fn result(builder: &HistoryBuilder) -> CheckResult {
        check(&History::new(&builder.events))
    }

    #[test]
    fn short_outage_passes_and_is_measured() {
        let result = result(&run("kill-follower", 20, 23));
        assert_eq!(result.status, Status::Held, "{result:?}");
        assert!(result.notes[0].starts_with("longest for escrow: 3.9"), "{:?}", result.notes);
    }

    #[test]
    fn long_outage_is_detected_anywhere_in_the_fault_window() {
        for (from, to) in [(20, 27), (9, 17), (32, 50)] {
            let result = result(&run("kill-follower", from, to));
            assert!(result.violations[0].what.contains("escrow was unavailable"), "{result:?}");
        }
    }

    #[test]
    fn portal_outage_is_detected_while_the_api_responds() {
        let mut builder = HistoryBuilder::new();
        builder.fault(1, "sealed", &[1], 10 * SECOND, 40 * SECOND);
        for second in 11..20 {
            let from = second * SECOND;
            let to = second * SECOND + 900_000;
            builder.call(from, to, disclose(1, 1), disclosed(1, 1, second));
            builder.call(from, to, disclose(2, 1), unknown());
            if let [.., crate::history::Event::Invoke(invoke), _] = &mut builder.events[..] {
                invoke.browser = true;
            }
        }
        builder.call(39 * SECOND, 40 * SECOND, disclose(1, 1), disclosed(1, 1, 40));

        let result = result(&builder);
        let [violation] = &result.violations[..] else { panic!("{result:?}") };
        assert!(violation.what.contains("portal was unavailable"), "{result:?}");
    }

    #[test]
    fn outage_during_a_harness_stall_is_ignored() {
        let mut builder = run("kill-follower", 20, 27);
        builder.call(20 * SECOND, 27 * SECOND, escrow(1000, 0), unknown());
        assert_eq!(result(&builder).status, Status::Held);
    }

    #[test]
    fn bound_comes_from_the_fault_catalogue() {
        assert_eq!((bound("kill-leader"), bound("kill-all")), (Some(5_000_000), None));
        assert_eq!(result(&run("hung-disk", 20, 27)).status, Status::Held);
        assert_eq!(result(&run("hung-disk", 20, 33)).status, Status::Violated);
    }

    #[test]
    fn responses_from_the_faulty_server_do_not_count() {
        let mut builder = run("kill-follower", 20, 27);
        for second in 20..27 {
            let at = second * SECOND;
            let number = u128::from(second) + 100;
            let answer = receipt(number, 1, second + 100);
            builder.call_on(Some(1), at, at + 1000, escrow(number, 0), answer);
        }

        assert_eq!(result(&builder).status, Status::Violated);
    }

    #[test]
    fn hung_operation_counts_from_the_last_response() {
        let mut builder = HistoryBuilder::new();
        builder.fault(1, "kill-follower", &[1], 10 * SECOND, 40 * SECOND);
        builder.call(11 * SECOND, 17 * SECOND, escrow(1, 0), receipt(1, 1, 1));
        builder.call(11 * SECOND, 11_500_000, escrow(2, 0), receipt(2, 1, 2));

        let result = result(&builder);
        assert!(result.violations[0].what.contains("5.5 s from 11.5 s on"), "{result:?}");
    }

    #[test]
    fn idle_time_is_not_an_outage() {
        let mut builder = HistoryBuilder::new();
        builder.fault(1, "kill-follower", &[1], 10 * SECOND, 40 * SECOND);
        for at in [5, 12, 38] {
            let from = at * SECOND;
            let to = (at + 1) * SECOND;
            builder.call(from, to, disclose(1, 1), disclosed(1, 1, at));
        }
        builder.call(20 * SECOND, 21 * SECOND, disclose(1, 1), refused("QUOTA_EXCEEDED"));

        let result = result(&builder);
        assert_eq!(result.status, Status::Held, "{result:?}");
    }

    #[test]
    fn permitted_stop_has_its_own_bound_despite_another_fault() {
        for (until, status) in [(28, Status::Held), (31, Status::Violated)] {
            let mut builder = run("delay", 20, until);
            builder.fault(2, SAFE_STOP, &[3], 19 * SECOND, 35 * SECOND);
            assert_eq!(result(&builder).status, status);
        }
    }

    #[test]
    fn overlapping_faults_on_different_servers_are_excluded() {
        let mut builder = run("kill-follower", 20, 27);
        builder.fault(2, "kill-follower", &[2], 19 * SECOND, 26 * SECOND);
        assert_eq!(result(&builder).status, Status::Held);

        let mut builder = HistoryBuilder::new();
        builder.fault(1, "kill-follower", &[1, 2], 10 * SECOND, 40 * SECOND);
        assert!(matches!(result(&builder).status, Status::NotApplicable { .. }));
    }
}
