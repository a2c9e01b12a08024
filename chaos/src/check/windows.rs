//! Fault windows: the interval in which each fault was active.

use std::collections::BTreeMap;

use serde::Serialize;

use super::index::History;
use crate::history::{Effect, FaultStep, Micros};

/// The interval from a fault's injection to its heal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FaultWindow {
    /// The fault's sequence number in the run.
    pub number: u64,
    pub kind: String,
    /// Human-readable description of the target.
    pub target: String,
    /// IDs of the affected nodes.
    pub nodes: Vec<u64>,
    /// Time at which the injection started.
    pub from: Micros,
    /// Time at which the heal completed; the end of the run if the fault was never healed.
    pub to: Micros,
    pub healed: bool,
    /// "installed", "skipped" or "indeterminate".
    pub effect: &'static str,
    /// How the effect was observed, or why the fault was skipped or is indeterminate.
    pub why: String,
}

impl FaultWindow {
    pub(crate) fn installed(&self) -> bool {
        self.effect == INSTALLED
    }

    /// Returns true if the fault may have had an effect.
    pub(crate) fn may_have_effect(&self) -> bool {
        self.effect != SKIPPED
    }

    pub(crate) const fn overlaps(&self, from: Micros, to: Micros) -> bool {
        self.from < to && from < self.to
    }
}

const INSTALLED: &str = "installed";
const SKIPPED: &str = "skipped";
const INDETERMINATE: &str = "indeterminate";

/// Returns all fault windows in order of their start.
pub(crate) fn windows(history: &History<'_>) -> Vec<FaultWindow> {
    let mut windows: BTreeMap<u64, FaultWindow> = BTreeMap::new();
    for fault in &history.faults {
        match fault.step {
            FaultStep::Install => {
                let (effect, detail) = match &fault.effect {
                    Effect::Installed { seen } => (INSTALLED, seen.clone()),
                    Effect::Skipped { why } => (SKIPPED, why.clone()),
                    Effect::Indeterminate { why } => (INDETERMINATE, why.clone()),
                };
                let window = FaultWindow {
                    number: fault.number,
                    kind: fault.kind.clone(),
                    target: fault.target.clone(),
                    nodes: fault.nodes.clone(),
                    from: fault.at,
                    // A skipped fault ends immediately.
                    to: if effect == SKIPPED { fault.until } else { history.last.max(fault.until) },
                    healed: effect == SKIPPED,
                    effect,
                    why: detail,
                };
                windows.insert(fault.number, window);
            }
            FaultStep::Heal => {
                if let Some(window) = windows.get_mut(&fault.number)
                    && window.may_have_effect()
                {
                    window.to = fault.until;
                    window.healed = true;
                }
            }
        }
    }

    let mut windows: Vec<_> = windows.into_values().collect();
    windows.sort_by_key(|window| (window.from, window.number));
    windows
}
