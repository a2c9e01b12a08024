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
use super::usage::{ServerProcess, UsageDelta, UsageSample};
use super::{BenchArgs, WorkingDirectory};
use crate::local_cluster::{LocalCluster, LocalOptions};

/// Maximum number of attempts per phase before a simulated device counts as failed.
const MAX_ATTEMPTS: u32 = 8;
/// Maximum number of devices that enrol at a time. All simulated devices share one address, and a
/// server accepts only 64 connections without a certificate from one address. With more devices,
/// the connections would evict each other, and the devices would back off.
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
            Self::Protect => {
                let sends_report = false;
                device.call(sends_report).await
            }
            Self::Report | Self::CheckIn => {
                let sends_report = true;
                device.call(sends_report).await
            }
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

/// The counters and the duration of a completed phase.
struct PhaseRun {
    counters: PhaseCounters,
    duration: Duration,
}

/// The outcome of all attempts of one device in one phase.
struct CallOutcome {
    /// The error of each failed attempt.
    troubles: Vec<String>,
    succeeded: bool,
}

pub(super) async fn run(context: &Context, args: &BenchArgs) -> CommandResult {
    raise_file_limit(args)?;
    let dir = WorkingDirectory::new(args)?;

    let report = if args.local {
        let mut cluster = LocalCluster::prepare(LocalOptions::of_this_program(&dir.path)?)?;
        context.printer.progress("starting three servers");
        let measurement = measure_local(context.printer, args, &mut cluster).await;
        let shutdown = cluster.stop().await;
        let report = measurement?;
        shutdown?;
        report
    } else {
        let (config, token) = remote_setup(context, args)?;
        measure(context.printer, args, &config, token, &dir.path, &[]).await?
    };

    context.printer.print(&report)?;
    let has_failures = report.phases.iter().any(|phase| phase.failed > 0);
    Ok(if has_failures { Exit::Partial } else { Exit::Ok })
}

/// Raises the open file limit if needed, because each device keeps its spool's lock file open.
fn raise_file_limit(args: &BenchArgs) -> Result<(), CliError> {
    // Each device needs one file descriptor for its spool lock, and each concurrent call needs
    // three.
    let needed_files = u64::from(args.devices)
        .saturating_add(args.clients.saturating_mul(3))
        .saturating_add(EXTRA_FILE_DESCRIPTORS);
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= needed_files) {
        return Ok(());
    }

    if let Some(hard_limit) = limit.maximum.filter(|hard_limit| *hard_limit < needed_files) {
        let problem = format!(
            "the devices need {needed_files} open files, but the limit is {hard_limit} \
             (ulimit -n): reduce --devices"
        );
        return Err(CliError::usage(problem));
    }

    setrlimit(Resource::Nofile, Rlimit { current: Some(needed_files), ..limit })
        .map_err(|error| CliError::failed(format!("allowing {needed_files} open files: {error}")))
}

async fn measure_local(
    printer: Printer,
    args: &BenchArgs,
    cluster: &mut LocalCluster,
) -> Result<Report, CliError> {
    cluster.start().await?;
    let processes = ServerProcess::all(cluster);

    let administrator = cluster.administrator()?;
    if administrator.agent_cas().await?.is_empty() {
        administrator.create_agent_ca(1).await?;
    }

    let token = EnrolmentToken::generate(&mut system_rng());
    administrator.create_group(&"bench".parse()?).await?;
    let binding = TokenBinding { group: "bench".parse()?, count: args.devices };
    let new_token = NewToken { token, binding, ttl: Duration::from_secs(24 * 3600) };
    let token = administrator.issue_token(new_token).await?.setup.token;

    let servers = cluster.endpoints().split(',').map(str::to_owned).collect();
    let config = agent_config(servers, &cluster.client_ca())?;
    let report =
        measure(printer, args, &config, token, &cluster.dir().join("fleet"), &processes).await;
    cluster.check_running()?;
    report
}

/// Returns the agent configuration and enrolment token for the cluster given by flags and
/// environment.
fn remote_setup(context: &Context, args: &BenchArgs) -> Result<(Config, EnrolmentToken), CliError> {
    let (Some(addr), Some(ca), Some(token)) =
        (&context.connection.addr, &context.connection.cacert, &args.token_file)
    else {
        let problem = "give --addr, --cacert and --token-file, or --local";
        return Err(CliError::usage(problem));
    };

    let servers = addr.split(',').map(str::to_owned).collect();
    let token = SetupFile::read_private(token)?.token;
    Ok((agent_config(servers, ca)?, token))
}

fn agent_config(servers: Vec<String>, ca: &Path) -> Result<Config, CliError> {
    let layer = Layer { servers: Some(servers), node_ca: Some(ca.to_owned()), ..Layer::default() };
    Config::from_layer(layer).map_err(|error| CliError::usage(error.to_string()))
}

