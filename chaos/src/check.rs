//! The checkers. Each reads only the history and reports whether one property held.
//!
//! A checker is a pure function of the `index::History`, so a recorded run can be checked again,
//! including by a later version of this program. A property that could not be decided is reported
//! as such and never counts as a pass.

mod audited;
mod available;
mod chain;
mod claims;
mod damage;
mod deleted;
mod digest;
mod findings;
mod index;
mod leader;
mod leak;
mod life_cycle;
mod linear;
mod live;
mod lost;
mod members;
#[cfg(test)]
mod naive;
mod network_unlock;
mod once;
mod project;
mod stats;
#[cfg(test)]
mod testing;
mod valid;
mod verdict;
mod windows;
mod witness;

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;

use anyhow::Context as _;

pub use available::Gap;
pub(crate) use available::bound;
pub(crate) use chain::page_name;
pub(crate) use project::prefix;
pub use stats::{Distribution, KINDS, Latency, RunStats, SecondCounts};
pub use valid::MIN_OPS_PER_SECOND;
pub use verdict::{CheckResult, Judgement, Status, Verdict, Violation};
pub use windows::FaultWindow;

use crate::history::Event;
use index::History;

/// File name of the history in a run's directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// Checks the run recorded in a directory. Read errors are reported in the verdict.
pub fn check_dir(dir: &Path) -> Verdict {
    match read_history_file(&dir.join(HISTORY_FILE)) {
        Ok(file) => check_with(&file.events, file.parse_error),
        Err(error) => check_with(&[], Some(format!("{error:#}"))),
    }
}

/// Runs all checkers on a history.
pub fn check_events(events: &[Event]) -> Verdict {
    check_with(events, None)
}

fn check_with(events: &[Event], problem: Option<String>) -> Verdict {
    let mut history = History::new(events);
    history.problems.extend(problem);

    let checkers = [
        valid::check,
        lost::check,
        linear::check,
        witness::check,
        once::check,
        audited::check,
        life_cycle::check,
        network_unlock::check,
        chain::check,
        digest::check,
        leader::check,
        live::check,
        available::check,
        members::check,
        damage::check,
        claims::check,
        findings::check,
        leak::check,
    ];

    let results = checkers.iter().map(|check| check(&history)).collect();
    Verdict::new(history.begin, results, stats::compute_figures(&history))
}

/// The readable part of a history file.
struct HistoryFile {
    events: Vec<Event>,
    /// The error of the first invalid line, if there is one.
    parse_error: Option<String>,
}

/// Reads events up to the first invalid line.
fn read_history_file(path: &Path) -> anyhow::Result<HistoryFile> {
    let file = File::open(path).with_context(|| format!("opening {}", path.display()))?;

    let mut events = Vec::new();
    for (number, line) in (1_u64..).zip(BufReader::new(file).lines()) {
        let line = line.with_context(|| format!("reading {}", path.display()))?;
        match serde_json::from_str(&line) {
            Ok(event) => events.push(event),
            Err(error) => {
                let parse_error = Some(format!("line {number}: {error}"));
                return Ok(HistoryFile { events, parse_error });
            }
        }
    }

    Ok(HistoryFile { events, parse_error: None })
}
