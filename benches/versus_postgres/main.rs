//! Benchmarks reports over many devices in Holdfast and in PostgreSQL with suitable indexes,
//! alternately, on the same data and machine. Requires Debian's `postgresql`. Prints a table for
//! `docs/develop/performance.md`.
//!
//! `cargo bench --bench versus_postgres -- --devices 1000000`

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "this program prints its results to stdout")]

mod holdfast;
mod interference;
mod postgres;
#[path = "../common/steady.rs"]
mod steady;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser as _;
use holdfast_proto::v1;

use holdfast::Holdfast;
use postgres::Postgres;

/// Number of times that each load is run. Medians are shown.
const LOAD_ROUNDS: usize = 5;

#[derive(Debug, clap::Parser)]
struct Args {
    /// Number of devices
    #[arg(long, default_value_t = 1_000_000)]
    devices: u32,
    /// Number of times that each query is run
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each run of a load, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Directory of the PostgreSQL binaries
    #[arg(long, default_value = "/usr/lib/postgresql/15/bin")]
    postgres: PathBuf,
    /// Directory on the disk to be measured
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Passed by `cargo bench` to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
}

/// Equivalent queries for both systems.
struct Query {
    name: &'static str,
    sql: String,
    report: v1::RunReportRequest,
    rounds: usize,
}

fn queries(devices: u32, rounds: usize) -> Vec<Query> {
    let report =
        |name: &str| v1::RunReportRequest { report: name.to_owned(), ..Default::default() };
    let page = v1::RunReportRequest {
        compliance_status: v1::ComplianceStatus::NonCompliant.into(),
        order: v1::ReportOrder::LastContact.into(),
        page_size: 100,
        ..report("enterprise-compliance-details")
    };
    let middle = devices / 2;
    // The columns of the report of the same name, as text. Of several ways to join them, this one
    // is the fastest in PostgreSQL.
    let everything = "SELECT split_part(d.host_name, '.', 1), substr(d.host_name, strpos(d.host_name, '.') + 1), 'Portable', d.os,
        CASE v.open WHEN 0 THEN 'Compliant' ELSE 'Non-compliant' END, 'Not configured', 'Not configured', 'Not configured', 'Not configured',
        u.names, 'Non-Exempt', d.manufacturer, d.model, v.details, to_char(d.last_contact AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS\"Z\"'), d.id
        FROM devices d
        LEFT JOIN (SELECT device, string_agg(name, ', ') names FROM users GROUP BY device) u ON u.device = d.id
        LEFT JOIN (SELECT device, count(*) FILTER (WHERE encryption <> 2) open,
            string_agg(CASE encryption WHEN 2 THEN NULL ELSE 'Drive ' || id || ' is not encrypted' END, '; ') details
            FROM volumes GROUP BY device) v ON v.device = d.id
        ORDER BY d.host_name";
    let lines = "SELECT d.host_name, d.status, d.last_contact, string_agg(u.name, ', ') FROM devices d LEFT JOIN users u ON u.device = d.id";
    vec![
        Query {
            name: "devices by status",
            sql: "SELECT status, count(*) FROM devices GROUP BY status".to_owned(),
            report: report("enterprise-compliance"),
            rounds,
        },
        Query {
            name: "non-compliant, the newest 100",
            sql: "SELECT * FROM devices WHERE status = 2 ORDER BY last_contact DESC, id LIMIT 100"
                .to_owned(),
            report: page,
            rounds,
        },
        Query {
            name: "100 by a part of the name",
            sql: format!(
                "SELECT * FROM devices WHERE host_name LIKE '%{:05}%' ORDER BY host_name LIMIT 100",
                middle % 100_000
            ),
            report: v1::RunReportRequest {
                computer: format!("{:05}", middle % 100_000),
                page_size: 100,
                ..report("enterprise-compliance-details")
            },
            rounds,
        },
        Query {
            name: "a user's computers",
            sql: format!(
                "{lines} WHERE d.id IN (SELECT device FROM users WHERE name = 'CORP\\user{middle}') GROUP BY d.id"
            ),
            report: v1::RunReportRequest {
                user: format!("CORP\\user{middle}"),
                ..report("computer-compliance")
            },
            rounds,
        },
        Query {
            name: "all devices with their users: computer-compliance",
            sql: format!("COPY ({everything}) TO STDOUT CSV"),
            report: v1::RunReportRequest { csv: true, ..report("computer-compliance") },
            rounds: 3,
        },
    ]
}

fn median(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times.get(times.len() / 2).map_or(0.0, Duration::as_secs_f64) * 1000.0
}

fn row(name: &str, theirs: f64, ours: f64, ratio: f64) {
    println!("| {name} | {theirs:.1} | {ours:.1} | {ratio:.2} |");
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    if !args.postgres.join("initdb").exists() {
        println!("SKIPPED: {} has no PostgreSQL (Debian: postgresql)", args.postgres.display());
        return Ok(());
    }
    let postgres = Postgres::start(&args.postgres, args.dir.as_deref())?;
    let begun = Instant::now();
    postgres.fill(args.devices)?;
    println!("PostgreSQL has {} devices after {:.0?}", args.devices, begun.elapsed());
    let begun = Instant::now();
    let mut holdfast = Holdfast::start(args.dir.as_deref()).await?;
    holdfast.fill(args.devices).await?;
    println!("Holdfast has them after {:.0?}, on three servers", begun.elapsed());
    println!("\n| | PostgreSQL, ms | Holdfast, ms | Holdfast takes |\n|---|---|---|---|");
    for Query { name, sql, report, rounds } in queries(args.devices, args.rounds) {
        let (mut of_postgres, mut of_holdfast) = (Vec::new(), Vec::new());
        for _ in 0..=rounds {
            of_postgres.push(postgres.time(&sql)?);
            of_holdfast.push(holdfast.time(&report).await?);
        }
        // Skip the first round, which ran with cold caches.
        let rest = |times: Vec<Duration>| median(times.into_iter().skip(1).collect());
        let (one, other) = (rest(of_postgres), rest(of_holdfast));
        row(name, one, other, other / one);
    }
    let pages =
        queries(args.devices, args.rounds).into_iter().filter(|query| query.rounds == args.rounds);
    let pages: Vec<_> = pages.map(|query| query.report).collect();
    let (mut alone, mut busy, mut fewest) = (Vec::new(), Vec::new(), u64::MAX);
    for _ in 0..LOAD_ROUNDS {
        alone.push(interference::p99(&holdfast, args.seconds, Vec::new()).await?.0);
        let (p99, queries) = interference::p99(&holdfast, args.seconds, pages.clone()).await?;
        busy.push(p99);
        fewest = fewest.min(queries);
    }
    println!(
        "\np99 of 100 escrows/s: {:.1} ms alone, {:.1} ms beside 185 reports/s of devices and one query after the other (at least {fewest} a second)",
        median(alone),
        median(busy)
    );
    println!("{}", holdfast.measure_restart().await?);
    drop(holdfast);
    let (mut theirs, mut ours) = (Vec::new(), Vec::new());
    for _ in 0..LOAD_ROUNDS {
        theirs.push(postgres.report_throughput(args.seconds)?);
        ours.push(holdfast::report_throughput(args.seconds, args.dir.as_deref()).await?);
    }
    let [theirs, ours] = [theirs, ours].map(|mut rates| {
        rates.sort_unstable_by(f64::total_cmp);
        rates.get(LOAD_ROUNDS / 2).copied().unwrap_or_default()
    });
    println!("\n| | PostgreSQL | Holdfast | |\n|---|---|---|---|");
    row("reports a second", theirs, ours, ours / theirs);
    Ok(())
}
