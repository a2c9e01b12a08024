//! Checks that no server's memory or file descriptor count grows without bound.
//!
//! The lifetime of each server process is divided into thirds. Growth is a leak if the median of
//! the last third is far above the median of the first third and is still rising. A cache that
//! fills up and then stays constant is therefore not a leak. Resources that are released before the
//! process ends, for example after a connection flood, are not a leak either.

use std::collections::BTreeMap;

use super::index::History;
use super::verdict::CheckResult;
use crate::history::{Micros, Sample};

/// Minimum number of samples. Shorter process lifetimes are inconclusive.
const MIN_SAMPLES: usize = 60;
const MIN_LIFETIME: Micros = 45_000_000;
/// Number of trailing samples that determine the usage at the end of a lifetime.
const TRAILING_SAMPLES: usize = 5;
/// Memory may double and then grow by this many bytes.
const MEMORY_SLACK_BYTES: u64 = 128 * 1024 * 1024;
/// The descriptor count may double and then grow by this number.
const DESCRIPTOR_SLACK: u64 = 256;

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "memory and descriptors of the servers do not grow without bound";
    let mut result = CheckResult::new("leak", claim, "server process lifetimes");

    for life in lifetimes(history) {
        let (Some(first), Some(last)) = (life.first(), life.last()) else { continue };
        if life.len() < MIN_SAMPLES || last.at.saturating_sub(first.at) < MIN_LIFETIME {
            continue;
        }

        result.count();
        let node = first.node;
        let rss: Vec<_> = life.iter().filter_map(|sample| sample.rss).collect();
        let descriptors: Vec<_> = life.iter().filter_map(|sample| sample.descriptors).collect();

        for (values, slack, unit) in [
            (rss, MEMORY_SLACK_BYTES, "bytes of memory"),
            (descriptors, DESCRIPTOR_SLACK, "descriptors"),
        ] {
            let Some([early, middle, late]) = medians_of_thirds(&values) else { continue };
            let limit = early.saturating_mul(2).saturating_add(slack);
            let grows_still = late.saturating_sub(middle) > slack / 4;
            let end = values.rchunks(TRAILING_SAMPLES).next().and_then(median);
            let stays_high = end.is_some_and(|end| end > limit);
            if late > limit && grows_still && stays_high {
                let problem = format!("node {node} went from {early} to {middle} to {late} {unit}");
                result.violate([], problem);
            }
        }
    }

    if result.checked == 0 {
        result.not_applicable("no server ran for a minute without a restart");
    }
    result
}

/// Groups the samples by process lifetime.
fn lifetimes<'a>(history: &History<'a>) -> Vec<Vec<&'a Sample>> {
    let mut current_lifetimes: BTreeMap<u64, Vec<&'a Sample>> = BTreeMap::new();
    let mut lifetimes = Vec::new();
    for sample in &history.samples {
        let life = current_lifetimes.entry(sample.node).or_default();
        let previous_rss = life.last().and_then(|last| last.rss).unwrap_or(0);
        // A restart between two samples appears as a drop in RSS.
        let restarted = sample.rss.is_none_or(|rss| rss < previous_rss / 2);
        if restarted && !life.is_empty() {
            lifetimes.push(std::mem::take(life));
        }
        if sample.rss.is_some() {
            life.push(sample);
        }
    }

    lifetimes.extend(current_lifetimes.into_values());
    lifetimes
}

fn medians_of_thirds(values: &[u64]) -> Option<[u64; 3]> {
    let third = values.len() / 3;
    let mut medians = values.chunks(third.max(1)).map(median);
    Some([medians.next()??, medians.next()??, medians.next()??])
}

fn median(values: &[u64]) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::super::testing::HistoryBuilder;
    use super::super::verdict::Status;
    use super::*;
    use crate::history::Event;

    const MIB: u64 = 1024 * 1024;

    /// Runs the checker on 90 samples of one server.
    fn life(rss: impl Fn(u64) -> Option<u64>, descriptors: impl Fn(u64) -> u64) -> CheckResult {
        let mut builder = HistoryBuilder::new();
        for at in 0..90 {
            let rss = rss(at);
            let descriptors = Some(descriptors(at));
            let at = at * 1_000_000;
            builder.events.push(Event::Sample(Sample {
                at,
                node: 1,
                status: None,
                rss,
                descriptors,
            }));
        }

        check(&History::new(&builder.events))
    }

    #[test]
    fn cache_that_fills_and_plateaus_passes() {
        let full = |at: u64| at.clamp(30, 40) - 30;
        let result = life(|at| Some(40 * MIB + full(at) * 60 * MIB), |at| 30 + at % 7);
        assert_eq!((result.status, result.checked), (Status::Held, 1));
    }

    #[test]
    fn unbounded_memory_growth_is_detected() {
        let result = life(|at| Some(40 * MIB + at * 5 * MIB), |_| 30);
        assert!(result.violations[0].what.contains("bytes of memory"), "{result:?}");
    }

    #[test]
    fn descriptor_leak_is_detected() {
        let result = life(|_| Some(40 * MIB), |at| 30 + at * 10);
        assert!(result.violations[0].what.contains("descriptors"), "{result:?}");
    }

    #[test]
    fn descriptors_released_after_a_flood_pass() {
        let result = life(|_| Some(40 * MIB), |at| if (62..80).contains(&at) { 2000 } else { 50 });
        assert_eq!((result.status, result.checked), (Status::Held, 1));
    }

    #[test]
    fn restarts_split_lifetimes_and_short_ones_are_ignored() {
        let dies = |at| (at % 45 != 44).then_some(40 * MIB + (at % 45) * 10 * MIB);
        let result = life(dies, |_| 30);
        assert!(matches!(result.status, Status::NotApplicable { .. }), "{result:?}");
    }
}
