//! CPU time and memory use of the servers and the load generator, as reported by Linux.

use std::path::Path;

use serde::Serialize;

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
    /// Samples this process and the given servers, which are (node id, process id) pairs.
    pub(super) fn of(pids: &[(u64, u32)]) -> Self {
        let servers = pids.iter().map(|(node, pid)| read_usage(*node, *pid)).collect();
        Self { servers, client: read_usage(0, std::process::id()) }
    }

    /// Returns the CPU time used since an earlier sample, together with this sample's memory use.
    pub(super) fn since(&self, earlier: &Self) -> UsageDelta {
        let minus = |now: &ProcessUsage, before: &ProcessUsage| ProcessUsage {
            cpu_seconds: (now.cpu_seconds - before.cpu_seconds).max(0.0),
            ..*now
        };
        let servers = self.servers.iter().zip(&earlier.servers);
        UsageDelta {
            servers: servers.map(|(now, before)| minus(now, before)).collect(),
            client: minus(&self.client, &earlier.client),
        }
    }
}

/// Reads the usage of a process from `/proc`. Unreadable values count as zero, as on another
/// operating system or after the process has exited.
fn read_usage(node_id: u64, pid: u32) -> ProcessUsage {
    let process = Path::new("/proc").join(pid.to_string());

    // User and system time of all threads, including those that have exited, are fields 14 and 15
    // of proc_pid_stat(5). Field 2 is the command name in parentheses, which can contain any
    // character.
    let stat = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
    let fields =
        stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace()).into_iter().flatten();
    let ticks = fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok());
    let ticks = ticks.fold(0, u64::saturating_add);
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
