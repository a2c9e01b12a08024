//! `holdfast-chaos`: injects faults into real servers and checks the resulting history.

#![forbid(unsafe_code)]

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use holdfast_chaos::controls::{self, ControlOutcome};
use holdfast_chaos::env::Interrupt;
use holdfast_chaos::fault::{
    CATALOGUE, delay_packets, isolation_unsupported_reason, plain_unsupported_reason, select_kinds,
    unsupported_reason,
};
use holdfast_chaos::run::{Options, RunEnd, create_out_dir, program, run};
use holdfast_chaos::simulate::{SimulateArgs, simulate};
use holdfast_chaos::workload::FinalPass;
use holdfast_chaos::{check, report};
use holdfast_core::bug_injection::InjectedBug;

/// The exit code after SIGINT or SIGTERM.
const INTERRUPTED: u8 = 130;

/// Fault injection against real Holdfast servers
#[derive(Debug, Parser)]
#[command(name = "holdfast-chaos", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Run three servers under load, and inject host, network and disk faults
    Run(RunArgs),
    /// List all faults, what each does, and whether this machine supports it
    List,
    /// Check a recorded run again
    Check {
        /// Directory of the run
        dir: PathBuf,
    },
    /// Inject bugs into the product, one at a time, and verify that each is detected
    Controls(ControlsArgs),
    /// Run many seeds of the deterministic simulation
    Simulate(SimulateArgs),
    /// Delay the packets of a netfilter queue; used internally by `run`
    #[command(hide = true)]
    DelayPackets {
        /// Queue number
        queue: u16,
        /// Minimum delay in milliseconds
        base: u64,
        /// Maximum additional delay in milliseconds
        jitter: u64,
    },
}

