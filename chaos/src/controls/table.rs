//! The table of controls: the harness for each injected bug and the checkers that should detect it.

use std::fmt;

use holdfast_core::bug_injection::InjectedBug;

/// The harness that runs a control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harness {
    /// The deterministic simulation in `tests/simulation`.
    Simulation {
        /// The fault profile: `all`, `probes`, `votes`, `rot`, `slow` or `elections`.
        faults: &'static str,
        /// Maximum number of seeds, starting at the first daily seed.
        seeds: u64,
    },
    /// Real server processes.
    Chaos {
        /// Names of the faults to inject.
        faults: &'static [&'static str],
        /// Duration of the fault phase.
        seconds: u64,
        /// Maximum number of seeds.
        seeds: u64,
    },
}

/// The first seed of a simulation.
const FIRST_SIMULATION_SEED: u64 = 3;

/// The consecutive seeds that a control may use.
#[derive(Debug, Clone, Copy)]
pub struct SeedRange {
    /// The first seed.
    pub first: u64,
    /// Maximum number of seeds.
    pub count: u64,
}

impl Harness {
    /// Returns the first seed and the maximum number of seeds.
    pub const fn seeds(&self) -> SeedRange {
        match self {
            Self::Simulation { seeds, .. } => {
                SeedRange { first: FIRST_SIMULATION_SEED, count: *seeds }
            }
            Self::Chaos { seeds, .. } => SeedRange { first: 1, count: *seeds },
        }
    }

    pub(super) fn short_name(&self) -> String {
        match self {
            Self::Simulation { faults, .. } => (*faults).to_owned(),
            Self::Chaos { faults, .. } => faults.join("-"),
        }
    }
}

impl fmt::Display for Harness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Simulation { faults, .. } => write!(f, "simulation ({faults})"),
            Self::Chaos { faults, seconds, .. } => {
                write!(f, "chaos ({}, {seconds} s)", faults.join(", "))
            }
        }
    }
}

/// An injected bug with its harness and expected checkers.
#[derive(Debug, Clone, Copy)]
pub struct Control {
    pub bug: InjectedBug,
    pub harness: Harness,
    /// At least one of these checkers must detect the bug.
    pub expected: &'static [&'static str],
}

const fn simulated(
    bug: InjectedBug,
    faults: &'static str,
    seeds: u64,
    expected: &'static [&'static str],
) -> Control {
    Control { bug, harness: Harness::Simulation { faults, seeds }, expected }
}

const fn real(
    bug: InjectedBug,
    faults: &'static [&'static str],
    seconds: u64,
    expected: &'static [&'static str],
) -> Control {
    Control { bug, harness: Harness::Chaos { faults, seconds, seeds: 3 }, expected }
}

pub const CONTROLS: &[Control] = &[
    simulated(InjectedBug::LogUnsynced, "all", 10, &["durable", "ended", "lost", "log"]),
    simulated(InjectedBug::VoteUnsynced, "votes", 10, &["durable", "leader"]),
    simulated(InjectedBug::FsyncAgain, "all", 30, &["durable", "ended"]),
    simulated(InjectedBug::AckBeforeCommit, "elections", 10, &["answers", "lost", "order"]),
    simulated(InjectedBug::LocalRead, "elections", 20, &["fresh"]),
    simulated(InjectedBug::CorruptionCutOff, "rot", 20, &["durable", "log"]),
    simulated(InjectedBug::SnapshotLacksTable, "all", 10, &["ended"]),
    simulated(InjectedBug::DiscloseBeforeAudit, "elections", 20, &["audited", "order", "answers"]),
    simulated(InjectedBug::RepeatsForgotten, "probes", 20, &["once"]),
    real(InjectedBug::RepeatsForgotten, &["kill-follower"], 10, &["once"]),
    simulated(InjectedBug::VersionUnbound, "probes", 10, &["bound"]),
    simulated(InjectedBug::RolesUnchecked, "probes", 10, &["roles"]),
    simulated(InjectedBug::TimeoutDrawnOnce, "elections", 10, &["elected"]),
    simulated(InjectedBug::PurgeBeforeSnapshot, "all", 30, &["ended"]),
    simulated(InjectedBug::ApplyBeforeLog, "slow", 20, &["durable"]),
    real(InjectedBug::UnlockFromLocalState, &["partition-follower"], 20, &["network-unlock"]),
    real(InjectedBug::UnlockUnaudited, &["kill-follower"], 10, &["network-unlock"]),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::find_kind;

    #[test]
    fn every_injected_bug_has_a_control_with_known_faults() {
        let mut looked_for: Vec<InjectedBug> = CONTROLS.iter().map(|control| control.bug).collect();
        looked_for.dedup();
        assert_eq!(looked_for, InjectedBug::ALL);

        for control in CONTROLS {
            assert!(!control.expected.is_empty());
            if let Harness::Chaos { faults, .. } = control.harness {
                assert!(faults.iter().all(|name| find_kind(name).is_some()), "{faults:?}");
            }
        }
    }

    #[test]
    fn documentation_lists_each_injected_bug_and_its_checkers() {
        let text = include_str!("../../../docs/develop/injected-bugs.md");
        for control in CONTROLS {
            let start = format!("| `{}` |", control.bug.name());
            let row = text.lines().find(|line| line.starts_with(&start));
            let row = row.unwrap_or_else(|| panic!("no row {start}"));

            assert!(row.contains(control.bug.does()), "{row}");
            let named = control.expected.iter().any(|checker| row.contains(checker));
            assert!(named, "{row} names none of {:?}", control.expected);
        }
    }
}
