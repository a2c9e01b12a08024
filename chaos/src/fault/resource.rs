//! Starves servers of CPU time or memory with cgroups.

use std::path::PathBuf;

use anyhow::Context as _;
use rand::rngs::StdRng;

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, mark_at_risk, poll_until,
    restart_stopped, targets,
};
use crate::env::{Server, World, cgroup, files};

/// The resource that is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    /// 5% of one CPU.
    Cpu,
    /// Less memory than the server currently uses.
    Memory,
}

/// Lowers a cgroup limit of a server.
pub(crate) struct Starve(pub(crate) Resource);

/// The file names and values that differ between the versions of cgroups.
struct Interface {
    cpu_quota: &'static str,
    memory_usage: &'static str,
    memory_limit: &'static str,
    /// The file and the line prefix of the number of allocations at the limit.
    memory_events: (&'static str, &'static str),
    unlimited: &'static str,
}

fn interface() -> Interface {
    if cgroup::is_unified() {
        Interface {
            cpu_quota: "cpu.max",
            memory_usage: "memory.current",
            // Version 1 refuses a limit that is too low, whereas `memory.max` kills the server.
            memory_limit: "memory.high",
            memory_events: ("memory.events", "high"),
            unlimited: "max",
        }
    } else {
        Interface {
            cpu_quota: "cpu.cfs_quota_us",
            memory_usage: "memory.usage_in_bytes",
            memory_limit: "memory.limit_in_bytes",
            memory_events: ("memory.failcnt", ""),
            unlimited: "-1",
        }
    }
}

fn group(server: &Server, kind: &str) -> anyhow::Result<PathBuf> {
    let group = server.group(kind).context("the server is in no control group")?;
    Ok(group)
}

fn counter(path: PathBuf, name: &str) -> u64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let found = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    found.unwrap_or(0)
}

impl Starve {
    /// Applies the limit. Returns the counter that shows its effect: file, line prefix and
    /// description.
    fn limit(&self, server: &Server) -> anyhow::Result<(PathBuf, &'static str, &'static str)> {
        let names = interface();
        match self.0 {
            Resource::Cpu => {
                let group = group(server, "cpu")?;
                // The period of a new cgroup is 100,000 microseconds.
                files::write_kernel_file(&group.join(names.cpu_quota), "5000")?;
                Ok((group.join("cpu.stat"), "nr_throttled", "throttled CPU periods"))
            }
            Resource::Memory => {
                let group = group(server, "memory")?;
                let used = counter(group.join(names.memory_usage), "");
                // The page cache can be reclaimed, but the server needs some memory to keep
                // running.
                let mut limit = (used / 2).max(24 << 20);
                let file = group.join(names.memory_limit);
                while files::write_kernel_file(&file, &limit.to_string()).is_err()
                    && limit < used * 2
                {
                    limit += 1 << 20;
                }
                let (events, line) = names.memory_events;
                Ok((group.join(events), line, "allocations at the limit"))
            }
        }
    }
}

impl Fault for Starve {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, TargetSelector::Any, rng).await?;
            mark_at_risk(&hit);
            let server = *hit.first().context("no target server")?;
            let (file, line, what) = self.limit(server)?;
            let before = counter(file.clone(), line);
            let more = poll_until(EFFECT_TIMEOUT, || async {
                counter(file.clone(), line).checked_sub(before).filter(|more| *more > 0)
            });
            Ok(match more.await {
                Some(more) => Injection::observed(&hit, target, format!("{more} {what}")),
                None => Injection::unobserved(&hit, target, format!("no {what}")),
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
            restart_stopped(world).await
        })
    }
}
