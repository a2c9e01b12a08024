//! `holdfast bench fleet`: thousands of devices in one process, each with all of the agent but a disk.
//!
//! All enrol, get their volume's key escrowed, and then report once each, at moments that are drawn from the given time, as the jitter of
//! real agents draws them. Each has a key pair, certificate, spool and connection of its own, hangs up after each call, and pauses
//! after a failure as an agent does. The time of a report counts from the moment that was drawn, so that one that had to wait for its turn
//! is not taken for a quick one.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use holdfast_agent::config::{Config, Layer};
use holdfast_agent::enrolment::read_token;
use holdfast_agent::fleet::{FleetDevice, FleetError};
use holdfast_agent::pace::Pace;
use holdfast_cli::Context;
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Printer, Sheet, Show};
use holdfast_client::{NewToken, with_causes};
use holdfast_core::crypto::{EnrolmentToken, system_rng};
use holdfast_core::domain::{DeviceId, TokenBinding};
use parking_lot::Mutex;
use rand::Rng as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::load::histogram;
use super::report::Latency;
use super::usage::{Usage, Used};
use super::{BenchArgs, directory};
use crate::local_cluster::{LocalCluster, LocalOptions};

/// How often a device calls before it counts as failed.
const CALLS: u32 = 8;
/// Open files besides the lock of each device's spool and three for each call.
const OTHER_FILES: u64 = 256;
/// What is reported by default: every 90 minutes.
const REPORT_EVERY: Duration = Duration::from_secs(5400);

/// What all devices do, one after the other.
enum Errand {
    Enrol(EnrolmentToken),
    Protect,
    Report,
}

impl Errand {
    const fn name(&self) -> &'static str {
        match self {
            Self::Enrol(_) => "enrol",
            Self::Protect => "escrow a key",
            Self::Report => "report",
        }
    }

    async fn run(&self, device: &mut FleetDevice) -> Result<(), FleetError> {
        match self {
            Self::Enrol(token) => device.enrol(token).await,
            Self::Protect => device.call(false).await,
            Self::Report => device.call(true).await,
        }
    }
}

/// How it went.
#[derive(Debug, Serialize)]
struct Phase {
    errand: &'static str,
    devices: u64,
    failed: u64,
    /// Calls that had to be repeated.
    repeated: u64,
    seconds: f64,
    devices_per_second: f64,
    latency_ms: Latency,
    /// One device's word for each kind of failure, those that were got over included.
    troubles: BTreeMap<String, u64>,
    cpu: Used,
}

/// The result.
#[derive(Debug, Serialize)]
struct Report {
    devices: u32,
    clients: u64,
    phases: Vec<Phase>,
    /// Memory of this process for each device.
    bytes_per_device: u64,
}

/// What is counted while devices call.
struct Tally {
    latency: Histogram<u64>,
    failed: u64,
    repeated: u64,
    troubles: BTreeMap<String, u64>,
}

pub(super) async fn run(context: &Context, args: &BenchArgs) -> Done {
    allow_files(args)?;
    let (dir, _temporary) = directory(args)?;
    let report = if args.local {
        let mut cluster = LocalCluster::prepare(LocalOptions::of_this_program(&dir)?)?;
        let doors = cluster.open_ports("enrolment_listen")?.join(",");
        context.printer.progress("starting three servers");
        let measured = local(context.printer, args, &mut cluster, &doors).await;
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

/// Each device keeps the lock of its spool open.
fn allow_files(args: &BenchArgs) -> Result<(), CliError> {
    let wanted = u64::from(args.devices)
        .saturating_add(args.clients.saturating_mul(3))
        .saturating_add(OTHER_FILES);
    let now = getrlimit(Resource::Nofile);
    if now.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    if let Some(most) = now.maximum.filter(|most| *most < wanted) {
        let what = format!(
            "so many devices need {wanted} open files, and {most} are allowed (ulimit -n): take fewer --devices"
        );
        return Err(CliError::usage(what));
    }
    setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..now })
        .map_err(|error| CliError::failed(format!("allowing {wanted} open files: {error}")))
}