#[derive(Debug, clap::Args)]
struct RunArgs {
    /// Minimum duration of the fault phase: 90s, 10m, 1h. It lasts until each fault has been
    /// injected
    #[arg(long, default_value = "120s", value_parser = parse_duration)]
    duration: Duration,
    /// Inject each fault exactly once; the duration is only the time that the faults share
    #[arg(long)]
    once: bool,
    /// Divide the faults among this many consecutive runs on fresh clusters, and skip no fault
    #[arg(long, requires = "once")]
    clusters: Option<NonZeroUsize>,
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Names or groups of faults, as `list` shows them (default: all)
    #[arg(long, value_delimiter = ',')]
    faults: Vec<String>,
    /// Number of servers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// New directory for the history, logs and report (default: a new temporary directory)
    #[arg(long)]
    out: Option<PathBuf>,
    /// Path of the holdfast binary (default: next to this program)
    #[arg(long)]
    server: Option<PathBuf>,
    /// Maximum number of operations per second (a run that achieves fewer than 100 is invalid)
    #[arg(long, default_value_t = 400)]
    rate: u32,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 24)]
    clients: u32,
    /// Number of devices that escrow keys
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=200))]
    devices: u32,
    /// Run plain processes on loopback, as without root, and skip faults that need more
    #[arg(long)]
    plain: bool,
    /// Keep the disk images
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, clap::Args)]
struct ControlsArgs {
    /// Run only the control for this injected bug
    #[arg(long, value_parser = controls::parse_bug)]
    only: Option<InjectedBug>,
    /// New directory for the output of the runs (default: a new temporary directory)
    #[arg(long)]
    out: Option<PathBuf>,
    /// Path of a holdfast binary with injected bugs (default: build it with cargo in the current
    /// directory)
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Path of a simulation binary with injected bugs (default: build it with cargo in the current
    /// directory)
    #[arg(long)]
    simulation: Option<PathBuf>,
    /// Number of simulations to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: usize,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(end);
    let number: u64 = digits.parse().map_err(|_| "a number with s, m or h".to_owned())?;

    let seconds = match unit {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        _ => return Err(format!("{unit:?} is none of s, m, h")),
    };

    Ok(Duration::from_secs(number.saturating_mul(seconds)))
}

fn print_line(line: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{line}").context("standard output")
}

fn list_faults() -> anyhow::Result<()> {
    let isolation_lack = isolation_unsupported_reason();
    if let Some(lack) = &isolation_lack {
        print_line(&format!("Plain processes on loopback behind a proxy: {lack}"))?;
    }

    print_line(
        "The seconds are the longest allowed outage of escrow and disclosure on the healthy \
         servers.",
    )?;

    for kind in CATALOGUE {
        let lack = if isolation_lack.is_none() {
            unsupported_reason(kind)
        } else {
            plain_unsupported_reason(kind)
        };
        let support = lack.map_or_else(|| "yes".to_owned(), |lack| format!("no: {lack}"));
        let bound = kind.bound.map_or_else(|| "any".to_owned(), |bound| format!("{bound} s"));

        print_line(&format!(
            "{:10} {:25} {bound:>5}  {support:4} {}",
            kind.group, kind.name, kind.does
        ))?;
    }

    Ok(())
}

fn start_run(args: RunArgs) -> anyhow::Result<ExitCode> {
    let kinds = select_kinds(&args.faults).map_err(anyhow::Error::msg)?;

    let lack = isolation_unsupported_reason();
    let isolated = !args.plain && lack.is_none();
    if !args.plain
        && let Some(lack) = lack
    {
        print_line(&format!("plain processes on loopback behind a proxy: {lack}"))?;
    }

    if !isolated {
        for kind in &kinds {
            if let Some(lack) = plain_unsupported_reason(kind) {
                print_line(&format!("left out: {}: {lack}", kind.name))?;
            }
        }
    }

    if f64::from(args.rate) < check::MIN_OPS_PER_SECOND {
        print_line(&format!(
            "warning: the run will be invalid, because --rate is below {}",
            check::MIN_OPS_PER_SECOND
        ))?;
    }

    let command = std::env::args().collect::<Vec<_>>().join(" ");
    let out = args.out.map_or_else(create_out_dir, Ok)?;
    std::fs::create_dir_all(&out).with_context(|| out.display().to_string())?;

    let options = Options {
        duration: args.duration,
        once: args.once,
        seed: args.seed,
        kinds,
        named: !args.faults.is_empty(),
        nodes: args.nodes,
        out: out.canonicalize()?,
        program: program(args.server.as_deref())?,
        isolated,
        rate: args.rate,
        clients: args.clients,
        devices: args.devices,
        final_pass: FinalPass::default(),
        keep: args.keep,
        command,
    };

    match args.clusters {
        Some(clusters) => run_on_fresh_clusters(&options, clusters.get()),
        None => run_and_check(options),
    }
}

/// Divides the faults among several runs. Restarts, copies and checks take longer with every key,
/// so short runs are cheaper than a long one.
fn run_on_fresh_clusters(overall: &Options, clusters: usize) -> anyhow::Result<ExitCode> {
    let clusters = clusters.min(overall.kinds.len());
    let interrupt = Interrupt::listen()?;
    let mut failures = 0;

    for index in 0..clusters {
        let options = Options {
            kinds: overall.kinds.iter().copied().skip(index).step_by(clusters).collect(),
            named: true,
            // Disclosures take most of the time of the final pass. Divide them among the runs, so
            // that all runs together make as many disclosures as a single run would.
            final_pass: FinalPass {
                disclosures: overall.final_pass.disclosures.div_ceil(clusters),
            },
            out: overall.out.join(format!("cluster-{}", index + 1)),
            ..overall.clone()
        };
        let names: Vec<_> = options.kinds.iter().map(|kind| kind.name).collect();
        print_line(&format!("cluster {}: --faults {}", index + 1, names.join(",")))?;

        // Use a new thread for each run. A run moves its thread into a network namespace and
        // deletes that namespace at its end, so the thread cannot be used again.
        let run_result = std::thread::spawn(|| run_and_check(options))
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match run_result {
            Ok(code) => failures += usize::from(code != ExitCode::SUCCESS),
            Err(error) => {
                tracing::error!("{error:#}");
                failures += 1;
            }
        }

        if interrupt.happened() {
            return Ok(ExitCode::from(INTERRUPTED));
        }
    }

    let kinds = overall.kinds.len();
    print_line(&format!("{kinds} kinds of fault on {clusters} clusters, {failures} failed"))?;
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_and_check(options: Options) -> anyhow::Result<ExitCode> {
    print_line(&format!("run in {}", options.out.display()))?;

    let out = options.out.clone();
    let run_result = run(options);
    tracing::info!("checking the history");
    let verdict = check_and_report(&out);

    if run_result? == RunEnd::Interrupted {
        return Ok(ExitCode::from(INTERRUPTED));
    }
    verdict
}

fn check_and_report(dir: &std::path::Path) -> anyhow::Result<ExitCode> {
    let verdict = check::check_dir(dir);
    report::write(dir, &verdict)?;

    for result in &verdict.results {
        let checked = format!("{} {}", result.checked, result.unit);
        print_line(&format!("{:14} {:?}, {checked}", result.name, result.status))?;
        for violation in result.violations.iter().take(5) {
            print_line(&format!("    {}", violation.what))?;
        }
    }
    for reason in &verdict.reasons {
        print_line(&format!("because {reason}"))?;
    }

    print_line(&format!("{:?}: {}", verdict.judgement, dir.join("report.html").display()))?;
    Ok(if verdict.green() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_outcome(outcome: &ControlOutcome) {
    let effort = format!("{} seeds, {} operations", outcome.seeds, outcome.seen.operations);
    let checkers = outcome.seen.checkers.join(", ");
    let line = match &outcome.fault {
        None => {
            format!("{:22} caught by {checkers} after {effort}: {}", outcome.bug, outcome.harness)
        }
        Some(fault) => {
            format!("{:22} FAILED after {effort}: {}: {fault}", outcome.bug, outcome.harness)
        }
    };

    // Ignore errors here: the outcome is printed again at the end, where a closed stdout is an
    // error.
    drop(print_line(&line));
}

fn run_controls(args: ControlsArgs) -> anyhow::Result<ExitCode> {
    let out = args.out.map_or_else(create_out_dir, Ok)?;
    std::fs::create_dir_all(&out).with_context(|| out.display().to_string())?;

    let programs = controls::Programs::find(args.binary, args.simulation)?;
    let options =
        controls::Options { only: args.only, out: out.canonicalize()?, programs, jobs: args.jobs };

    let outcomes = controls::run(&options, &print_outcome)?;
    let path = options.out.join("controls.json");
    holdfast_chaos::env::files::write(&path, &serde_json::to_vec_pretty(&outcomes)?)?;

    print_line("")?;
    outcomes.iter().for_each(print_outcome);

    let failures = outcomes.iter().filter(|outcome| outcome.fault.is_some()).count();
    print_line(&format!(
        "{} injected bugs, {failures} failed: {}",
        outcomes.len(),
        path.display()
    ))?;
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn main() -> anyhow::Result<ExitCode> {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("warn,holdfast_chaos=info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();

    match Cli::parse().command {
        Command::Run(args) => start_run(args),
        Command::List => {
            list_faults()?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Check { dir } => check_and_report(&dir),
        Command::Controls(args) => run_controls(args),
        Command::Simulate(args) => simulate(args),
        Command::DelayPackets { queue, base, jitter } => {
            delay_packets(queue, base, jitter)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
