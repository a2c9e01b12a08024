//! Runs seeds, each in its own process.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use holdfast_core::testing::{is_thorough, sample};

use super::nemesis::FaultProfile;
use super::run::run;

const SEED: &str = "HOLDFAST_SIM_SEED";
const SEEDS: &str = "HOLDFAST_SIM_SEEDS";
/// Selects the fault profile; see [`FaultProfile::named`].
const FAULTS: &str = "HOLDFAST_SIM_FAULTS";
const JOBS: &str = "HOLDFAST_SIM_JOBS";
const ECHO: &str = "HOLDFAST_SIM_ECHO";
/// The seeds of a thorough run, each taking about 4 s of CPU time unoptimised. They are enough to
/// hit every coverage counter.
const THOROUGH_SEEDS: std::ops::Range<u64> = 100..124;
/// The seeds of any other run, in addition to those that the other tests name.
const QUICK_SEEDS: std::ops::Range<u64> = 100..101;
/// Default number of seeds that run in parallel.
const DEFAULT_JOBS: usize = 2;

/// Runs a seed in its own process. Returns its summary line and whether it passed.
fn run_child(seed: u64) -> (String, bool) {
    run_child_with_faults(seed, &variable(FAULTS).unwrap_or_default())
}

fn run_child_with_faults(seed: u64, faults: &str) -> (String, bool) {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "seeds::one_seed", "--nocapture", "--test-threads=1"])
        .env(SEED, seed.to_string())
        .env(FAULTS, faults)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().find_map(|line| line.split_once("SIMULATED ").map(|(_, line)| line));
    let what = match line {
        Some(line) => line.to_owned(),
        None => format!("seed={seed} {}", String::from_utf8_lossy(&output.stderr)),
    };
    // A process that ran no seed also exits successfully.
    (what, output.status.success() && line.is_some())
}

/// Parses the `name=count` pairs of a summary line.
fn counts(line: &str) -> Vec<(String, u64)> {
    let words = line.split(';').next().unwrap_or_default().split_whitespace();
    let pairs = words.filter_map(|word| word.split_once('='));
    pairs.filter_map(|(name, times)| Some((name.to_owned(), times.parse().ok()?))).collect()
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Parses `A..B` or a single number.
fn range(text: &str) -> std::ops::Range<u64> {
    match text.split_once("..") {
        Some((from, to)) => from.parse().unwrap()..to.parse().unwrap(),
        None => {
            let seed = text.parse().unwrap();
            seed..seed + 1
        }
    }
}

/// Timeout for one seed: a hundred times its duration in an unoptimised build.
const SEED_TIMEOUT: Duration = Duration::from_secs(600);

/// Starts a watchdog that exits the process, as a failed test would, unless the returned sender is
/// dropped within `limit`. A simulation step that never ends cannot be interrupted in any other
/// way.
fn start_watchdog(limit: Duration, seed: u64) -> Sender<()> {
    let (running, end) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        if end.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            println!("\nSIMULATED seed={seed} is not done after {} s", limit.as_secs());
            holdfast_core::process::exit(101);
        }
    });
    running
}

/// Runs the seed in `HOLDFAST_SIM_SEED` in this process, which must run no other test. Without that
/// variable, the test starts such a process for seed 0.
#[test]
fn one_seed() {
    let Some(seed) = variable(SEED) else {
        let (line, passed) = run_child(0);
        return assert!(passed, "{line}");
    };
    let seed = seed.parse().unwrap();
    let faults = FaultProfile::named(&variable(FAULTS).unwrap_or_default());
    let _running = start_watchdog(SEED_TIMEOUT, seed);
    let report = run(seed, faults, variable(ECHO).is_some());
    let speed = report.simulated.as_secs_f64() / report.cpu_time.as_secs_f64();
    println!(
        "\nSIMULATED seed={seed} hash={:016x} simulated={:.1}s wall={:.2}s processor={:.2}s speed={speed:.1} {}; {}",
        report.hash,
        report.simulated.as_secs_f64(),
        report.wall.as_secs_f64(),
        report.cpu_time.as_secs_f64(),
        report.coverage,
        report.violations.first().map_or("all is well", String::as_str),
    );
    if !report.violations.is_empty() {
        let last = report.events.len().saturating_sub(40);
        panic!("{}\n{}", report.violations.join("\n"), report.events[last..].join("\n"));
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let hash = |(line, passed): (String, bool)| {
        assert!(passed, "{line}");
        line.split_whitespace().find(|word| word.starts_with("hash=")).unwrap().to_owned()
    };
    let first = hash(run_child(1));
    assert_eq!(first, hash(run_child(1)));
    if is_thorough() {
        assert_ne!(first, hash(run_child(2)));
    }
}

#[test]
fn node_is_trusted_again_after_its_clock_is_corrected() {
    // A node whose clock was ten years ahead rejected certificates on its existing connections.
    // That rejection must not stay attached to the connections.
    let (line, passed) = run_child(266);
    assert!(passed, "{line}");
    assert!(counts(&line).iter().any(|(name, times)| name == "refused_for_time" && *times > 0));
}

#[test]
fn snapshot_is_resent_after_its_connection_dies_silently() {
    // A new member once waited a minute for the snapshot without this being detected.
    let (line, passed) = run_child(6245);
    assert!(passed, "{line}");
}

#[test]
fn invariants_hold_under_the_other_fault_profiles() {
    let runs = [
        ("votes", 5),
        ("probes", 5),
        ("upgrades", 5),
        ("elections", 5),
        // One server is 300 ms away.
        ("sites", 0),
        // Three sites are 120 ms apart.
        ("sites", 11),
        ("distance", 5),
    ];

    for (faults, seed) in sample(runs) {
        let (line, passed) = run_child_with_faults(seed, faults);
        assert!(passed, "{faults}: {line}");
    }
}

#[test]
fn invariants_hold_under_many_seeds() {
    let default_seeds = if is_thorough() { THOROUGH_SEEDS } else { QUICK_SEEDS };
    let seeds = variable(SEEDS).map_or(default_seeds, |text| range(&text));
    let jobs = variable(JOBS).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_JOBS);
    let began = Instant::now();
    let seen = Mutex::new(BTreeMap::<String, u64>::new());
    let todo = Mutex::new(seeds.clone());
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let Some(seed) = todo.lock().unwrap().next() else { return };
                    let (line, passed) = run_child(seed);
                    println!("{line}");
                    for (name, times) in counts(&line) {
                        *seen.lock().unwrap().entry(name).or_default() += times;
                    }
                    if !passed {
                        failed.lock().unwrap().push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    let took: Duration = began.elapsed();
    println!("seeds {seeds:?} in {:.0} s, failed: {failed:?}", took.as_secs_f64());
    assert!(
        failed.is_empty(),
        "failing seeds: {failed:?}. To repeat one: {SEED}={} {ECHO}=1 cargo test --test simulation -- --exact \
         seeds::one_seed --nocapture",
        failed[0]
    );
    let never: Vec<_> =
        seen.into_inner().unwrap().into_iter().filter(|(_, times)| *times == 0).collect();
    assert!(seeds != THOROUGH_SEEDS || never.is_empty(), "no seed had any of this: {never:?}");
}
