//! Benchmarks Holdfast and etcd alternately in one run on one machine, each with three servers,
//! mTLS everywhere, and the same number of clients and connections. An earlier Holdfast build can
//! be included. Prints a table for `docs/develop/performance.md`, which also explains where to get
//! etcd.
//!
//! `cargo bench --bench versus_etcd -- --etcd PROGRAM --before PROGRAM`

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "this program prints its results to stdout")]
#![allow(clippy::cast_precision_loss, reason = "counts are far below 2^52")]

mod etcd;
mod holdfast;
mod load;
mod wire;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Parser as _;

use etcd::Etcd;
use load::{Load, Measurement, Operation, Target};

/// Number of connections over which requests are spread, if at least this many are in flight.
const CONNECTIONS: usize = 4;

#[derive(Debug, clap::Parser)]
struct Args {
    /// Duration of each load, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of rounds per system; medians are shown
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Numbers of requests in flight
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    in_flight: Vec<usize>,
    /// Workloads to compare. `check-in` is also available, and needs about 128 requests in flight
    #[arg(long, value_delimiter = ',', default_value = "escrow,find,disclose,read")]
    loads: Vec<String>,
    /// Number of times that each system's leader is killed; 0 skips the failover test
    #[arg(long, default_value_t = 5)]
    gaps: usize,
    /// Path of the etcd binary
    #[arg(long, default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
    /// Directory on the disk to be measured
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// Path of an earlier `holdfast` binary, built with the same settings
    #[arg(long)]
    before: Option<PathBuf>,
    /// Passed by `cargo bench` to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    if !args.etcd.exists() {
        println!("SKIPPED: {} is missing (Debian: etcd-server)", args.etcd.display());
        return Ok(());
    }
    println!("| In flight | Load | Operations/s | p50 ms | p99 ms | CPU us | Errors |");
    println!("|---|---|---|---|---|---|---|");
    for &clients in &args.in_flight {
        let targets =
            if clients == 1 { &[Target::Leader, Target::Follower][..] } else { &[Target::All] };
        for &through in targets {
            let (connections, time) = (clients.min(CONNECTIONS), Duration::from_secs(args.seconds));
            for workload in &args.loads {
                compare(&args, workload, Load { clients, connections, through, time }).await?;
            }
        }
    }
    if args.gaps > 0 {
        gaps(&args).await?;
    }
    Ok(())
}

/// Prints one row for Holdfast and one for each system that it is compared with. In the latter,
/// each figure is followed by the ratio of Holdfast's figure to it.
async fn compare(args: &Args, workload: &str, load: Load) -> Result<()> {
    let kind = match workload {
        "escrow" => Some((Operation::Put, "etcd put")),
        "check-in" => Some((Operation::CheckIn, "etcd put, new connection")),
        "find" => Some((Operation::Txn, "etcd transaction")),
        "read" => Some((Operation::Get, "etcd get")),
        _ => None,
    };
    let (mut ours, mut before, mut etcd) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        ours.push(holdfast::run(Path::new(holdfast::PROGRAM), workload, load, &args.dir).await?);
        if let Some(program) = &args.before {
            before.push(holdfast::run(program, workload, load, &args.dir).await?);
        }
        if let Some((kind, _)) = kind {
            etcd.push(load::run(&Etcd::start(&args.etcd, &args.dir).await?, kind, load).await?);
        }
    }
    row(load, workload, &ours, &[]);
    for (name, theirs) in [("the same before", before), (kind.map_or("", |(_, name)| name), etcd)] {
        if !theirs.is_empty() {
            row(load, name, &theirs, &ours);
        }
    }
    Ok(())
}

fn median(rounds: &[Measurement], of: fn(&Measurement) -> Option<f64>) -> Option<f64> {
    let mut all: Vec<_> = rounds.iter().filter_map(of).collect();
    all.sort_unstable_by(f64::total_cmp);
    all.get(all.len() / 2).copied()
}

fn row(load: Load, name: &str, rounds: &[Measurement], ours: &[Measurement]) {
    let cell = |of: fn(&Measurement) -> Option<f64>, digits: usize| match (
        median(rounds, of),
        median(ours, of),
    ) {
        (Some(theirs), Some(ours)) => format!("{theirs:.digits$} (x {:.2})", ours / theirs),
        (Some(figure), None) => format!("{figure:.digits$}"),
        (None, _) => String::new(),
    };
    let (rate, cpu) = (cell(|it| Some(it.rate), 0), cell(|it| it.cpu, 0));
    let (p50, p99) = (cell(|it| Some(it.p50), 2), cell(|it| Some(it.p99), 2));
    let errors: u64 = rounds.iter().map(|it| it.errors).sum();
    let through = match load.through {
        Target::All => "",
        Target::Leader => ", leader",
        Target::Follower => ", follower",
    };
    println!("| {}{through} | {name} | {rate} | {p50} | {p99} | {cpu} | {errors} |", load.clients);
}

/// Measures failover by killing the leader under write load, alternating between the systems.
async fn gaps(args: &Args) -> Result<()> {
    const WRITERS: usize = 8;
    let (mut theirs, mut ours) = (Vec::new(), Vec::new());
    let base = &args.dir;
    for _ in 0..args.gaps {
        let mut cluster = Etcd::start(&args.etcd, base).await?;
        theirs.push(load::failover_gap(&mut cluster, WRITERS).await?);
        drop(cluster);
        ours.push(holdfast::failover_gap(WRITERS, base).await?);
    }
    println!();
    println!(
        "Longest time without an acknowledged write, leader killed with SIGKILL, {WRITERS} writers:"
    );
    println!();
    for (name, gaps) in [("etcd", &mut theirs), ("holdfast", &mut ours)] {
        gaps.sort_unstable();
        let median = gaps.get(gaps.len() / 2).context("no gap")?;
        println!("- {name}: median {} ms of {:?}", median.as_millis(), gaps);
    }
    Ok(())
}
