//! Checker results and the overall verdict of a run.

use std::collections::BTreeMap;

use serde::Serialize;

use super::stats::RunStats;
use crate::history::{Begin, OpId};

/// Maximum number of violations that a result stores in full.
const MAX_STORED_VIOLATIONS: usize = 50;

holdfast_core::named_enum! {
    /// The overall result of a run.
    #[derive(PartialOrd, Ord)]
    pub enum Judgement {
        /// Every property was checked and held.
        Green = "green",
        /// No anomaly was found, but the run is inconclusive.
        Invalid = "invalid",
        /// A guarantee was violated.
        Red = "red",
    }
}

/// An anomaly found by a checker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The operations that exhibit the anomaly.
    pub ops: Vec<OpId>,
    /// Human-readable description.
    pub what: String,
}

/// The outcome of one checker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum Status {
    /// The property held.
    Held,
    /// The property was violated.
    Violated,
    /// The search reached its step limit, so the result is unknown.
    Undecided { why: String },
    /// The property should have been checked, but could not be.
    NotChecked { why: String },
    /// The run contained nothing that the property applies to.
    NotApplicable { why: String },
}

/// A checker's result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckResult {
    pub name: &'static str,
    /// The property that the checker verifies.
    pub claim: &'static str,
    /// Number of items checked.
    pub checked: u64,
    /// The kind of item that `checked` counts.
    pub unit: &'static str,
    #[serde(flatten)]
    pub status: Status,
    /// The first violations.
    pub violations: Vec<Violation>,
    /// Total number of violations.
    pub violated: u64,
    /// Additional information for the report.
    pub notes: Vec<String>,
}

impl CheckResult {
    /// Creates a result with no violations.
    pub(crate) const fn new(name: &'static str, claim: &'static str, unit: &'static str) -> Self {
        Self {
            name,
            claim,
            checked: 0,
            unit,
            status: Status::Held,
            violations: Vec::new(),
            violated: 0,
            notes: Vec::new(),
        }
    }

    /// Counts one checked item.
    pub(crate) const fn count(&mut self) {
        self.checked = self.checked.saturating_add(1);
    }

    /// Records a violation.
    pub(crate) fn violate(&mut self, ops: impl IntoIterator<Item = OpId>, problem: String) {
        self.status = Status::Violated;
        self.violated = self.violated.saturating_add(1);
        if self.violations.len() < MAX_STORED_VIOLATIONS {
            self.violations.push(Violation { ops: ops.into_iter().collect(), what: problem });
        }
    }

    /// Counts one checked item, and records a violation unless `holds` is true.
    pub(crate) fn require(&mut self, holds: bool, ops: &[OpId], problem: impl FnOnce() -> String) {
        self.count();
        if !holds {
            self.violate(ops.iter().copied(), problem());
        }
    }

    /// Marks the property as not checked. An earlier violation takes precedence.
    pub(crate) fn not_checked(&mut self, reason: String) {
        if self.status != Status::Violated {
            self.status = Status::NotChecked { why: reason };
        }
    }

    /// Marks the property as not applicable, unless another status is already set.
    pub(crate) fn not_applicable(&mut self, reason: &str) {
        if self.status == Status::Held {
            self.status = Status::NotApplicable { why: reason.to_owned() };
        }
    }

    /// Marks the property as undecided. An earlier violation takes precedence.
    pub(crate) fn undecided(&mut self, reason: String) {
        if self.status != Status::Violated {
            self.status = Status::Undecided { why: reason };
        }
    }
}

/// The complete result of checking a run.
#[derive(Debug, Clone, Serialize)]
pub struct Verdict {
    pub judgement: Judgement,
    /// The reasons why the run is not green.
    pub reasons: Vec<String>,
    /// The run's parameters; `None` if the history has no begin event.
    pub begin: Option<Begin>,
    pub results: Vec<CheckResult>,
    /// Statistics and the timeline.
    pub figures: RunStats,
}

/// Checkers whose failure invalidates the run without implying a bug in the servers.
const VALIDITY_CHECKERS: [&str; 1] = ["valid"];

impl Verdict {
    pub(crate) fn new(begin: Option<&Begin>, results: Vec<CheckResult>, figures: RunStats) -> Self {
        let mut reasons = BTreeMap::new();
        let mut judgement = Judgement::Green;
        for result in &results {
            let (severity, reason) = match &result.status {
                Status::Held | Status::NotApplicable { .. } => continue,
                Status::Violated => {
                    let is_validity = VALIDITY_CHECKERS.contains(&result.name);
                    let severity = if is_validity { Judgement::Invalid } else { Judgement::Red };
                    let first = result.violations.first().map(|violation| violation.what.as_str());
                    (severity, format!("{}; {} in all", first.unwrap_or_default(), result.violated))
                }
                Status::Undecided { why: reason } | Status::NotChecked { why: reason } => {
                    (Judgement::Invalid, reason.clone())
                }
            };

            judgement = judgement.max(severity);

            // The key sorts the most severe reasons first.
            reasons.insert((std::cmp::Reverse(severity), result.name), reason);
        }

        let reasons =
            reasons.into_iter().map(|((_, name), reason)| format!("{name}: {reason}")).collect();
        Self { judgement, reasons, begin: begin.cloned(), results, figures }
    }

    /// Returns true if every property was checked and held.
    pub fn green(&self) -> bool {
        self.judgement == Judgement::Green
    }

    /// Returns the result of the named checker.
    pub fn result(&self, name: &str) -> Option<&CheckResult> {
        self.results.iter().find(|result| result.name == name)
    }

    /// Returns the names of the checkers that found a violation.
    pub fn violated(&self) -> Vec<&'static str> {
        self.results
            .iter()
            .filter(|result| result.status == Status::Violated)
            .map(|result| result.name)
            .collect()
    }
}
