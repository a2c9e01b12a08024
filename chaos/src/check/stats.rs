//! Statistics for a run's report: timeline, latency, outages and faults.

use std::collections::BTreeMap;

use serde::Serialize;

use super::available::{Gap, bound, gaps};
use super::index::{History, Record};
use super::windows::{FaultWindow, windows};
use crate::history::{Call, Micros, Outcome};

/// Operation kinds, as the timeline shows them.
pub const KINDS: [&str; 8] =
    ["escrow", "find", "disclose", "report", "read", "audit", "life cycle", "network unlock"];

/// Returns the index of a call's kind in [`KINDS`].
pub(crate) const fn kind_index(call: &Call) -> usize {
    match call {
        Call::Escrow { .. } => 0,
        Call::Find { .. } => 1,
        Call::Disclose { .. } => 2,
        Call::Report { .. } => 3,
        Call::ReadDevice { .. } | Call::ReadDeviceStale { .. } => 4,
        Call::AuditHead | Call::AuditList => 5,
        Call::LifeCycle { .. } => 6,
        Call::Unlock { .. } => 7,
    }
}

/// Operation counts for one second of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct SecondCounts {
    /// Acknowledged operations for each of [`KINDS`].
    pub ok: [u32; KINDS.len()],
    pub refused: u32,
    /// Operations with an unknown outcome.
    pub unknown: u32,
}

/// Latency of acknowledged operations in microseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Latency {
    /// "before", "during" or "after" the faults.
    pub part: &'static str,
    /// "escrow", or "all".
    pub what: &'static str,
    /// Number of operations.
    pub count: u64,
    /// Median.
    pub p50: Micros,
    /// 99th percentile.
    pub p99: Micros,
    pub max: Micros,
}

/// Distribution of a set of durations, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Distribution {
    /// Number of durations.
    pub count: u64,
    /// Median.
    pub p50: Micros,
    /// 99th percentile.
    pub p99: Micros,
    pub max: Micros,
}

impl Distribution {
    fn from_durations(mut times: Vec<Micros>) -> Self {
        times.sort_unstable();
        let duration_at_per_mille = |per_mille: usize| {
            let last = times.len().saturating_sub(1);
            times.get(last.saturating_mul(per_mille) / 1000).copied().unwrap_or(0)
        };
        Self {
            count: times.len() as u64,
            p50: duration_at_per_mille(500),
            p99: duration_at_per_mille(990),
            max: duration_at_per_mille(1000),
        }
    }
}

/// Injection counts and outages for one fault kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FaultCount {
    /// Faults that were observed to take effect.
    pub installed: u64,
    /// Faults that were not attempted.
    pub skipped: u64,
    /// Faults whose effect is unknown.
    pub indeterminate: u64,
    /// Longest allowed outage of escrow and disclosure, in microseconds; `None` if the fault
    /// affects several servers.
    pub bound: Option<Micros>,
    /// Longest escrow outage on the other servers while only one server was faulty.
    pub escrow: Option<Micros>,
    /// Longest disclosure outage on the other servers while only one server was faulty.
    pub disclose: Option<Micros>,
    /// Distribution, over the faults, of the longest interval without an acknowledged escrow while
    /// the fault was active, for any client and any server.
    pub write_gaps: Distribution,
}

/// Statistics of a run.
#[derive(Debug, Clone, Default, Serialize)]
pub struct RunStats {
    /// Duration of the run, in microseconds.
    pub length: Micros,
    /// Operations by outcome: ok, refused, unknown.
    pub outcomes: [u64; 3],
    /// Refusals by reason.
    pub refusals: BTreeMap<String, u64>,
    /// The timeline, with one entry per second.
    pub seconds: Vec<SecondCounts>,
    /// Start time and name of each phase.
    pub phases: Vec<(Micros, String)>,
    pub faults: Vec<FaultWindow>,
    /// Faults by kind.
    pub counts: BTreeMap<String, FaultCount>,
    /// The longest outages during single-server faults, longest first.
    pub gaps: Vec<Gap>,
    /// The longest intervals without an acknowledged escrow, with or without a fault, longest
    /// first.
    pub pauses: Vec<(Micros, Micros)>,
    /// Latency before, during and after the faults.
    pub latency: Vec<Latency>,
}

