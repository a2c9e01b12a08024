//! A cluster of three Holdfast servers. While it loads the data, this program acts as one of them,
//! because a million devices calling the API would take too long.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::Client;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{
    Actor, CipherStrength, DeviceId, EncryptionState, OperatorName, RequestId, Role, Text,
    UnlockMethod, User, VolumeCompliance, VolumeId, VolumeKind,
};
use holdfast_core::fs::StdFs;
use holdfast_devtools::local_cluster::{LocalCluster, LocalOptions};
use holdfast_proto::v1;
use holdfast_replication::raft::Node;
use holdfast_server::config::ConfigSources;
use holdfast_server::{Credentials, Listeners, Server};
use holdfast_state::{Command, CommandBody, ReportCompliance, StateVersion};
use tempfile::TempDir;
use uuid::Uuid;

const PROGRAM: &str = env!("CARGO_BIN_EXE_holdfast");
/// Number of reports in flight while the data is loaded.
const IN_FLIGHT: usize = 1024;

pub(crate) struct Holdfast {
    cluster: LocalCluster,
    client: Client,
    _dir: TempDir,
}

fn directory(base: Option<&Path>) -> Result<TempDir> {
    Ok(match base {
        Some(base) => tempfile::tempdir_in(base)?,
        None => tempfile::tempdir()?,
    })
}

