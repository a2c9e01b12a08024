//! `holdfast bench fleet`: simulates thousands of devices in one process. Each runs the complete
//! agent, but has no disk.
//!
//! All devices enrol, escrow their volume's key, report, and then check in. Each report and each
//! check-in starts at a random time within the given window, like those of real agents with jitter.
//! Each device has its own key pair, certificate, spool and connection, disconnects after each
//! call, and backs off after a failure as an agent does. A report's latency is measured from its
//! scheduled time, so that queueing delay is included.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use holdfast_agent::config::{Config, Layer};
use holdfast_agent::providers::simulated::device::{FleetDevice, FleetError};
use holdfast_agent::servers::backoff::CALL_BACKOFF;
use holdfast_cli::Context;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Printer, Show, TextOutput};
use holdfast_client::enrolment::setup_file::SetupFile;
use holdfast_client::{NewToken, with_causes};
use holdfast_core::crypto::{EnrolmentToken, system_rng};
use holdfast_core::domain::TokenBinding;
use parking_lot::Mutex;
use rand::RngExt as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::load::histogram;
use super::report::Latency;
use super::usage::{UsageDelta, UsageSample};
use super::{BenchArgs, directory};
use crate::local_cluster::{LocalCluster, LocalOptions};

/// Maximum number of attempts per phase before a simulated device counts as failed.
const MAX_ATTEMPTS: u32 = 8;
/// Maximum number of devices that enrol at a time. All have one address, from which a server
/// accepts 64 connections without a certificate. More devices would evict each other and back off.
const MAX_CONCURRENT_ENROLMENTS: u64 = 48;
/// Number of file descriptors that the fleet benchmark needs in addition to one spool lock per
/// device and three per call.
const EXTRA_FILE_DESCRIPTORS: u64 = 256;
/// The agent's default report interval: 90 minutes.
const DEFAULT_REPORT_INTERVAL: Duration = Duration::from_secs(5400);

/// A phase of the fleet benchmark. All devices complete one phase before the next begins.
enum WorkloadPhase {
    Enrol(EnrolmentToken),
    Protect,
    Report,
    /// A second report, which equals the first and is therefore sent as a check-in.
    CheckIn,
}

impl WorkloadPhase {
    const fn name(&self) -> &'static str {
        match self {
            Self::Enrol(_) => "enrol",
            Self::Protect => "escrow a key",
            Self::Report => "report",
            Self::CheckIn => "check in",
        }
    }

    async fn run(&self, device: &mut FleetDevice) -> Result<(), FleetError> {
        match self {
            Self::Enrol(token) => device.enrol(token).await,
            Self::Protect => device.call(false).await,
            Self::Report | Self::CheckIn => device.call(true).await,
        }
    }
}

/// The measurements of one phase of the fleet benchmark.
#[derive(Debug, Serialize)]
struct PhaseResult {
    name: &'static str,
    devices: u64,
    failed: u64,
    /// Total number of retries that the devices made in this phase.
    repeated: u64,
    seconds: f64,
    devices_per_second: f64,
    latency_ms: Latency,
    /// Number of failures by error message, including those that succeeded on retry.
    troubles: BTreeMap<String, u64>,
    cpu: UsageDelta,
}

/// The result of the fleet benchmark.
#[derive(Debug, Serialize)]
struct Report {
    devices: u32,
    clients: u64,
    phases: Vec<PhaseResult>,
    /// Resident memory of the benchmark process at the end of the run, in bytes, divided by the
    /// number of devices.
    bytes_per_device: u64,
}

/// The latencies and failure counts that are collected while a phase of the fleet benchmark runs.
struct PhaseCounters {
    latency: Histogram<u64>,
    failed: u64,
    repeated: u64,
    troubles: BTreeMap<String, u64>,
}

pub(super) async fn run(context: &Context, args: &BenchArgs) -> CommandResult {
    raise_file_limit(args)?;
    let (dir, _temporary) = directory(args)?;

    let report = if args.local {
        let mut cluster = LocalCluster::prepare(LocalOptions::of_this_program(&dir)?)?;
        context.printer.progress("starting three servers");
        let measured = local(context.printer, args, &mut cluster).await;
        let stopped = cluster.stop().await;
        let report = measured?;
        stopped?;
        report
    } else {
        let (config, token) = remote(context, args)?;
        measure(context.printer, args, &config, token, &dir, &[]).await?
    };

    context.printer.print(&report)?;
    let failed = report.phases.iter().any(|phase| phase.failed > 0);
    Ok(if failed { Exit::Partial } else { Exit::Ok })
}

