//! Starves servers of CPU time or memory with cgroups.

use std::path::PathBuf;

use anyhow::Context as _;
use rand::rngs::StdRng;

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, mark_at_risk, poll_until,
    restart_stopped, targets,
};
use crate::env::{Server, World, files};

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
        match self.0 {
            Resource::Cpu => {
                let group = group(server, "cpu")?;
                files::write_kernel_file(&group.join("cpu.cfs_period_us"), "100000")?;
                files::write_kernel_file(&group.join("cpu.cfs_quota_us"), "5000")?;
                Ok((group.join("cpu.stat"), "nr_throttled", "throttled CPU periods"))
            }
            Resource::Memory => {
                let group = group(server, "memory")?;
                let used = counter(group.join("memory.usage_in_bytes"), "");
                // The page cache can be reclaimed, but the server needs some memory to keep
                // running.
                let mut limit = (used / 2).max(24 << 20);
                let file = group.join("memory.limit_in_bytes");
                while files::write_kernel_file(&file, &limit.to_string()).is_err()
                    && limit < used * 2
                {
                    limit += 1 << 20;
                }
                Ok((group.join("memory.failcnt"), "", "allocations at the limit"))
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
            for server in world.servers() {
                if let Some(group) = server.group("cpu") {
                    files::write_kernel_file(&group.join("cpu.cfs_quota_us"), "-1")?;
                }
                if let Some(group) = server.group("memory") {
                    files::write_kernel_file(&group.join("memory.limit_in_bytes"), "-1")?;
                }
            }
            restart_stopped(world).await
        })
    }
}
