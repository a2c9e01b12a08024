//! Holdfast and etcd in turns, in one run, on one machine: three servers each, mTLS between all, the same number of clients
//! and connections. An earlier Holdfast can take turns too. Prints a table for `docs/performance.md`, which says where etcd comes from.
//!
//! `cargo bench --bench versus_etcd -- --etcd PROGRAM --before PROGRAM`

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "the table is what this program is for")]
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
use load::{Figures, Kind, Load, Through};

/// Connections over which requests are spread, if there are that many in flight.
const CONNECTIONS: usize = 4;

#[derive(Debug, clap::Parser)]
struct Args {
    /// How long each load lasts
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// How often each takes its turn; medians are shown
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Requests in flight
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    in_flight: Vec<usize>,
    /// What is compared
    #[arg(long, value_delimiter = ',', default_value = "escrow,find,disclose,read")]
    loads: Vec<String>,
    /// How often each leader is killed; 0 to leave that out
    #[arg(long, default_value_t = 5)]
    gaps: usize,
    /// etcd's program
    #[arg(long, default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
    /// Directory on the disk that is to be measured
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// An earlier `holdfast`, built with the same settings
    #[arg(long)]
    before: Option<PathBuf>,
    /// What `cargo bench` passes to every benchmark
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
        let ways =
            if clients == 1 { &[Through::Leader, Through::Follower][..] } else { &[Through::All] };
        for &through in ways {
            let (connections, time) = (clients.min(CONNECTIONS), Duration::from_secs(args.seconds));
            for workload in &args.loads {
                turns(&args, workload, Load { clients, connections, through, time }).await?;
            }
        }
    }
    if args.gaps > 0 {
        gaps(&args).await?;
    }
    Ok(())
}

/// A row for Holdfast, and one for each that it is compared with: there the factor of Holdfast's figure stands behind each figure.
async fn turns(args: &Args, workload: &str, load: Load) -> Result<()> {
    let kind = match workload {
        "escrow" => Some((Kind::Put, "etcd put")),
        "find" => Some((Kind::Txn, "etcd transaction")),
        "read" => Some((Kind::Get, "etcd get")),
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

fn median(rounds: &[Figures], of: fn(&Figures) -> Option<f64>) -> Option<f64> {
    let mut all: Vec<_> = rounds.iter().filter_map(of).collect();
    all.sort_unstable_by(f64::total_cmp);
    all.get(all.len() / 2).copied()
}

fn row(load: Load, name: &str, rounds: &[Figures], ours: &[Figures]) {
    let cell = |of: fn(&Figures) -> Option<f64>, digits: usize| match (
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
        Through::All => "",
        Through::Leader => ", leader",
        Through::Follower => ", follower",
    };
    println!("| {}{through} | {name} | {rate} | {p50} | {p99} | {cpu} | {errors} |", load.clients);
}

/// Kills leaders under writes, in turns.
async fn gaps(args: &Args) -> Result<()> {
    const WRITERS: usize = 8;
    let (mut theirs, mut ours) = (Vec::new(), Vec::new());
    let base = &args.dir;
    for _ in 0..args.gaps {
        let mut cluster = Etcd::start(&args.etcd, base).await?;
        theirs.push(load::gap(&mut cluster, WRITERS).await?);
        drop(cluster);
        ours.push(holdfast::gap(WRITERS, base).await?);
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
