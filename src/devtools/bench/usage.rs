//! CPU time and memory use of the servers and the load generator, as reported by Linux.

use std::path::Path;

use serde::Serialize;

use crate::local_cluster::LocalCluster;

/// The value of [`ProcessUsage::node_id`] for the load generator, which is not a server.
const NO_NODE: u64 = 0;

/// A server that the benchmark has started.
pub(super) struct ServerProcess {
    node_id: u64,
    pid: u32,
}

impl ServerProcess {
    /// Returns the running server processes of a cluster.
    pub(super) fn all(cluster: &LocalCluster) -> Vec<Self> {
        cluster
            .nodes()
            .iter()
            .filter_map(|node| Some(Self { node_id: node.id(), pid: node.pid()? }))
            .collect()
    }
}

/// A sample of the cumulative CPU time and current memory use of the benchmark's processes.
#[derive(Debug, Clone, Default)]
pub(super) struct UsageSample {
    servers: Vec<ProcessUsage>,
    client: ProcessUsage,
}

/// The resource usage of one process.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct ProcessUsage {
    /// Node id of the server process; 0 for the load generator.
    pub(super) node_id: u64,
    /// User and system CPU time of the process, in seconds.
    pub(super) cpu_seconds: f64,
    /// Resident set size of the process when it was sampled, in bytes.
    pub(super) rss_bytes: u64,
}

/// The CPU time that the benchmark's processes used between two samples, and their memory use at
/// the later sample.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct UsageDelta {
    /// Resource usage of each server; empty unless the benchmark started the servers.
    pub(super) servers: Vec<ProcessUsage>,
    /// Resource usage of the load generator, which is this process.
    pub(super) client: ProcessUsage,
}

impl UsageSample {
    /// Samples this process and the given servers.
    pub(super) fn of(processes: &[ServerProcess]) -> Self {
        let servers =
            processes.iter().map(|server| read_usage(server.node_id, server.pid)).collect();
        Self { servers, client: read_usage(NO_NODE, std::process::id()) }
    }

    /// Returns the CPU time used since an earlier sample, together with this sample's memory use.
    pub(super) fn since(&self, earlier: &Self) -> UsageDelta {
        let servers = self
            .servers
            .iter()
            .zip(&earlier.servers)
            .map(|(now, before)| now.since(before))
            .collect();
        UsageDelta { servers, client: self.client.since(&earlier.client) }
    }
}

impl ProcessUsage {
    /// Returns this usage without the CPU time of an earlier one.
    fn since(&self, earlier: &Self) -> Self {
        Self { cpu_seconds: (self.cpu_seconds - earlier.cpu_seconds).max(0.0), ..*self }
    }
}

/// Reads the usage of a process from `/proc`. Unreadable values count as zero, as on another
/// operating system or after the process has exited.
fn read_usage(node_id: u64, pid: u32) -> ProcessUsage {
    let process = Path::new("/proc").join(pid.to_string());

    // User and system time of all threads, including exited threads, are fields 14 and 15 of
    // proc_pid_stat(5). Field 2 is the command name in parentheses and can contain any character,
    // so counting starts after the last `)`. The first field there is field 3, so 11 fields are
    // skipped.
    let stat = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
    let (_, after_command) = stat.rsplit_once(')').unwrap_or_default();
    let ticks = after_command
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok())
        .fold(0, u64::saturating_add);
    let millis = ticks.saturating_mul(1000) / rustix::param::clock_ticks_per_second().max(1);

    let status = std::fs::read_to_string(process.join("status")).unwrap_or_default();
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok())
        .unwrap_or(0);

    let cpu_seconds = std::time::Duration::from_millis(millis).as_secs_f64();
    ProcessUsage { node_id, cpu_seconds, rss_bytes: kib.saturating_mul(1024) }
}
