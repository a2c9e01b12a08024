//! Runs many seeds of the deterministic simulation (`tests/simulation`), each in a separate
//! process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde::Serialize;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::env::Interrupt;

/// Wall-clock timeout for one seed. A seed simulates about ten seconds, so one that exceeds this
/// will never finish.
pub(crate) const SEED_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// If at least this many seeds are run, every counted event must have occurred in at least one of
/// them.
const MIN_SEEDS_FOR_COVERAGE: u64 = 200;
/// Arguments that run the single-seed test.
const TEST_ARGS: [&str; 4] = ["--exact", "seeds::one_seed", "--nocapture", "--test-threads=1"];
const SEED_ENV: &str = "HOLDFAST_SIM_SEED";
/// The exit code after SIGINT or SIGTERM.
const INTERRUPTED: u8 = 130;

/// Options of the `simulate` command.
#[derive(Debug, clap::Args)]
pub struct SimulateArgs {
    /// Seeds to run: a range A..B (excluding B), or a single seed
    #[arg(long, value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// New file for one JSON line per seed, followed by a summary line
    #[arg(long)]
    out: Option<PathBuf>,
    /// Path of the simulation test binary (default: build it with cargo in release mode)
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Parses `A..B` or a single number.
fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let parse_number =
        |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?} is not a number"));
    let range = match text.split_once("..") {
        Some((from, to)) => parse_number(from)?..parse_number(to)?,
        None => parse_number(text)?..parse_number(text)?.saturating_add(1),
    };

    if range.is_empty() { Err(format!("{text:?} has no seeds")) } else { Ok(range) }
}

/// The result of one seed.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Outcome {
    seed: u64,
    /// The reason for the failure; `None` if the seed passed.
    failed: Option<String>,
    /// Hash of the whole run, which is the same for the same seed and binary.
    hash: String,
    simulated_seconds: f64,
    /// CPU time used.
    processor_seconds: f64,
    /// Number of occurrences of each counted event.
    seen: BTreeMap<String, u64>,
}

impl Outcome {
    /// Parses the test's output. `passed` is whether the test exited successfully.
    fn parse(seed: u64, passed: bool, stdout: &str, stderr: &str) -> Self {
        let line = stdout.lines().find_map(|line| line.split_once("SIMULATED "));
        let (fields, verdict) =
            line.and_then(|(_, line)| line.split_once("; ")).unwrap_or_default();

        let mut outcome = Self {
            seed,
            failed: None,
            hash: String::new(),
            simulated_seconds: 0.0,
            processor_seconds: 0.0,
            seen: BTreeMap::new(),
        };

        for (name, value) in fields.split_whitespace().filter_map(|word| word.split_once('=')) {
            let parse_seconds = || value.trim_end_matches('s').parse().unwrap_or_default();
            match name {
                "seed" | "speed" | "wall" => {}
                "hash" => value.clone_into(&mut outcome.hash),
                "simulated" => outcome.simulated_seconds = parse_seconds(),
                "processor" => outcome.processor_seconds = parse_seconds(),
                _ => {
                    let times = value.parse().unwrap_or_default();
                    outcome.seen.insert(name.to_owned(), times);
                }
            }
        }

        if outcome.hash.is_empty() {
            let last = stderr.trim().lines().last().unwrap_or("it printed nothing");
            outcome.failed = Some(format!("no result: {last}"));
        } else if !passed {
            outcome.failed = Some(verdict.to_owned());
        }

        outcome
    }
}

/// Totals over all seeds so far.
#[derive(Debug, Default, Serialize)]
struct Totals {
    seeds: u64,
    failed: Vec<u64>,
    simulated_seconds: f64,
    processor_seconds: f64,
    seen: BTreeMap<String, u64>,
}

impl Totals {
    fn add(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        if outcome.failed.is_some() {
            self.failed.push(outcome.seed);
        }
        self.simulated_seconds += outcome.simulated_seconds;
        self.processor_seconds += outcome.processor_seconds;
        for (name, times) in &outcome.seen {
            *self.seen.entry(name.clone()).or_default() += times;
        }
    }

    /// Returns the events that occurred in no seed, provided that enough seeds were run.
    fn uncovered_events(&self) -> Vec<&str> {
        if self.seeds < MIN_SEEDS_FOR_COVERAGE {
            return Vec::new();
        }

        self.seen.iter().filter(|(_, times)| **times == 0).map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the simulated seconds per CPU second.
    fn speed(&self) -> f64 {
        self.simulated_seconds / self.processor_seconds.max(0.001)
    }
}

/// Builds the test binary and returns its path.
async fn build() -> anyhow::Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["test", "--release", "--package", "holdfast", "--test", "simulation", "--no-run"])
        .arg("--message-format=json-render-diagnostics")
        // Tokio's `output` would also capture stderr, and hide the compiler's messages.
        .stdout(Stdio::piped())
        .spawn()
        .context("running cargo; name a built test with --binary")?
        .wait_with_output()
        .await?;
    if !output.status.success() {
        bail!("cargo could not build the simulation: {}", output.status);
    }

    String::from_utf8_lossy(&output.stdout)
        .lines()
        .find_map(executable)
        .context("cargo did not report the path of the test binary")
}