/// Raises the open file limit if needed, because each device keeps its spool's lock file open.
fn raise_file_limit(args: &BenchArgs) -> Result<(), CliError> {
    let wanted = u64::from(args.devices)
        .saturating_add(args.clients.saturating_mul(3))
        .saturating_add(EXTRA_FILE_DESCRIPTORS);
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }

    if let Some(most) = limit.maximum.filter(|most| *most < wanted) {
        let problem = format!(
            "the devices need {wanted} open files, but the limit is {most} (ulimit -n): reduce \
             --devices"
        );
        return Err(CliError::usage(problem));
    }

    setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })
        .map_err(|error| CliError::failed(format!("allowing {wanted} open files: {error}")))
}

async fn local(
    printer: Printer,
    args: &BenchArgs,
    cluster: &mut LocalCluster,
) -> Result<Report, CliError> {
    cluster.start().await?;
    let pids: Vec<_> =
        cluster.nodes().iter().filter_map(|node| Some((node.id(), node.pid()?))).collect();

    let administrator = cluster.administrator()?;
    if administrator.agent_cas().await?.is_empty() {
        administrator.create_agent_ca(1).await?;
    }

    let token = EnrolmentToken::generate(&mut system_rng());
    administrator.create_group(&"bench".parse()?).await?;
    let binding = TokenBinding { group: "bench".parse()?, count: args.devices };
    let new_token = NewToken { token, binding, ttl: Duration::from_secs(24 * 3600) };
    let token = administrator.issue_token(new_token).await?.setup.token;

    let list = |addresses: &str| addresses.split(',').map(str::to_owned).collect();
    let config = config(list(&cluster.endpoints()), &cluster.client_ca())?;
    let report = measure(printer, args, &config, token, &cluster.dir().join("fleet"), &pids).await;
    cluster.check_running()?;
    report
}

/// Returns the agent configuration and enrolment token for the cluster given by flags and
/// environment.
fn remote(context: &Context, args: &BenchArgs) -> Result<(Config, EnrolmentToken), CliError> {
    let (Some(addr), Some(ca), Some(token)) =
        (&context.connection.addr, &context.connection.cacert, &args.token_file)
    else {
        let problem = "give --addr, --cacert and --token-file, or --local";
        return Err(CliError::usage(problem));
    };

    let servers = addr.split(',').map(str::to_owned).collect();
    let token = SetupFile::read_private(token)?.token;
    Ok((config(servers, ca)?, token))
}

fn config(servers: Vec<String>, ca: &Path) -> Result<Config, CliError> {
    let layer = Layer { servers: Some(servers), node_ca: Some(ca.to_owned()), ..Layer::default() };
    Config::from_layer(layer).map_err(|error| CliError::usage(error.to_string()))
}

async fn measure(
    printer: Printer,
    args: &BenchArgs,
    config: &Config,
    token: EnrolmentToken,
    dir: &Path,
    pids: &[(u64, u32)],
) -> Result<Report, CliError> {
    let before = UsageSample::of(&[]);
    let mut devices = Vec::new();
    for _ in 0..args.devices {
        let device = FleetDevice::new(config, dir.join(Uuid::new_v4().to_string()));
        devices.push(device.map_err(|error| CliError::failed(with_causes(&error)))?);
    }

    let mut phases = Vec::new();
    for (phase, window) in [
        (WorkloadPhase::Enrol(token), Duration::ZERO),
        (WorkloadPhase::Protect, Duration::ZERO),
        (WorkloadPhase::Report, Duration::from_secs(args.seconds)),
        (WorkloadPhase::CheckIn, Duration::from_secs(args.seconds)),
    ] {
        let count = devices.len();
        printer.progress(format!("{count} devices {}", phase.name()));
        let clients = match phase {
            WorkloadPhase::Enrol(_) => args.clients.min(MAX_CONCURRENT_ENROLMENTS),
            _ => args.clients,
        };

        let handle = Handle::current();
        let phase = Arc::new(phase);
        let usage = UsageSample::of(pids);
        let name = phase.name();
        let calling = tokio::task::spawn_blocking(move || {
            let called = call_all(&handle, &mut devices, clients, window, &phase);
            (devices, called)
        });
        let (returned, called) = calling
            .await
            .map_err(|error| CliError::failed(format!("the devices ended: {error}")))?;
        devices = returned;

        let (tally, took) = called?;
        phases.push(PhaseResult::new(name, &tally, took, UsageSample::of(pids).since(&usage)));
    }

    let memory = UsageSample::of(&[]).since(&before).client.rss_bytes;
    let bytes_per_device = memory.checked_div(u64::from(args.devices)).unwrap_or(0);
    Ok(Report { devices: args.devices, clients: args.clients, phases, bytes_per_device })
}

