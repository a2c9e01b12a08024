//! Positive controls, which verify that the checkers detect bugs. Runs each injected bug
//! (`holdfast_core::bug_injection`) under the harness that should detect it, and then the same
//! faults without the bug, which must pass.

mod build;
mod simulated;
mod table;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::Context as _;
use holdfast_core::bug_injection::InjectedBug;
use serde::Serialize;

use crate::check::{self, Judgement};
use crate::env::BUG_ENV;

pub use build::Programs;
pub use table::{CONTROLS, Control, Harness, SeedRange};

/// The result of a run with one seed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SeedResult {
    /// The checkers that found an anomaly; empty if the run passed.
    pub checkers: Vec<String>,
    /// The first anomaly found.
    pub what: String,
    /// Number of operations executed until then.
    pub operations: u64,
}

impl SeedResult {
    /// Returns true if one of the `expected` checkers found an anomaly.
    fn detected_by(&self, expected: &[&str]) -> bool {
        self.checkers.iter().any(|name| expected.contains(&name.as_str()))
    }
}

/// The result of the control for one injected bug.
#[derive(Debug, Clone, Serialize)]
pub struct ControlOutcome {
    /// Name of the injected bug.
    pub bug: &'static str,
    /// Description of the bug.
    pub does: &'static str,
    /// The harness that ran the control.
    pub harness: String,
    /// The checkers that are expected to detect the bug.
    pub expected: &'static [&'static str],
    /// Number of seeds run until the bug was detected, or in total.
    pub seeds: u64,
    /// The last seed that was run.
    pub seed: u64,
    /// The result for that seed with the bug.
    pub seen: SeedResult,
    /// The result for the same faults and seed without the bug.
    pub without: SeedResult,
    /// Why the control failed; `None` if an expected checker detected the bug and the run without
    /// the bug passed.
    pub fault: Option<String>,
}

/// Options for running the controls.
#[derive(Debug, Clone)]
pub struct Options {
    /// Restricts the run to this bug.
    pub only: Option<InjectedBug>,
    /// Output directory of the runs.
    pub out: PathBuf,
    /// The binaries built with injected bugs.
    pub programs: Programs,
    /// Number of simulations to run in parallel.
    pub jobs: usize,
}

/// Returns the injected bug with the given name.
pub fn parse_bug(name: &str) -> Result<InjectedBug, String> {
    if let Some(bug) = InjectedBug::ALL.iter().copied().find(|bug| bug.name() == name) {
        return Ok(bug);
    }

    let names: Vec<_> = InjectedBug::ALL.iter().map(|bug| bug.name()).collect();
    Err(format!("there is no injected bug {name:?}; there are {}", names.join(", ")))
}

/// Runs all controls and passes each outcome to `on_outcome` as soon as it is known.
pub fn run(
    options: &Options,
    on_outcome: &(dyn Fn(&ControlOutcome) + Sync),
) -> anyhow::Result<Vec<ControlOutcome>> {
    let (simulations, chaos_runs): (Vec<&Control>, Vec<&Control>) = CONTROLS
        .iter()
        .filter(|control| options.only.is_none_or(|only| only == control.bug))
        .partition(|control| matches!(control.harness, Harness::Simulation { .. }));
    let controls =
        Controls { options, without: Mutex::default(), done: Mutex::default(), on_outcome };

    let todo = Mutex::new(simulations.into_iter());
    let errors = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..options.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let next = locked(&todo).next();
                    let Some(control) = next else { return };
                    if let Err(error) = controls.run_control(control) {
                        locked(&errors).push(error);
                    }
                }
            });
        }
    });
    if let Some(error) = locked(&errors).pop() {
        return Err(error);
    }

    // Runs with real servers need the whole machine, so they run one at a time.
    for control in chaos_runs {
        controls.run_control(control)?;
    }

    let Controls { done, .. } = controls;
    let mut outcomes = done.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    outcomes
        .sort_by_key(|outcome| InjectedBug::ALL.iter().position(|bug| bug.name() == outcome.bug));
    Ok(outcomes)
}

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// The harness and the seed that determine a run without a bug.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RunKey {
    harness: String,
    seed: u64,
}

struct Controls<'a> {
    options: &'a Options,
    /// Cached results of runs without a bug, which several controls may share.
    without: Mutex<BTreeMap<RunKey, SeedResult>>,
    done: Mutex<Vec<ControlOutcome>>,
    on_outcome: &'a (dyn Fn(&ControlOutcome) + Sync),
}