/// Maximum number of gaps and of pauses in the report.
const MAX_REPORTED_GAPS: usize = 20;

pub(crate) fn compute_figures(history: &History<'_>) -> RunStats {
    let faults = windows(history);
    let mut figures = RunStats {
        length: history.last,
        phases: history.phases.iter().map(|phase| (phase.at, phase.name.to_owned())).collect(),
        pauses: longest_pauses(history),
        latency: compute_latencies(history, &faults),
        ..RunStats::default()
    };

    let seconds = usize::try_from(history.last / 1_000_000).unwrap_or(0).saturating_add(1);
    // Limit the allocation in case the history contains a bogus timestamp.
    figures.seconds = vec![SecondCounts::default(); seconds.min(200_000)];
    for call in &history.calls {
        count_call(call, &mut figures);
    }

    let acks = ack_times(history);
    let mut write_gaps: BTreeMap<String, Vec<Micros>> = BTreeMap::new();
    for fault in &faults {
        let count = figures.counts.entry(fault.kind.clone()).or_default();
        count.bound = bound(&fault.kind);
        match fault.effect {
            "installed" => count.installed = count.installed.saturating_add(1),
            "skipped" => count.skipped = count.skipped.saturating_add(1),
            _ => count.indeterminate = count.indeterminate.saturating_add(1),
        }
        if fault.installed() {
            let gap = longest_write_gap(&acks, fault);
            write_gaps.entry(fault.kind.clone()).or_default().push(gap);
        }
    }

    figures.gaps = gaps(history);
    for (kind, count) in &mut figures.counts {
        let longest_gap_of = |class| {
            figures
                .gaps
                .iter()
                .filter(|gap| gap.kind == *kind && gap.what == class)
                .map(Gap::length)
                .max()
        };
        count.escrow = longest_gap_of("escrow");
        count.disclose = longest_gap_of("disclose");
        count.write_gaps =
            Distribution::from_durations(write_gaps.remove(kind).unwrap_or_default());
    }

    figures.gaps.sort_by_key(|gap| std::cmp::Reverse(gap.length()));
    figures.gaps.truncate(MAX_REPORTED_GAPS);
    figures.faults = faults;
    figures
}

fn count_call(call: &Record<'_>, figures: &mut RunStats) {
    let second = call.returned.map_or(call.at, |completion| completion.at) / 1_000_000;
    let counts = usize::try_from(second).ok().and_then(|index| figures.seconds.get_mut(index));

    // The index of the outcome's counter in `RunStats::outcomes`.
    let outcome = match call.outcome() {
        Some(Outcome::Ok { .. }) => {
            increment(counts.and_then(|counts| counts.ok.get_mut(kind_index(call.call))));
            0
        }
        Some(Outcome::Refused { reason, .. }) => {
            increment(counts.map(|counts| &mut counts.refused));
            let count = figures.refusals.entry(reason.clone()).or_default();
            *count = count.saturating_add(1);
            1
        }
        Some(Outcome::Unknown { .. }) | None => {
            increment(counts.map(|counts| &mut counts.unknown));
            2
        }
    };

    if let Some(count) = figures.outcomes.get_mut(outcome) {
        *count = count.saturating_add(1);
    }
}

/// Increments a counter of the timeline, unless its second lies beyond the timeline.
fn increment(counter: Option<&mut u32>) {
    if let Some(counter) = counter {
        *counter = counter.saturating_add(1);
    }
}

fn compute_latencies(history: &History<'_>, faults: &[FaultWindow]) -> Vec<Latency> {
    let first = faults.iter().map(|fault| fault.from).min().unwrap_or(history.last);
    let last = faults.iter().map(|fault| fault.to).max().unwrap_or(history.last);
    let end = history.final_from().unwrap_or(history.last);
    let parts = [("before", 0, first), ("during", first, last), ("after", last, end)];

    let mut latencies = Vec::new();
    for (part, from, to) in parts {
        for class in ["escrow", "all"] {
            let times = history
                .calls
                .iter()
                .filter(|call| call.at >= from && call.at < to)
                .filter(|call| class == "all" || matches!(call.call, Call::Escrow { .. }))
                .filter_map(|call| Some(call.ok()?.at.saturating_sub(call.at)))
                .collect();
            let Distribution { count, p50, p99, max } = Distribution::from_durations(times);
            latencies.push(Latency { part, what: class, count, p50, p99, max });
        }
    }

    latencies
}