/// Returns the executable in a cargo JSON message if it is the simulation.
fn executable(line: &str) -> Option<PathBuf> {
    let message: serde_json::Value = serde_json::from_str(line).ok()?;
    if message.pointer("/target/name")?.as_str()? != "simulation" {
        return None;
    }

    message.get("executable")?.as_str().map(PathBuf::from)
}

/// Runs one seed. The process is killed if the future is dropped.
async fn run_seed(binary: PathBuf, seed: u64) -> anyhow::Result<Outcome> {
    let child = Command::new(&binary)
        .args(TEST_ARGS)
        .env(SEED_ENV, seed.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C in a terminal must reach only this process, which decides what happens to the
        // seed.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("running {}", binary.display()))?;

    let outcome = match tokio::time::timeout(SEED_TIMEOUT, child.wait_with_output()).await {
        Ok(output) => {
            let output = output.context("waiting for a seed")?;
            let decode_lossy = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let stdout = decode_lossy(&output.stdout);
            let stderr = decode_lossy(&output.stderr);
            Outcome::parse(seed, output.status.success(), &stdout, &stderr)
        }
        Err(_) => {
            let passed = false;
            Outcome::parse(seed, passed, "", &format!("timed out after {SEED_TIMEOUT:?}"))
        }
    };
    Ok(outcome)
}

/// Runs the requested seeds and reports the results.
struct Run {
    seeds: Range<u64>,
    binary: PathBuf,
    /// The command that reproduces a seed.
    repro_command: String,
    out: Option<File>,
    running: JoinSet<anyhow::Result<Outcome>>,
    totals: Totals,
    began: Instant,
}

impl Run {
    fn print_line(line: &str) -> anyhow::Result<()> {
        writeln!(std::io::stdout(), "{line}").context("standard output")
    }

    fn write_json_line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        let Some(out) = &mut self.out else { return Ok(()) };
        let line = serde_json::to_string(line)?;
        writeln!(out, "{line}").context("the file of --out")
    }

    fn report_outcome(&mut self, outcome: &Outcome) -> anyhow::Result<()> {
        self.totals.add(outcome);
        self.write_json_line(outcome)?;

        let Some(reason) = &outcome.failed else { return Ok(()) };
        let seed = outcome.seed;
        Self::print_line(&format!("seed {seed} FAILED: {reason}"))?;
        Self::print_line(&format!(
            "    {SEED_ENV}={seed} HOLDFAST_SIM_ECHO=1 {}",
            self.repro_command
        ))
    }

    fn print_progress(&self) -> anyhow::Result<()> {
        let total = self.seeds.end - self.seeds.start;
        let done = self.totals.seeds;
        let failed = self.totals.failed.len();
        let elapsed_seconds = self.began.elapsed().as_secs_f64();
        #[allow(clippy::cast_precision_loss, reason = "the estimate is only displayed")]
        let left = elapsed_seconds / (done.max(1) as f64) * ((total - done) as f64);
        let simulated = self.totals.simulated_seconds;

        Self::print_line(&format!(
            "{done} of {total} seeds, {failed} failed, {simulated:.0} s simulated, about \
             {left:.0} s left"
        ))
    }

    async fn run_all(&mut self, jobs: usize) -> anyhow::Result<()> {
        let mut todo = self.seeds.clone();
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);

        // The first tick completes immediately. Consume it, so that the first report comes after
        // one interval.
        progress.tick().await;

        loop {
            while self.running.len() < jobs
                && let Some(seed) = todo.next()
            {
                self.running.spawn(run_seed(self.binary.clone(), seed));
            }

            tokio::select! {
                outcome = self.running.join_next() => match outcome {
                    Some(outcome) => self.report_outcome(&outcome.context("a seed")??)?,
                    None => return Ok(()),
                },
                _ = progress.tick() => self.print_progress()?,
            }
        }
    }

    /// Prints the summary. Returns true if the run passed.
    fn print_summary(&mut self) -> anyhow::Result<bool> {
        let totals = std::mem::take(&mut self.totals);
        self.write_json_line(&totals)?;

        let times_seen = |name: &str| totals.seen.get(name).copied().unwrap_or(0);
        let event_counts: Vec<_> =
            totals.seen.iter().map(|(name, times)| format!("{name} {times}")).collect();
        Self::print_line(&format!("seen: {}", event_counts.join(", ")))?;
        Self::print_line(&format!(
            "{} seeds, {:.0} s simulated in {:.0} s ({:.1} per CPU second), \
             {} operations acknowledged, {} changes of the leader, {} power cuts",
            totals.seeds,
            totals.simulated_seconds,
            self.began.elapsed().as_secs_f64(),
            totals.speed(),
            times_seen("escrows") + times_seen("disclosures"),
            times_seen("leader_changes"),
            times_seen("power_cuts"),
        ))?;

        let uncovered = totals.uncovered_events();
        if !uncovered.is_empty() {
            Self::print_line(&format!("not covered by any seed: {}", uncovered.join(", ")))?;
        }
        if totals.failed.is_empty() {
            Self::print_line("all seeds passed")?;
        } else {
            Self::print_line(&format!("failing seeds: {:?}", totals.failed))?;
        }

        Ok(totals.failed.is_empty() && uncovered.is_empty())
    }
}

