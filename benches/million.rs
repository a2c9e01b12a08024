//! Benchmarks three servers with a million keys: the import, escrows during and after it, an idle
//! cluster, and recovery after all servers are killed. Prints a table for
//! `docs/develop/performance.md`.
//!
//! `cargo bench --bench million -- --keys 1000000 --devices 1000000`

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "this program prints its results to stdout")]
#![allow(clippy::cast_precision_loss, reason = "counts are far below 2^52")]

#[path = "common/steady.rs"]
mod steady;

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser as _;
use holdfast_client::Client;
use holdfast_core::domain::{DeviceId, OperatorName, Role};
use holdfast_devtools::local_cluster::{LocalCluster, LocalOptions};
use serde_json::Value;
use tokio::process::Command;
use uuid::Uuid;

const PROGRAM: &str = env!("CARGO_BIN_EXE_holdfast");
/// Number of keys in the baseline cluster. A file of exactly 10,000 rows would be reported as
/// truncated.
const BASELINE_KEYS: u32 = 10_001;
/// Clock ticks per second, the unit in which Linux reports CPU time.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug, clap::Parser)]
struct Args {
    /// Number of keys to import
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    /// Number of devices that the keys belong to
    #[arg(long, default_value_t = 1_000_000)]
    devices: u32,
    /// Duration of each load, in seconds
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Directory on the disk to be measured
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Passed by `cargo bench` to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
}

/// Writes a CSV file of keys, as exported from a spreadsheet.
fn write_keys(path: &Path, keys: u32, devices: u32) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    writeln!(file, "Computer,KeyId,RecoveryPassword")?;
    for n in 0..u64::from(keys) {
        let groups =
            rand::random::<[u16; 8]>().map(|group| format!("{:06}", u32::from(group) * 11));
        let device = n * u64::from(devices) / u64::from(keys);
        writeln!(file, "pc-{device:07}.corp.example,{},{}", Uuid::new_v4(), groups.join("-"))?;
    }
    Ok(file.flush()?)
}

struct Cluster(LocalCluster);

impl Cluster {
    async fn start(dir: PathBuf) -> Result<Self> {
        let options = LocalOptions { binary: PROGRAM.into(), dir, extra: toml::Table::new() };
        let mut cluster = LocalCluster::prepare(options)?;
        cluster.start().await?;
        cluster.grant(&"mia".parse()?, &[Role::DataMigration]).await?;
        Ok(Self(cluster))
    }

    /// Runs `holdfast` and returns its JSON output.
    async fn run(&self, arguments: &[&str], path: &Path) -> Result<Value> {
        let mia = self.0.operator(&"mia".parse::<OperatorName>()?)?;
        let mut command = Command::new(PROGRAM);
        command.args(["-o", "json"]).args(arguments).arg(path);
        command.env("HOLDFAST_ADDR", self.0.endpoints()).env("HOLDFAST_CACERT", self.0.client_ca());
        command.env("HOLDFAST_CERT", &mia.certificate).env("HOLDFAST_KEY", &mia.private_key);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?}: {}: {stderr}", output.status);
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    async fn import(&self, file: &Path, keys: u32) -> Result<Duration> {
        let begun = Instant::now();
        let answer = self.run(&["key", "import", "--yes"], file).await?;
        let taken = answer.get("taken").and_then(Value::as_u64);
        ensure!(taken == Some(keys.into()), "{taken:?} of {keys} keys were imported");
        Ok(begun.elapsed())
    }

    /// Returns the escrows per second with 64 in flight, and their p50 latency in milliseconds.
    async fn load(&self, seconds: u64) -> Result<(f64, f64)> {
        let seconds = seconds.to_string();
        let bench = [
            "bench",
            "escrow",
            "--leave-test-data",
            "--clients",
            "64",
            "--rate",
            "12000",
            "--seconds",
            &seconds,
            "--pki",
        ];
        let answer = self.run(&bench, self.0.pki().directory()).await?;
        let number = |at| answer.pointer(at).and_then(Value::as_f64).context("no figure");
        Ok((number("/operations_per_second")?, number("/latency_ms/p50")?))
    }

