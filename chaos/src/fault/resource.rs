//! Starves servers of CPU time or memory with cgroups.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use rand::rngs::StdRng;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, poll_until,
    restart_stopped, select_targets,
};
use crate::env::{Server, World, cgroup, files};

/// The bytes that one process of [`reserve_memory`] holds.
const RESERVE_STEP: u64 = 8 << 20;
/// The number of processes that [`reserve_memory`] starts for one server. Together they hold 512
/// MiB, so a server that grows by more than that is killed.
const RESERVE_PROCESSES: usize = 64;

/// The resource that is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    /// 5% of one CPU.
    Cpu,
    /// Less memory than the server currently uses.
    Memory,
}

/// Lowers a cgroup limit of a server.
pub(crate) struct Starve {
    resource: Resource,
    /// The processes of [`reserve_memory`].
    reserve: Vec<Child>,
}

/// The file names and values that differ between the versions of cgroups.
struct Interface {
    cpu_quota: &'static str,
    memory_usage: &'static str,
    memory_limit: &'static str,
    /// The file with the number of allocations at the limit.
    memory_events_file: &'static str,
    /// The prefix of the line with that number.
    memory_events_prefix: &'static str,
    unlimited: &'static str,
}

/// A counter in a cgroup file that shows the effect of a limit.
struct EffectCounter {
    file: PathBuf,
    /// The prefix of the counter's line.
    prefix: &'static str,
    /// What is counted.
    unit: &'static str,
}

fn interface() -> Interface {
    if cgroup::is_unified() {
        Interface {
            cpu_quota: "cpu.max",
            memory_usage: "memory.current",
            // Use `memory.high`, which throttles the server. `memory.max` would kill the server if
            // the limit is too low, whereas version 1 just refuses that limit.
            memory_limit: "memory.high",
            memory_events_file: "memory.events",
            memory_events_prefix: "high",
            unlimited: "max",
        }
    } else {
        Interface {
            cpu_quota: "cpu.cfs_quota_us",
            memory_usage: "memory.usage_in_bytes",
            memory_limit: "memory.limit_in_bytes",
            memory_events_file: "memory.failcnt",
            memory_events_prefix: "",
            unlimited: "-1",
        }
    }
}

fn group(server: &Server, kind: &str) -> anyhow::Result<PathBuf> {
    let group = server.group(kind).context("the server is in no control group")?;
    Ok(group)
}

fn read_counter(path: PathBuf, name: &str) -> u64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0)
}

/// Starts a process that holds memory in a cgroup, and that the OOM killer selects before the
/// server.
///
/// Version 1 of cgroups enforces its limit with the OOM killer. When the server grows, the OOM
/// killer ends one of these processes, which frees memory. The server thus stays at the limit
/// instead of being killed, as with `memory.high` in version 2.
async fn reserve_memory(group: &Path) -> anyhow::Result<Child> {
    // dd fills its buffer and then blocks while writing it to the pipe. If the harness is killed,
    // the pipe closes and dd ends too.
    let script = format!(
        "echo $$ > cgroup.procs; echo 1000 > /proc/self/oom_score_adj
         exec dd if=/dev/zero bs={RESERVE_STEP} count=1"
    );
    let mut command = Command::new("sh");
    command.args(["-ec", &script]).current_dir(group).stdout(Stdio::piped());
    let mut child = command.process_group(0).kill_on_drop(true).spawn().context("running sh")?;

    let output = child.stdout.as_mut().context("dd has no output")?;
    output.read_u8().await.context("reserving memory with dd")?;
    Ok(child)
}

impl Starve {
    pub(crate) fn new(resource: Resource) -> Self {
        Self { resource, reserve: Vec::new() }
    }

    /// Applies the limit. Returns the counter that shows its effect.
    async fn apply_limit(&mut self, server: &Server) -> anyhow::Result<EffectCounter> {
        let names = interface();
        match self.resource {
            Resource::Cpu => {
                let group = group(server, "cpu")?;
                // 5,000 microseconds are 5% of the period of a new cgroup, which is 100,000
                // microseconds.
                files::write_kernel_file(&group.join(names.cpu_quota), "5000")?;

                Ok(EffectCounter {
                    file: group.join("cpu.stat"),
                    prefix: "nr_throttled",
                    unit: "throttled CPU periods",
                })
            }
            Resource::Memory => {
                let group = group(server, "memory")?;
                let used_bytes = read_counter(group.join(names.memory_usage), "");
                while !cgroup::is_unified() && self.reserve.len() < RESERVE_PROCESSES {
                    let process = reserve_memory(&group).await?;
                    self.reserve.push(process);
                }
                let reserved_bytes =
                    read_counter(group.join(names.memory_usage), "").saturating_sub(used_bytes);

                // Halve the memory, which is possible because the page cache can be reclaimed.
                // Leave at least 24 MiB, so that the server keeps running. If a new server uses
                // less than that, limit it to its current usage, so that it still reaches the
                // limit.
                let mut limit = (used_bytes / 2).max(24 << 20).min(used_bytes);
                let file = group.join(names.memory_limit);

                // Version 1 refuses a limit that is too low. Raise it by 1 MiB until it is
                // accepted.
                while files::write_kernel_file(&file, &(reserved_bytes + limit).to_string())
                    .is_err()
                    && limit < used_bytes * 2
                {
                    limit += 1 << 20;
                }

                Ok(EffectCounter {
                    file: group.join(names.memory_events_file),
                    prefix: names.memory_events_prefix,
                    unit: "allocations at the limit",
                })
            }
        }
    }
}

impl Fault for Starve {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::Any, rng).await?;
            mark_at_risk(&servers);
            let server = *servers.first().context("no target server")?;
            let EffectCounter { file, prefix, unit } = self.apply_limit(server).await?;

            let before = read_counter(file.clone(), prefix);
            let increase = poll_until(EFFECT_TIMEOUT, || async {
                read_counter(file.clone(), prefix)
                    .checked_sub(before)
                    .filter(|increase| *increase > 0)
            })
            .await;
            Ok(match increase {
                Some(increase) => {
                    Injection::observed(&servers, target, format!("{increase} {unit}"))
                }
                None => Injection::unobserved(&servers, target, format!("no {unit}")),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            let names = interface();
            for server in world.servers() {
                if let Some(group) = server.group("cpu") {
                    files::write_kernel_file(&group.join(names.cpu_quota), names.unlimited)?;
                }
                if let Some(group) = server.group("memory") {
                    files::write_kernel_file(&group.join(names.memory_limit), names.unlimited)?;
                }
            }

            for mut process in self.reserve.drain(..) {
                process.kill().await.context("releasing the reserved memory")?;
            }
            restart_stopped(world).await
        })
    }
}
