//! `holdfast bench`: a load generator that uses the real API, with mutual TLS and real encryption.
//!
//! Every client is a closed loop: it sends its next request when the previous one has been
//! answered. Keys are encrypted and messages encoded before the measurement starts, because the
//! load generator shares its CPUs with the servers. The benchmark does not kill any server itself.

#[cfg(target_os = "linux")]
mod fleet;
mod load;
mod pool;
mod portal;
mod report;
mod setup;
mod usage;
mod work;

use std::path::PathBuf;
use std::time::Duration;

use holdfast_cli::Context;
use holdfast_client::console::CliError;
use holdfast_client::console::CommandResult;
use holdfast_core::domain::{
    DeviceId, DisclosurePolicy, OperatorName, PolicyParts, ProtectorId, limits,
};

use crate::local_cluster::{ADMINISTRATOR, LocalCluster, LocalOptions};
use setup::Target;
use usage::{ServerProcess, UsageSample};

/// Upper limit of the benchmark's `--clients` and `--connections`.
const MAX_CLIENTS: u64 = 4096;

/// Arguments of `holdfast bench`.
#[derive(Debug, clap::Args)]
pub struct BenchArgs {
    /// Workload to run
    #[arg(value_enum)]
    workload: Workload,
    /// Number of concurrent requests
    ///
    /// For `portal`, the number of help desk users. For `fleet`, the maximum number of devices that
    /// call at a time.
    #[arg(
        long,
        default_value_t = 16,
        value_parser = clap::value_parser!(u64).range(1..=MAX_CLIENTS)
    )]
    clients: u64,
    /// Number of connections that the clients share
    ///
    /// With --pki or --local, each connection has its own certificate.
    #[arg(
        long,
        default_value_t = 4,
        value_parser = clap::value_parser!(u64).range(1..=MAX_CLIENTS)
    )]
    connections: u64,
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// PKI directory created by `holdfast cert init-pki`
    ///
    /// With this option, the benchmark creates the certificates, test keys and grants that it
    /// needs.
    #[arg(long, value_name = "DIR", conflicts_with = "local")]
    pki: Option<PathBuf>,
    #[command(flatten)]
    passphrase: holdfast_cli::pki::PassphraseArgs,
    /// Administrator who grants the required roles (with --pki)
    #[arg(long, default_value = ADMINISTRATOR)]
    admin: OperatorName,
    /// Run against a temporary three-server cluster on this machine
    #[arg(long)]
    local: bool,
    /// Run against an existing cluster, and leave test data in it
    ///
    /// Test devices and keys stay in the cluster's reports, and the calls in its audit log. Use
    /// only a cluster that you will discard.
    #[arg(long, conflicts_with = "local")]
    leave_test_data: bool,
    /// Directory for the --local cluster (default: a temporary directory)
    ///
    /// Choose a directory on the disk that you want to measure.
    #[arg(long, value_name = "DIR", requires = "local")]
    dir: Option<PathBuf>,
    /// Select which receipts and responses are verified
    #[arg(long, value_enum, default_value_t)]
    verify: Verify,
    /// Expected escrows per second, for which keys are encrypted in advance
    ///
    /// Above this rate, further keys are encrypted during the measurement.
    #[arg(long, default_value_t = 6000)]
    rate: u64,
    /// Number of keys to escrow in advance for find and disclose
    #[arg(
        long,
        default_value_t = 256,
        value_parser = clap::value_parser!(u64).range(1..=1_000_000)
    )]
    keys: u64,
    /// Find or disclose this existing key instead of escrowing new ones
    #[arg(long = "key-id", value_name = "UUID")]
    key_ids: Vec<ProtectorId>,
    /// Read this existing device instead of creating one
    #[arg(long, value_name = "UUID")]
    device: Option<DeviceId>,
    /// Select which server each connection contacts first
    #[arg(long, value_enum, default_value_t)]
    spread: Spread,
    /// Number of devices in the fleet workload
    #[arg(
        long,
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_DEVICES_PER_TOKEN))
    )]
    devices: u32,
    /// Set-up file with an enrolment token for the fleet workload
    ///
    /// It must be a group token with at least --devices enrolments left.
    #[arg(long, value_name = "FILE", conflicts_with = "local")]
    token_file: Option<PathBuf>,
}

/// The workload of a benchmark run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Workload {
    /// Escrow keys, as agents do
    Escrow,
    /// Find keys by their first eight digits (audited)
    Find,
    /// Disclose keys (audited; limited to 200 per hour for each operator)
    Disclose,
    /// Report compliance, as agents do
    Compliance,
    /// Read a device (linearizable, not audited)
    Read,
    /// Escrow keys and report the longest time without an acknowledged write
    Gap,
    /// Search and disclose in the portal as --clients users (needs --local)
    Portal,
    /// Enrol --devices agents, escrow a key each, and report within --seconds
    #[cfg(target_os = "linux")]
    Fleet,
}