async fn measure(
    printer: Printer,
    args: &BenchArgs,
    config: &Config,
    token: EnrolmentToken,
    dir: &Path,
    processes: &[ServerProcess],
) -> Result<Report, CliError> {
    let before = UsageSample::of(&[]);
    let mut devices = Vec::new();
    for _ in 0..args.devices {
        let device = FleetDevice::new(config, dir.join(Uuid::new_v4().to_string()))
            .map_err(|error| CliError::failed(with_causes(&error)))?;
        devices.push(device);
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
        let usage_before = UsageSample::of(processes);
        let name = phase.name();
        let (returned_devices, result) = tokio::task::spawn_blocking(move || {
            let result = call_all(&handle, &mut devices, clients, window, &phase);
            (devices, result)
        })
        .await
        .map_err(|error| CliError::failed(format!("the devices ended: {error}")))?;
        devices = returned_devices;

        let PhaseRun { counters, duration } = result?;
        let usage = UsageSample::of(processes).since(&usage_before);
        phases.push(PhaseResult::new(name, &counters, duration, usage));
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
) -> Result<PhaseRun, CliError> {
    let latency =
        histogram().map_err(|error| CliError::failed(format!("creating a histogram: {error}")))?;
    let tally =
        Mutex::new(PhaseCounters { latency, failed: 0, repeated: 0, troubles: BTreeMap::new() });

    let mut rng = rand::rng();
    let mut order: Vec<_> = devices
        .iter_mut()
        .map(|device| (window.mul_f64(rng.random_range(0.0..=1.0)), device))
        .collect();
    order.sort_by_key(|(offset, _)| *offset);
    let queue = Mutex::new(order.into_iter());

    let started = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..clients {
            scope.spawn(|| {
                loop {
                    // A separate statement, so that the queue lock is released while the device
                    // makes its call.
                    let next = queue.lock().next();
                    let Some((offset, device)) = next else { return };

                    // With a window, the latency counts from the scheduled time and so includes
                    // queueing. Without a window, all devices are due at once, so it counts from
                    // the actual start of the call.
                    let call_start = if window.is_zero() { started.elapsed() } else { offset };
                    let outcome = handle.block_on(async {
                        tokio::time::sleep(offset.saturating_sub(started.elapsed())).await;
                        call_with_retries(device, phase).await
                    });
                    tally.lock().record_call(started.elapsed().saturating_sub(call_start), outcome);
                }
            });
        }
    });

    Ok(PhaseRun { counters: tally.into_inner(), duration: started.elapsed() })
}

/// Runs one phase for one simulated device, retrying with the agent's backoff until it succeeds or
/// attempts run out.
async fn call_with_retries(device: &mut FleetDevice, phase: &WorkloadPhase) -> CallOutcome {
    let mut backoff = CALL_BACKOFF;
    let mut troubles = Vec::new();
    loop {
        match phase.run(device).await {
            Ok(()) => return CallOutcome { troubles, succeeded: true },
            Err(error) => troubles.push(with_causes(&error)),
        }

        if backoff.failures().saturating_add(1) >= MAX_ATTEMPTS {
            return CallOutcome { troubles, succeeded: false };
        }
        let pause = backoff.next_with_full_jitter(None, &mut rand::rng());
        tokio::time::sleep(pause).await;
    }
}

impl PhaseCounters {
    fn record_call(&mut self, duration: Duration, outcome: CallOutcome) {
        let CallOutcome { troubles, succeeded } = outcome;
        if succeeded {
            let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            self.latency.saturating_record(micros);
        } else {
            self.failed = self.failed.saturating_add(1);
        }

        // Every failed attempt was followed by a retry, except the last attempt of a device that
        // gave up.
        let retries = troubles.len().saturating_sub(usize::from(!succeeded));
        self.repeated = self.repeated.saturating_add(retries as u64);
        for trouble in troubles {
            let count = self.troubles.entry(trouble).or_default();
            *count = count.saturating_add(1);
        }
    }
}

impl PhaseResult {
    fn new(name: &'static str, tally: &PhaseCounters, duration: Duration, cpu: UsageDelta) -> Self {
        let devices = tally.latency.len();
        #[allow(clippy::cast_precision_loss, reason = "a count of devices is far below 2^52")]
        let count = devices as f64;
        let seconds = duration.as_secs_f64().max(0.001);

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
        let format_millis = |millis: f64| format!("{millis:.1} ms");
        let servers = self.cpu.servers.iter().fold(0.0, |sum, server| sum + server.cpu_seconds);

        [
            self.name.to_owned(),
            self.devices.to_string(),
            self.failed.to_string(),
            self.repeated.to_string(),
            format!("{:.0}", self.devices_per_second),
            format_millis(latency.p50),
            format_millis(latency.p99),
            format_millis(latency.max),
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