async fn local(
    printer: Printer,
    args: &BenchArgs,
    cluster: &mut LocalCluster,
    doors: &str,
) -> Result<Report, CliError> {
    cluster.start().await?;
    let pids: Vec<_> =
        cluster.nodes().iter().filter_map(|node| Some((node.id(), node.pid()?))).collect();
    let administrator = cluster.administrator()?;
    if administrator.agent_cas().await?.is_empty() {
        administrator.create_agent_ca(1).await?;
    }
    let token = EnrolmentToken::generate(&mut system_rng());
    let binding = TokenBinding::Group { name: "bench".parse()?, count: args.devices };
    let new = NewToken { token, binding, ttl: Duration::from_secs(24 * 3600) };
    administrator.issue_token(&new).await?;
    let list = |addresses: &str| addresses.split(',').map(str::to_owned).collect();
    let config = config(list(&cluster.endpoints()), list(doors), &cluster.client_ca())?;
    let report =
        measure(printer, args, &config, new.token, &cluster.dir().join("fleet"), &pids).await;
    cluster.check_running()?;
    report
}

/// The servers that flags and environment name.
fn remote(context: &Context, args: &BenchArgs) -> Result<(Config, EnrolmentToken), CliError> {
    let (Some(addr), Some(ca), Some(token)) =
        (&context.connection.addr, &context.connection.cacert, &args.token_file)
    else {
        let what = "give --addr, --cacert, --enrolment-addr and --token-file, or --local";
        return Err(CliError::usage(what));
    };
    let servers = addr.split(',').map(str::to_owned).collect();
    let token = read_token(token).map_err(|error| CliError::usage(with_causes(&error)))?;
    Ok((config(servers, args.enrolment_addr.clone(), ca)?, token))
}

fn config(
    servers: Vec<String>,
    enrolment_servers: Vec<String>,
    ca: &Path,
) -> Result<Config, CliError> {
    let layer = Layer {
        servers: Some(servers),
        enrolment_servers: Some(enrolment_servers),
        node_ca: Some(ca.to_owned()),
        ..Layer::default()
    };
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
    let before = Usage::of(&[]);
    let mut devices = Vec::new();
    for _ in 0..args.devices {
        let id = DeviceId::new(Uuid::new_v4());
        let device = FleetDevice::new(config, dir.join(id.to_string()), id);
        devices.push(device.map_err(|error| CliError::failed(with_causes(&error)))?);
    }
    let mut phases = Vec::new();
    for (errand, window) in [
        (Errand::Enrol(token), Duration::ZERO),
        (Errand::Protect, Duration::ZERO),
        (Errand::Report, Duration::from_secs(args.seconds)),
    ] {
        let count = devices.len();
        printer.progress(format!("{count} devices {}", errand.name()));
        let (handle, clients, errand) = (Handle::current(), args.clients, Arc::new(errand));
        let (usage, name) = (Usage::of(pids), errand.name());
        let calling = tokio::task::spawn_blocking(move || {
            let called = call_all(&handle, &mut devices, clients, window, &errand);
            (devices, called)
        });
        let (back, called) = calling
            .await
            .map_err(|error| CliError::failed(format!("the devices ended: {error}")))?;
        devices = back;
        let (tally, took) = called?;
        phases.push(Phase::new(name, &tally, took, Usage::of(pids).since(&usage)));
    }
    let memory = Usage::of(&[]).since(&before).client.rss_bytes;
    let bytes_per_device = memory.checked_div(u64::from(args.devices)).unwrap_or(0);
    Ok(Report { devices: args.devices, clients: args.clients, phases, bytes_per_device })
}