/// Returns the sorted acknowledgement times of the escrows before the final phase.
fn ack_times(history: &History<'_>) -> Vec<Micros> {
    let end = history.final_from().unwrap_or(history.last);
    let mut acks: Vec<_> = history
        .calls
        .iter()
        .filter(|call| matches!(call.call, Call::Escrow { .. }))
        .filter_map(|call| Some(call.ok()?.at))
        .filter(|time| *time <= end)
        .collect();
    acks.sort_unstable();
    acks
}

/// Returns the longest interval between consecutive `acks` that overlaps the fault.
fn longest_write_gap(acks: &[Micros], fault: &FaultWindow) -> Micros {
    // Include the last acknowledgement before the fault and the first one after it, because the
    // intervals at both ends overlap the fault too.
    let start = acks.partition_point(|at| *at <= fault.from).saturating_sub(1);
    let end = acks.partition_point(|at| *at < fault.to).saturating_add(1);
    let during = acks.get(start..end.min(acks.len())).unwrap_or_default();
    during
        .iter()
        .zip(during.iter().skip(1))
        .map(|(from, to)| to.saturating_sub(*from))
        .max()
        .unwrap_or(0)
}

fn longest_pauses(history: &History<'_>) -> Vec<(Micros, Micros)> {
    let acks = ack_times(history);
    let mut pauses: Vec<_> =
        acks.iter().zip(acks.iter().skip(1)).map(|(from, to)| (*from, *to)).collect();
    pauses.sort_by_key(|(from, to)| std::cmp::Reverse(to.saturating_sub(*from)));
    pauses.truncate(MAX_REPORTED_GAPS);
    pauses
}

#[cfg(test)]
mod tests {
    use super::super::testing::{HistoryBuilder, escrow, receipt, unknown};
    use super::*;

    /// Adds escrows that are acknowledged at the given times, in milliseconds.
    fn acknowledged_at(builder: &mut HistoryBuilder, times: &[u64]) {
        for (number, at) in (1..).zip(times) {
            let at = at * 1000;
            builder.call(at - 500, at, escrow(number.into(), 0), receipt(number.into(), 1, number));
        }
    }

    #[test]
    fn write_gap_distribution_is_reported_per_fault_kind() {
        let mut builder = HistoryBuilder::new();
        acknowledged_at(&mut builder, &[1000, 2000, 2300, 5000, 5100, 9000, 9700, 12_000]);
        builder.call(2_400_000, 3_000_000, escrow(99, 0), unknown());
        builder.fault(1, "kill-leader", &[1], 2_200_000, 5_050_000);
        builder.fault(2, "kill-leader", &[2], 9_100_000, 9_200_000);
        builder.fault(3, "kill-all", &[1, 2, 3], 5_500_000, 8_000_000);

        let figures = compute_figures(&History::new(&builder.events));

        let gaps = |kind: &str| figures.counts[kind].write_gaps;
        let spread = |count, p50, p99, max| Distribution { count, p50, p99, max };
        assert_eq!(gaps("kill-leader"), spread(2, 700_000, 700_000, 2_700_000));
        assert_eq!(gaps("kill-all"), spread(1, 3_900_000, 3_900_000, 3_900_000));
        assert!(figures.counts["kill-leader"].escrow.is_some());
        assert_eq!(figures.counts["kill-all"].escrow, None);
    }

    #[test]
    fn longest_outage_per_kind_survives_gap_truncation() {
        let mut builder = HistoryBuilder::new();
        let times: Vec<u64> = (1..=40).flat_map(|n| [n * 10_000, n * 10_000 + 100]).collect();
        acknowledged_at(&mut builder, &times);
        for number in 1..=30 {
            let from = number * 10_000_000;
            builder.fault(number, "kill-leader", &[1], from, from + 5_000_000);
        }
        builder.fault(31, "transfer", &[1], 310_050_000, 310_200_000);

        let figures = compute_figures(&History::new(&builder.events));

        assert_eq!(figures.gaps.len(), MAX_REPORTED_GAPS);
        assert!(figures.gaps.iter().all(|gap| gap.kind != "transfer"));
        assert!(figures.counts["transfer"].escrow.is_some());
    }
}