impl Workload {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Escrow => "escrow",
            Self::Find => "find",
            Self::Disclose => "disclose",
            Self::Compliance => "compliance",
            Self::Read => "read",
            Self::Gap => "gap",
            Self::Portal => "portal",
            #[cfg(target_os = "linux")]
            Self::Fleet => "fleet",
        }
    }
}

/// The fraction of responses to verify.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum Verify {
    /// Verify one response in 64
    #[default]
    Sample,
    /// Verify every response
    All,
}

impl Verify {
    const fn interval(self) -> u64 {
        match self {
            Self::Sample => 64,
            Self::All => 1,
        }
    }
}

/// The server that a connection contacts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum Spread {
    /// Distribute connections over all servers in turn
    #[default]
    All,
    /// Always contact the server that is the leader at the start
    Leader,
}

pub fn run(context: &Context, args: BenchArgs) -> holdfast_cli::CommandFuture<'_> {
    Box::pin(execute(context, args))
}

async fn execute(context: &Context, args: BenchArgs) -> CommandResult {
    if args.workload == Workload::Portal {
        return portal::run(context, &args).await;
    }

    if !args.local && !args.leave_test_data {
        return Err(CliError::usage(
            "a benchmark leaves test devices, keys and audit records in the cluster: give --local \
             for a temporary cluster, or --leave-test-data for a cluster that you will discard",
        ));
    }

    #[cfg(target_os = "linux")]
    if args.workload == Workload::Fleet {
        return fleet::run(context, &args).await;
    }

    if args.clients < args.connections {
        return Err(CliError::usage("--clients must be at least --connections"));
    }

    if !args.local {
        let target = Target::remote(context, &args)?;
        let report = measure(context, &args, &target, &[]).await?;
        context.printer.print(&report)?;
        return report.check_any_succeeded();
    }

    let dir = WorkingDirectory::new(&args)?;
    let mut cluster = LocalCluster::prepare(LocalOptions::of_this_program(&dir.path)?)?;
    context.printer.progress("starting three servers");
    let measurement = measure_local(context, &args, &mut cluster).await;
    let shutdown = cluster.stop().await;

    // The cluster is stopped even if the measurement failed. An error of the shutdown is returned
    // only after the report has been printed.
    let report = measurement?;
    context.printer.print(&report)?;
    shutdown?;
    report.check_any_succeeded()
}

/// The benchmark's working directory.
struct WorkingDirectory {
    path: PathBuf,
    /// The guard that removes a temporary directory.
    _temporary: Option<tempfile::TempDir>,
}

impl WorkingDirectory {
    /// Returns the directory that `--dir` names, or creates a temporary one.
    fn new(args: &BenchArgs) -> Result<Self, CliError> {
        if let Some(dir) = &args.dir {
            return Ok(Self { path: dir.clone(), _temporary: None });
        }

        let temporary = temporary_dir()?;
        Ok(Self { path: temporary.path().to_owned(), _temporary: Some(temporary) })
    }
}

async fn measure_local(
    context: &Context,
    args: &BenchArgs,
    cluster: &mut LocalCluster,
) -> Result<report::Report, CliError> {
    cluster.start().await?;
    let processes = ServerProcess::all(cluster);
    lift_quotas(cluster).await?;

    let target = Target::local(cluster, args);
    let report = measure(context, args, &target, &processes).await;
    cluster.check_running()?;
    report
}

/// Raises the disclosure quotas to their maximum, so that the benchmark measures the servers and
/// not the quotas.
async fn lift_quotas(cluster: &LocalCluster) -> Result<(), CliError> {
    let administrator = cluster.administrator()?;
    let status = administrator.disclosure_status().await?;
    let policy = DisclosurePolicy::new(PolicyParts {
        requester_hour: limits::MAX_REQUESTER_PER_HOUR,
        requester_day: limits::MAX_REQUESTER_PER_DAY,
        cluster_hour: limits::MAX_CLUSTER_PER_HOUR,
        ..DisclosurePolicy::default().parts()
    })?;

    administrator.set_disclosure_policy(status.revision, &policy).await?;
    Ok(())
}

async fn measure(
    context: &Context,
    args: &BenchArgs,
    target: &Target,
    processes: &[ServerProcess],
) -> Result<report::Report, CliError> {
    let identities = target.identities().await?;
    let work = work::prepare(context.printer, args, &identities).await?;
    context.printer.progress(format!(
        "{}: {} clients on {} connections for {} s",
        args.workload.as_str(),
        args.clients,
        args.connections,
        args.seconds
    ));

    let leadership_before = identities.leadership().await;
    let before = UsageSample::of(processes);
    let measurements = work.run(Duration::from_secs(args.seconds)).await?;
    let usage = UsageSample::of(processes).since(&before);
    let leadership = [leadership_before, identities.leadership().await];

    Ok(report::Report::new(args, &measurements, usage, leadership))
}

/// Creates a temporary directory that is removed on drop.
pub(crate) fn temporary_dir() -> Result<tempfile::TempDir, CliError> {
    tempfile::Builder::new()
        .prefix("holdfast-")
        .tempdir()
        .map_err(|error| CliError::failed(format!("creating a temporary directory: {error}")))
}