fn repro_command(binary: Option<&Path>) -> String {
    let test = "--exact seeds::one_seed --nocapture";
    match binary {
        Some(path) => format!("{} {test}", path.display()),
        None => format!("cargo test --release --test simulation -- {test}"),
    }
}

/// Runs the seeds. The exit code is 1 if one failed, and 130 if the run was interrupted.
pub fn simulate(args: SimulateArgs) -> anyhow::Result<ExitCode> {
    let out = args.out.as_deref().map(create_out_file).transpose()?;

    let interrupt = Interrupt::listen()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    runtime.block_on(async {
        let binary = match &args.binary {
            Some(path) => path.canonicalize().with_context(|| path.display().to_string())?,
            None => build().await?,
        };

        let mut run = Run {
            seeds: args.seeds,
            binary,
            repro_command: repro_command(args.binary.as_deref()),
            out,
            running: JoinSet::new(),
            totals: Totals::default(),
            began: Instant::now(),
        };

        let completion = tokio::select! {
            result = run.run_all(args.jobs.into()) => Some(result),
            () = interrupt.wait_for_signals(1) => None,
        };

        // Kill the seeds that are still running, each by its PID.
        run.running.shutdown().await;
        let was_interrupted = completion.is_none();
        if let Some(Err(error)) = completion {
            return Err(error);
        }

        let has_passed = run.print_summary()?;
        if was_interrupted {
            Run::print_line("interrupted")?;
            return Ok(ExitCode::from(INTERRUPTED));
        }

        Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

/// Creates the file of `--out`, which must not exist yet.
fn create_out_file(path: &Path) -> anyhow::Result<File> {
    File::create_new(path).with_context(|| format!("creating {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "test x ... \nSIMULATED seed=7 hash=00ff simulated=10.5s wall=0.9s \
         processor=0.5s speed=21.0 escrows=3 kills=0; ";

    #[test]
    fn seed_result_depends_on_output_and_exit_status() {
        let passed = Outcome::parse(7, true, &format!("{LINE}all is well\n"), "");
        assert_eq!((passed.failed.clone(), passed.hash.as_str()), (None, "00ff"));
        assert!((passed.simulated_seconds - 10.5).abs() < 1e-9, "{passed:?}");
        assert_eq!(passed.seen, BTreeMap::from([("escrows".into(), 3), ("kills".into(), 0)]));

        let bad = Outcome::parse(7, false, &format!("{LINE}n1 lost the escrow at 9\n"), "");
        assert_eq!(bad.failed.as_deref(), Some("n1 lost the escrow at 9"));

        let silent = Outcome::parse(7, true, "", "");
        assert_eq!(silent.failed.as_deref(), Some("no result: it printed nothing"));

        let died = Outcome::parse(7, false, "", "thread panicked\nat once\n");
        assert_eq!(died.failed.as_deref(), Some("no result: at once"));
    }

    #[test]
    fn events_that_no_seed_covered_are_reported() {
        let mut totals = Totals::default();
        for seed in 0..MIN_SEEDS_FOR_COVERAGE {
            assert_eq!(totals.uncovered_events(), [""; 0]);
            totals.add(&Outcome::parse(seed, true, &format!("{LINE}all is well"), ""));
        }

        assert_eq!(totals.uncovered_events(), ["kills"]);
        assert!((totals.speed() - 21.0).abs() < 1e-6);
    }

    #[test]
    fn seeds_are_a_range_or_a_single_number() {
        assert_eq!(parse_seeds("3..5"), Ok(3..5));
        assert_eq!(parse_seeds("3"), Ok(3..4));
        assert!(
            parse_seeds("5..5").is_err()
                && parse_seeds("x").is_err()
                && parse_seeds("1..").is_err()
        );
    }

    #[test]
    fn test_binary_is_found_in_cargo_messages() {
        let other =
            r#"{"reason":"compiler-artifact","target":{"name":"holdfast"},"executable":null}"#;
        let right = r#"{"target":{"name":"simulation"},"executable":"/t/simulation-1"}"#;

        assert_eq!(executable(other), None);
        assert_eq!(executable("not JSON"), None);
        assert_eq!(executable(right), Some(PathBuf::from("/t/simulation-1")));
    }
}