/// Runs one phase on every device, each at a random time within `window`. Every concurrent caller
/// gets its own thread, because the agent syncs files with blocking calls.
fn call_all(
    handle: &Handle,
    devices: &mut [FleetDevice],
    clients: u64,
    window: Duration,
    phase: &WorkloadPhase,
) -> Result<(PhaseCounters, Duration), CliError> {
    let latency =
        histogram().map_err(|error| CliError::failed(format!("creating a histogram: {error}")))?;
    let tally =
        Mutex::new(PhaseCounters { latency, failed: 0, repeated: 0, troubles: BTreeMap::new() });

    let mut rng = rand::rng();
    let mut order: Vec<_> = devices
        .iter_mut()
        .map(|device| (window.mul_f64(rng.random_range(0.0..=1.0)), device))
        .collect();
    order.sort_by_key(|(at, _)| *at);
    let queue = Mutex::new(order.into_iter());

    let started = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..clients {
            scope.spawn(|| {
                loop {
                    // A separate statement, so that the queue lock is released while the device
                    // makes its call.
                    let next = queue.lock().next();
                    let Some((at, device)) = next else { return };

                    let begun = if window.is_zero() { started.elapsed() } else { at };
                    let (troubles, succeeded) = handle.block_on(async {
                        tokio::time::sleep(at.saturating_sub(started.elapsed())).await;
                        call(device, phase).await
                    });
                    tally.lock().record(
                        started.elapsed().saturating_sub(begun),
                        troubles,
                        succeeded,
                    );
                }
            });
        }
    });

    Ok((tally.into_inner(), started.elapsed()))
}

/// Runs one phase for one simulated device, retrying with the agent's backoff until it succeeds or
/// attempts run out. Returns the error of each failed attempt, and whether the phase finally
/// succeeded.
async fn call(device: &mut FleetDevice, phase: &WorkloadPhase) -> (Vec<String>, bool) {
    let mut backoff = CALL_BACKOFF;
    let mut troubles = Vec::new();
    loop {
        match phase.run(device).await {
            Ok(()) => return (troubles, true),
            Err(error) => troubles.push(with_causes(&error)),
        }

        if backoff.failures().saturating_add(1) >= MAX_ATTEMPTS {
            return (troubles, false);
        }
        let pause = backoff.next_with_full_jitter(None, &mut rand::rng());
        tokio::time::sleep(pause).await;
    }
}

impl PhaseCounters {
    fn record(&mut self, took: Duration, troubles: Vec<String>, succeeded: bool) {
        if succeeded {
            let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
            self.latency.saturating_record(micros);
        } else {
            self.failed = self.failed.saturating_add(1);
        }

        let repeated = troubles.len().saturating_sub(usize::from(!succeeded));
        self.repeated = self.repeated.saturating_add(u64::try_from(repeated).unwrap_or(u64::MAX));
        for trouble in troubles {
            let count = self.troubles.entry(trouble).or_default();
            *count = count.saturating_add(1);
        }
    }
}

impl PhaseResult {
    fn new(name: &'static str, tally: &PhaseCounters, took: Duration, cpu: UsageDelta) -> Self {
        let devices = tally.latency.len();
        #[allow(clippy::cast_precision_loss, reason = "a count of devices is far below 2^52")]
        let count = devices as f64;
        let seconds = took.as_secs_f64().max(0.001);

        Self {
            name,
            devices,
            failed: tally.failed,
            repeated: tally.repeated,
            seconds,
            devices_per_second: count / seconds,
            latency_ms: Latency::of(&tally.latency),
            troubles: tally.troubles.clone(),
            cpu,
        }
    }

    fn row(&self) -> [String; 9] {
        let latency = &self.latency_ms;
        let ms = |ms: f64| format!("{ms:.1} ms");
        let servers = self.cpu.servers.iter().fold(0.0, |sum, server| sum + server.cpu_seconds);

        [
            self.name.to_owned(),
            self.devices.to_string(),
            self.failed.to_string(),
            self.repeated.to_string(),
            format!("{:.0}", self.devices_per_second),
            ms(latency.p50),
            ms(latency.p99),
            ms(latency.max),
            format!("{servers:.1} s"),
        ]
    }
}

impl Show for Report {
    fn text_output(&self) -> TextOutput {
        let header = [
            "phase",
            "devices",
            "failed",
            "repeated",
            "per second",
            "p50",
            "p99",
            "max",
            "servers' CPU",
        ];
        let mut output = TextOutput::new()
            .line(format!(
                "fleet: {} devices, of which {} call at a time",
                self.devices, self.clients
            ))
            .line("")
            .table(header, self.phases.iter().map(PhaseResult::row))
            .line("")
            .line(format!("memory for each device: {} KiB", self.bytes_per_device / 1024));

        if let Some(reports) = self.phases.last() {
            let fleet = reports.devices_per_second * DEFAULT_REPORT_INTERVAL.as_secs_f64();
            output = output.line(format!(
                "as many reports as of {fleet:.0} devices that report every 90 minutes"
            ));
        }

        for phase in &self.phases {
            for (trouble, count) in &phase.troubles {
                output = output.line(format!("{}: {count} times {trouble}", phase.name));
            }
        }

        output
    }
}