    fn agent(&self) -> Result<(Client, DeviceId)> {
        let device = DeviceId::new(Uuid::new_v4());
        Ok((self.0.client(&self.0.agent(device)?)?, device))
    }

    /// Returns each server's CPU time so far in seconds, and its resident memory in MB.
    fn usage(&self) -> Result<Vec<(f64, u64)>> {
        let of = |pid: Option<u32>| -> Option<(f64, u64)> {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid?)).ok()?;
            // The first field after the program name is field 3.
            let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
            let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
            Some((
                (field(14)? + field(15)?) as f64 / TICKS_PER_SECOND,
                field(24)? * 4096 / 1_000_000,
            ))
        };
        self.0.nodes().iter().map(|node| of(node.pid()).context("a server has ended")).collect()
    }

    /// Returns the percentage of a core that each server uses while idle.
    async fn idle(&self, seconds: u64) -> Result<Vec<f64>> {
        let before = self.usage()?;
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let both = self.usage()?.into_iter().zip(before);
        Ok(both.map(|(now, before)| 100.0 * (now.0 - before.0) / seconds as f64).collect())
    }

    /// Kills all servers, and returns the time from their restart to the first acknowledged escrow.
    async fn recovery_time(&mut self) -> Result<Duration> {
        let agent = self.agent()?;
        agent.0.escrow_key().await?;
        for id in 1..=3 {
            self.0.kill_node(id).await?;
        }
        let begun = Instant::now();
        (1..=3).try_for_each(|id| self.0.spawn_node(id))?;
        while let Err(error) = steady::escrow(agent.clone(), 0).await {
            ensure!(begun.elapsed() < Duration::from_secs(600), "{error}");
        }
        Ok(begun.elapsed())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let Args { keys, devices, seconds, dir, bench: _ } = Args::parse();
    let dir = tempfile::tempdir_in(dir.unwrap_or_else(std::env::temp_dir))?;
    let (few, many) = (dir.path().join("few.csv"), dir.path().join("many.csv"));
    write_keys(&few, BASELINE_KEYS, BASELINE_KEYS)?;
    write_keys(&many, keys, devices)?;
    println!("| | |\n|---|---|");

    let mut small = Cluster::start(dir.path().join("small")).await?;
    println!("| idle, per cent of a core for each server | {:.2?} |", small.idle(seconds).await?);
    small.import(&few, BASELINE_KEYS).await?;
    let (rate, p50) = small.load(seconds).await?;
    println!("| escrows a second and p50 with {BASELINE_KEYS} keys | {rate:.0}, {p50:.1} ms |");
    small.0.stop().await?;

    let mut shared = Cluster::start(dir.path().join("shared")).await?;
    let alone = steady::p99(shared.agent()?, seconds).await?;
    // Wait for the first write, because the import reads all keys before it sends any.
    let during_import = async {
        let administrator = shared.0.administrator()?;
        let index = async || {
            let members = administrator.status().await?.members;
            anyhow::Ok(members.iter().map(|member| member.applied_index).max())
        };
        let before = index().await?;
        while index().await? == before {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        steady::p99(shared.agent()?, seconds).await
    };
    let during_import = tokio::select! {
        during_import = during_import => during_import?,
        ended = shared.import(&many, keys) => anyhow::bail!("the import has ended too soon: {ended:?}"),
    };
    println!(
        "| p99 of 100 escrows a second, alone and beside an import | {alone:.1?}, {during_import:.1?} |"
    );
    shared.0.stop().await?;

    let mut large = Cluster::start(dir.path().join("large")).await?;
    println!(
        "| import of {keys} keys of {devices} devices | {:.1?} |",
        large.import(&many, keys).await?
    );
    let (rate, p50) = large.load(seconds).await?;
    println!("| escrows a second and p50 with them | {rate:.0}, {p50:.1} ms |");
    let memory: Vec<_> = large.usage()?.into_iter().map(|(_, memory)| memory).collect();
    println!("| memory of each server, MB | {memory:?} |");
    println!("| first escrow after `kill -9` of all | {:.1?} |", large.recovery_time().await?);
    Ok(large.0.stop().await?)
}