/// Has each device do its errand, at a moment of its own within the window. An agent syncs its files where it stands, so that each
/// that calls has a thread.
fn call_all(
    handle: &Handle,
    devices: &mut [FleetDevice],
    clients: u64,
    window: Duration,
    errand: &Errand,
) -> Result<(Tally, Duration), CliError> {
    let latency =
        histogram().map_err(|error| CliError::failed(format!("making a histogram: {error}")))?;
    let tally = Mutex::new(Tally { latency, failed: 0, repeated: 0, troubles: BTreeMap::new() });
    let mut rng = rand::rng();
    let mut order: Vec<_> = devices
        .iter_mut()
        .map(|device| (window.mul_f64(rng.random_range(0.0..=1.0)), device))
        .collect();
    order.sort_by_key(|(at, _)| *at);
    let (queue, started) = (Mutex::new(order.into_iter()), Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..clients {
            scope.spawn(|| {
                loop {
                    // A statement of its own, so that the queue is free while the device calls.
                    let next = queue.lock().next();
                    let Some((at, device)) = next else { return };
                    let begun = if window.is_zero() { started.elapsed() } else { at };
                    let (troubles, done) = handle.block_on(async {
                        tokio::time::sleep(at.saturating_sub(started.elapsed())).await;
                        call(device, errand).await
                    });
                    tally.lock().note(started.elapsed().saturating_sub(begun), troubles, done);
                }
            });
        }
    });
    Ok((tally.into_inner(), started.elapsed()))
}

/// Calls until it is done, with an agent's pauses. Answers what was in the way each time, and whether it was got over.
async fn call(device: &mut FleetDevice, errand: &Errand) -> (Vec<String>, bool) {
    let (mut pace, mut troubles) = (Pace::default(), Vec::new());
    loop {
        match errand.run(device).await {
            Ok(()) => return (troubles, true),
            Err(error) => troubles.push(with_causes(&error)),
        }
        if pace.failures().saturating_add(1) >= CALLS {
            return (troubles, false);
        }
        let pause = pace.failed(None, &mut rand::rng());
        tokio::time::sleep(pause).await;
    }
}

impl Tally {
    fn note(&mut self, took: Duration, troubles: Vec<String>, done: bool) {
        if done {
            let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
            self.latency.saturating_record(micros);
        } else {
            self.failed = self.failed.saturating_add(1);
        }
        let repeated = troubles.len().saturating_sub(usize::from(!done));
        self.repeated = self.repeated.saturating_add(u64::try_from(repeated).unwrap_or(u64::MAX));
        for trouble in troubles {
            let count = self.troubles.entry(trouble).or_default();
            *count = count.saturating_add(1);
        }
    }
}

impl Phase {
    fn new(errand: &'static str, tally: &Tally, took: Duration, cpu: Used) -> Self {
        let devices = tally.latency.len();
        #[allow(clippy::cast_precision_loss, reason = "a count of devices is far below 2^52")]
        let count = devices as f64;
        let seconds = took.as_secs_f64().max(0.001);
        Self {
            errand,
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
            self.errand.to_owned(),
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
    fn sheet(&self) -> Sheet {
        let header = [
            "errand",
            "devices",
            "failed",
            "repeated",
            "per second",
            "p50",
            "p99",
            "max",
            "servers' CPU",
        ];
        let mut sheet = Sheet::new()
            .line(format!(
                "fleet: {} devices, of which {} call at a time",
                self.devices, self.clients
            ))
            .line("")
            .table(header, self.phases.iter().map(Phase::row))
            .line("")
            .line(format!("memory for each device: {} KiB", self.bytes_per_device / 1024));
        if let Some(reports) = self.phases.last() {
            let fleet = reports.devices_per_second * REPORT_EVERY.as_secs_f64();
            sheet = sheet.line(format!(
                "as many reports as of {fleet:.0} devices that report every 90 minutes"
            ));
        }
        for phase in &self.phases {
            for (trouble, count) in &phase.troubles {
                sheet = sheet.line(format!("{}: {count} times {trouble}", phase.errand));
            }
        }
        sheet
    }
}
