//! The output of a benchmark run.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput};
use serde::Serialize;

use super::load::{Measurements, ReportedGap};
use super::setup::Leadership;
use super::usage::UsageDelta;
use super::{BenchArgs, Workload};

/// The result of a benchmark run.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    workload: &'static str,
    clients: u64,
    connections: u64,
    seconds: f64,
    operations: u64,
    operations_per_second: f64,
    latency_ms: Latency,
    errors: BTreeMap<&'static str, u64>,
    error_samples: BTreeMap<&'static str, String>,
    longest_gap_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    gaps: Option<Vec<Gap>>,
    /// The leader and term before the measurement; `None` if the caller may not read the cluster
    /// status, or if no server responds.
    leadership_before: Option<Leadership>,
    leadership_after: Option<Leadership>,
    cpu: UsageDelta,
    cpu_micros_per_operation: CpuPerOperation,
}

/// Mean, percentiles and maximum of a benchmark's request latencies, in milliseconds.
#[derive(Debug, Serialize)]
pub(super) struct Latency {
    mean: f64,
    pub(super) p50: f64,
    p90: f64,
    pub(super) p99: f64,
    p999: f64,
    pub(super) max: f64,
}

/// A period of a benchmark run without an acknowledged write: its start offset and length in
/// milliseconds.
#[derive(Debug, Serialize)]
struct Gap {
    at_ms: f64,
    ms: f64,
}

/// CPU time per operation, in microseconds.
#[derive(Debug, Serialize)]
struct CpuPerOperation {
    /// CPU time of all servers together per operation, in microseconds; `None` if the benchmark did
    /// not start the servers.
    servers: Option<f64>,
    client: f64,
}

impl Latency {
    pub(super) fn of(histogram: &Histogram<u64>) -> Self {
        let millis_from_micros = |micros: u64| Duration::from_micros(micros).as_secs_f64() * 1000.0;
        Self {
            mean: histogram.mean() / 1000.0,
            p50: millis_from_micros(histogram.value_at_quantile(0.5)),
            p90: millis_from_micros(histogram.value_at_quantile(0.9)),
            p99: millis_from_micros(histogram.value_at_quantile(0.99)),
            p999: millis_from_micros(histogram.value_at_quantile(0.999)),
            max: millis_from_micros(histogram.max()),
        }
    }
}

impl Gap {
    fn of(gap: &ReportedGap) -> Self {
        Self { at_ms: millis(gap.offset), ms: millis(gap.length) }
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

impl Report {
    /// Builds the report. `leadership` holds the leader before and after the measurement.
    pub(super) fn new(
        args: &BenchArgs,
        measurements: &Measurements,
        cpu: UsageDelta,
        leadership: [Option<Leadership>; 2],
    ) -> Self {
        let [leadership_before, leadership_after] = leadership;
        let operations = measurements.latency.len();
        #[allow(clippy::cast_precision_loss, reason = "a count of operations is far below 2^52")]
        let count = operations.max(1) as f64;
        let seconds = measurements.elapsed.as_secs_f64().max(0.001);

        let server_seconds = cpu
            .servers
            .iter()
            .map(|server| server.cpu_seconds)
            .reduce(|sum, seconds| sum + seconds);
        let cpu_micros_per_operation = CpuPerOperation {
            servers: server_seconds.map(|seconds| seconds * 1e6 / count),
            client: cpu.client.cpu_seconds * 1e6 / count,
        };

        let mut gaps = None;
        if args.workload == Workload::Gap {
            gaps = Some(measurements.gaps.iter().map(Gap::of).collect());
        }

        Self {
            workload: args.workload.as_str(),
            clients: args.clients,
            connections: args.connections,
            seconds,
            operations,
            operations_per_second: if operations == 0 { 0.0 } else { count / seconds },
            latency_ms: Latency::of(&measurements.latency),
            errors: measurements.errors.clone(),
            error_samples: measurements.samples.clone(),
            longest_gap_ms: millis(measurements.longest_gap),
            gaps,
            leadership_before,
            leadership_after,
            cpu,
            cpu_micros_per_operation,
        }
    }

    /// Returns success if at least one benchmark call succeeded, and otherwise an error. Some calls
    /// may fail, for example while a leader is killed.
    pub(super) fn check_any_succeeded(&self) -> CommandResult {
        if self.operations > 0 {
            return Ok(Exit::Ok);
        }

        let failures = self.failures().collect::<Vec<_>>().join("; ");
        Err(CliError::failed(format!("nothing was measured, since no call succeeded: {failures}")))
    }

    /// Returns one line for each kind of error in the benchmark run, with its count and a sample
    /// message.
    fn failures(&self) -> impl Iterator<Item = String> {
        self.errors.iter().map(|(kind, count)| {
            let sample = self.error_samples.get(kind).map(String::as_str).unwrap_or_default();
            format!("{count} errors, {kind}: {sample}")
        })
    }

    /// Describes whether the leader changed or was re-elected during the measurement.
    fn leadership(&self) -> String {
        let (Some(before), Some(after)) = (self.leadership_before, self.leadership_after) else {
            return "the leader is unknown".to_owned();
        };

        if before == after {
            return format!("leader throughout the run: {}", describe_leader(before));
        }
        format!(
            "ELECTION under load: {} led before, {} after",
            describe_leader(before),
            describe_leader(after)
        )
    }
}

/// The value of [`Leadership::leader_id`] if the cluster has no leader.
const NO_LEADER: u64 = 0;

/// Names the leader and its term.
fn describe_leader(leadership: Leadership) -> String {
    match leadership {
        Leadership { leader_id: NO_LEADER, term } => format!("no leader in term {term}"),
        Leadership { leader_id, term } => format!("node {leader_id} in term {term}"),
    }
}

impl Show for Report {
    fn text_output(&self) -> TextOutput {
        let latency = &self.latency_ms;
        let mut output = TextOutput::new()
            .line(format!(
                "{}: {} clients on {} connections, {:.1} s",
                self.workload, self.clients, self.connections, self.seconds
            ))
            .line("")
            .key_values([
                ("operations", self.operations.to_string()),
                ("operations/s", format!("{:.0}", self.operations_per_second)),
                ("p50", format!("{:.2} ms", latency.p50)),
                ("p90", format!("{:.2} ms", latency.p90)),
                ("p99", format!("{:.2} ms", latency.p99)),
                ("p99.9", format!("{:.2} ms", latency.p999)),
                ("max", format!("{:.2} ms", latency.max)),
                ("longest gap", format!("{:.0} ms", self.longest_gap_ms)),
            ]);

        for gap in self.gaps.iter().flatten() {
            output =
                output.line(format!("gap of {:.0} ms after {:.1} s", gap.ms, gap.at_ms / 1000.0));
        }
        for line in self.failures() {
            output = output.line(line);
        }
        output = output.line(self.leadership());

        for server in &self.cpu.servers {
            output = output.line(format!(
                "node {}: {:.1} s of CPU time, {} MiB of memory",
                server.node_id,
                server.cpu_seconds,
                server.rss_bytes / (1024 * 1024)
            ));
        }

        let CpuPerOperation { servers, client } = self.cpu_micros_per_operation;
        let servers = servers.map(|micros| format!("servers {micros:.0} us, ")).unwrap_or_default();
        output.line(format!("CPU time per operation: {servers}load generator {client:.0} us"))
    }
}