/// Returns the device reports per second that three servers accept. Each is durable on a majority
/// before it is acknowledged.
pub(crate) async fn report_throughput(seconds: u64, base: Option<&Path>) -> Result<f64> {
    let dir = directory(base)?;
    let mut command = tokio::process::Command::new(PROGRAM);
    command.args([
        "bench",
        "compliance",
        "--local",
        "-o",
        "json",
        "--clients",
        "64",
        "--connections",
        "16",
    ]);
    command.arg("--seconds").arg(seconds.to_string()).arg("--dir").arg(dir.path().join("cluster"));
    let output = command.stdin(Stdio::null()).output().await?;
    if !output.status.success() {
        bail!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    answer.get("operations_per_second").and_then(serde_json::Value::as_f64).context("no rate")
}

fn text(field: &'static str, text: impl Into<String>) -> Result<Text> {
    Ok(Text::name(field, text)?)
}

/// Builds the report of device `n`, with the same data as in PostgreSQL.
fn report(n: u32) -> Result<ReportCompliance> {
    let device = DeviceId::new(Uuid::from_u128(n.into()));
    let encryption =
        if n % 100 < 13 { EncryptionState::NotEncrypted } else { EncryptionState::Encrypted };
    let volume = |number: u32| -> Result<_> {
        Ok(VolumeCompliance {
            volume: VolumeId::new(Uuid::from_u128(number.into())),
            kind: if number == 1 { VolumeKind::OperatingSystem } else { VolumeKind::FixedData },
            mount_point: text("mount_point", if number == 1 { "C:" } else { "D:" })?,
            boot_order: 0,
            encryption,
            protection_on: encryption == EncryptionState::Encrypted,
            cipher: Text::default(),
            strength: Some(CipherStrength::XtsAes256),
            unlocks: [UnlockMethod::Tpm].into(),
            recovery_keys: Default::default(),
            recovery_keys_complete: false,
            stale_tpm_digest: 0,
            findings: Vec::new(),
            volume_key_hash: 0,
            failure: None,
            verified_key: None,
        })
    };
    let user = |number: u32| User::new("CORP", format!("user{number}"));
    let users = (0..=u32::from(n.is_multiple_of(5))).map(|more| user(n + more));
    Ok(ReportCompliance {
        device,
        host_name: text("host_name", format!("pc-{n:07}.corp.example"))?,
        operating_system: text("operating_system", "Windows 11")?,
        manufacturer: text("manufacturer", "Example")?,
        agent_version: Default::default(),
        serial_number: Default::default(),
        run: None,
        model: text("model", format!("Book {}", n % 40))?,
        users: users.collect::<Result<_, _>>()?,
        logins: Vec::new(),
        volumes: (1..=1 + n % 2).map(volume).collect::<Result<_>>()?,
        has_tpm: Some(true),
        is_portable: Some(true),
    })
}

async fn serve_and_fill(file: PathBuf, devices: u32) -> Result<()> {
    let config = ConfigSources { config: Some(file), ..Default::default() }.load()?;
    let credentials = Credentials::load(&config)?;
    let listeners = Listeners::bind(&config).await?;
    let clock = Arc::new(SystemClock);
    let node = Node::start(StdFs, config.node_options(StateVersion::NEWEST), clock.clone()).await;
    let node = node.map_err(|error| anyhow::anyhow!("{error}"))?;
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server = Server::new(config, node.clone(), credentials, clock);
    let served = tokio::spawn(server.serve(listeners, async move { drop(stopped.await) }));
    let proposed = stream::iter(1..=devices).map(|n| propose(node.clone(), n));
    proposed.buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
    drop(stop);
    served.await??;
    Ok(())
}

async fn propose(node: Node, n: u32) -> Result<()> {
    let report = report(n)?;
    let command = Command {
        salt: Default::default(),
        actor: Actor::Agent(report.device),
        certificate: None,
        address: None,
        claims: Default::default(),
        request_id: RequestId::new(Uuid::new_v4()),
        time: SystemClock.now(),
        body: CommandBody::ReportCompliance(report),
    };
    loop {
        match node.propose(command.clone()).await {
            Ok(applied) => return applied.outcome.map(drop).map_err(anyhow::Error::from),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

impl Holdfast {
    pub(crate) async fn start(base: Option<&Path>) -> Result<Self> {
        let dir = directory(base)?;
        let options = LocalOptions {
            binary: PathBuf::from(PROGRAM),
            dir: dir.path().to_owned(),
            extra: toml::Table::new(),
        };
        let mut cluster = LocalCluster::prepare(options)?;
        cluster.start().await?;
        let reader: OperatorName = "reader".parse()?;
        cluster.grant(&reader, &[Role::ReportReader]).await?;
        let client = cluster.client_of_node(2, &cluster.operator(&reader)?)?;
        Ok(Self { cluster, client, _dir: dir })
    }

    /// Replaces server 1 with this process, proposes the devices' reports, and then restarts
    /// server 1.
    pub(crate) async fn fill(&mut self, devices: u32) -> Result<()> {
        self.cluster.stop_node(1).await?;
        let file = self.cluster.node(1)?.config_path();
        // Use a separate runtime. Shutting it down closes the other servers' connections, which
        // would otherwise keep the data directory open.
        let filled = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Runtime::new()?;
            let filled = runtime.block_on(serve_and_fill(file, devices));
            runtime.shutdown_timeout(Duration::from_secs(10));
            filled
        });
        filled.await??;
        self.cluster.start_node(1).await?;
        self.ready(2).await.map(drop)
    }

    /// Returns a client that may read reports.
    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the client and id of a new device.
    pub(crate) fn agent(&self) -> Result<(Client, DeviceId)> {
        let device = DeviceId::new(Uuid::new_v4());
        Ok((self.cluster.client(&self.cluster.agent(device)?)?, device))
    }

    /// Returns the time that a report takes, from the request over mTLS to its last line.
    pub(crate) async fn time(&self, request: &v1::RunReportRequest) -> Result<Duration> {
        Self::read(&self.client, request).await
    }

    pub(crate) async fn read(client: &Client, request: &v1::RunReportRequest) -> Result<Duration> {
        let begun = Instant::now();
        let mut report = client.report(request).await?;
        let mut lines = 0;
        while let Some(part) = report.next().await? {
            lines += part.lines.len() + part.csv.len();
        }
        anyhow::ensure!(lines > 0, "{request:?} finds nothing");
        Ok(begun.elapsed())
    }

    /// Waits until a server can generate reports.
    async fn ready(&self, id: u64) -> Result<Duration> {
        let begun = Instant::now();
        let client =
            self.cluster.client_of_node(id, &self.cluster.operator(&"reader".parse()?)?)?;
        let request = v1::RunReportRequest {
            report: "enterprise-compliance".to_owned(),
            stale: true,
            ..Default::default()
        };
        while client.report(&request).await.is_err() {
            anyhow::ensure!(begun.elapsed() < Duration::from_secs(300), "no report in time");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(begun.elapsed())
    }

    /// Returns the resident memory of a server, in MiB.
    fn memory(&self, id: u64) -> Result<u64> {
        let pid = self.cluster.node(id)?.pid().context("it does not run")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.trim().split(' ').next()).context("no VmRSS")?;
        Ok(kib.parse::<u64>()? / 1024)
    }

    /// Kills and restarts a server, and describes its recovery time and memory use.
    pub(crate) async fn measure_restart(&mut self) -> Result<String> {
        self.cluster.kill_node(3).await?;
        let begun = Instant::now();
        self.cluster.start_node(3).await?;
        let (live, before) = (begun.elapsed(), self.memory(3)?);
        let reports = self.ready(3).await?;
        let at_once = self.memory(3)?;
        // Memory that was needed only for loading is returned to the system a little later.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let after = self.memory(3)?;
        Ok(format!(
            "killed and started: it answers after {live:.1?}, and makes reports {reports:.1?} later; memory before that {before} MiB, after it {at_once} MiB, and 10 s later {after} MiB"
        ))
    }
}