impl Controls<'_> {
    fn run_control(&self, control: &Control) -> anyhow::Result<()> {
        let bug = control.bug.name();
        let SeedRange { first, count } = control.harness.seeds();
        let mut seed = first;
        let mut result = self.run_seed(control, Some(bug), seed)?;
        // A bug has several symptoms, and an unexpected checker may be the first to report one. Try
        // further seeds until an expected checker detects the bug.
        while !result.detected_by(control.expected) && seed + 1 < first + count {
            seed += 1;
            result = self.run_seed(control, Some(bug), seed)?;
        }

        let without = self.run_without_bug(control, seed)?;
        let outcome = ControlOutcome {
            bug,
            does: control.bug.does(),
            harness: control.harness.to_string(),
            expected: control.expected,
            seeds: seed - first + 1,
            seed,
            fault: failure_reason(control.expected, &result, &without),
            seen: result,
            without,
        };

        (self.on_outcome)(&outcome);
        locked(&self.done).push(outcome);
        Ok(())
    }

    fn run_without_bug(&self, control: &Control, seed: u64) -> anyhow::Result<SeedResult> {
        let key = RunKey { harness: control.harness.to_string(), seed };
        if let Some(result) = locked(&self.without).get(&key) {
            return Ok(result.clone());
        }

        let result = self.run_seed(control, None, seed)?;
        locked(&self.without).insert(key, result.clone());
        Ok(result)
    }

    fn run_seed(
        &self,
        control: &Control,
        bug: Option<&str>,
        seed: u64,
    ) -> anyhow::Result<SeedResult> {
        let name = format!("{}-{}-{seed}", bug.unwrap_or("none"), control.harness.short_name());
        let out = self.options.out.join(name);

        match &control.harness {
            Harness::Simulation { faults, .. } => {
                let program = &self.options.programs.simulation;
                simulated::run(program, bug, faults, seed, &out.with_extension("txt"))
            }
            Harness::Chaos { faults, seconds, .. } => {
                run_chaos(&self.options.programs.server, bug, faults, *seconds, seed, &out)
            }
        }
    }
}

/// Returns the reason why a control failed, or `None` if it passed.
fn failure_reason(expected: &[&str], result: &SeedResult, without: &SeedResult) -> Option<String> {
    if !without.checkers.is_empty() {
        return Some(format!(
            "without the bug as well: {}: {}",
            without.checkers.join(", "),
            without.what
        ));
    }

    if result.checkers.is_empty() {
        return Some("not caught".to_owned());
    }
    if !result.detected_by(expected) {
        let checkers = result.checkers.join(", ");
        return Some(format!("caught by {checkers} instead of {}", expected.join(" or ")));
    }

    None
}

/// Runs this program against servers with the injected bug.
fn run_chaos(
    server: &Path,
    bug: Option<&str>,
    faults: &[&str],
    seconds: u64,
    seed: u64,
    out: &Path,
) -> anyhow::Result<SeedResult> {
    std::fs::create_dir_all(out).with_context(|| out.display().to_string())?;
    let output_file = std::fs::File::create(out.join("said.txt"))?;

    let status = Command::new(std::env::current_exe()?)
        .args(["run", "--duration", &format!("{seconds}s"), "--seed", &seed.to_string()])
        .args(["--faults", &faults.join(","), "--server"])
        .arg(server)
        .arg("--out")
        .arg(out)
        .env(BUG_ENV, bug.unwrap_or_default())
        .stdout(output_file.try_clone()?)
        .stderr(output_file)
        .status()
        .context("running holdfast-chaos")?;

    let verdict = check::check_dir(out);
    anyhow::ensure!(verdict.begin.is_some(), "no run ({status}): {}", out.display());
    let log = std::fs::read_to_string(out.join("host-1").join("log.txt"))?;
    let marker = format!("\"bug\":\"{}\"", bug.unwrap_or("none"));
    anyhow::ensure!(log.contains(&marker), "the servers did not run with {marker}");

    let mut checkers: Vec<String> = verdict.violated().into_iter().map(str::to_owned).collect();
    // Ignore the `valid` checker: it fails if a slow machine produces too little load, which does
    // not indicate a bug in the servers.
    checkers.retain(|name| name != "valid");
    if checkers.is_empty() && verdict.judgement == Judgement::Red {
        checkers.push("unknown".to_owned());
    }

    let anomaly = verdict.reasons.first().cloned().unwrap_or_default();
    Ok(SeedResult { checkers, what: anomaly, operations: verdict.figures.outcomes.iter().sum() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(checkers: &[&str]) -> SeedResult {
        let checkers = checkers.iter().map(|name| (*name).to_owned()).collect();
        SeedResult { checkers, what: String::new(), operations: 1 }
    }

    #[test]
    fn control_passes_only_if_an_expected_checker_sees_only_the_bug() {
        let passed = seen(&[]);
        assert_eq!(failure_reason(&["lost"], &seen(&["lost"]), &passed), None);
        assert_eq!(failure_reason(&["lost"], &seen(&["live", "lost"]), &passed), None);
        assert!(failure_reason(&["lost"], &passed, &passed).unwrap().contains("not caught"));
        assert!(
            failure_reason(&["lost"], &seen(&["live"]), &passed)
                .unwrap()
                .contains("live instead of lost")
        );
        assert!(
            failure_reason(&["lost"], &seen(&["lost"]), &seen(&["lost"]))
                .unwrap()
                .contains("without")
        );
    }

    #[test]
    fn injected_bug_is_selected_by_name() {
        assert_eq!(parse_bug("local-read"), Ok(InjectedBug::LocalRead));
        assert!(parse_bug("lokal-read").unwrap_err().contains("lokal-read"));
    }
}
