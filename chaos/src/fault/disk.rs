//! Full and hung disks.

use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use holdfast_core::faults::FaultKind;
use holdfast_devtools::local_cluster::http_get;
use rand::rngs::StdRng;
use tokio::process::{Child, Command};

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, mark_at_risk, poll_until,
    restart_stopped, targets,
};
use crate::env::command::call;
use crate::env::{Server, World, files};

/// How long a server's report of a full disk is awaited. The fault counts without that report.
const DISK_LOW_WINDOW: Duration = Duration::from_secs(5);

/// Fills a disk completely.
pub(crate) struct DiskFull(pub(crate) TargetSelector);

/// Returns the value of a server's metric.
pub(crate) async fn metric(server: &Server, name: &str) -> Option<f64> {
    let (_, page) = http_get(&server.addresses.http, "/metrics").await.ok()?;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    line.trim().parse().ok()
}

impl Fault for DiskFull {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, self.0, rng).await?;

            let mut taken = 0;
            for server in &hit {
                taken += server.disk.as_ref().context("no disk of its own")?.fill()?;
            }

            let first = *hit.first().context("no target server")?;
            let low = poll_until(DISK_LOW_WINDOW, || async {
                metric(first, &FaultKind::DiskLow.series(first.id())).await.filter(|low| *low > 0.0)
            })
            .await;

            let seen = format!("{} MiB were taken, nothing is left", taken >> 20);
            Ok(Injection::observed(
                &hit,
                target,
                match low {
                    Some(_) => format!("{seen}; the server reports disk_low"),
                    None => format!("{seen}; the server does not report disk_low"),
                },
            ))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for disk in world.servers().iter().filter_map(|server| server.disk.as_ref()) {
                disk.free()?;
            }

            restart_stopped(world).await
        })
    }
}

/// Freezes the file system, so that every write and fsync hangs.
pub(crate) struct HungDisk {
    pub(crate) selector: TargetSelector,
    guard: Option<Child>,
}

/// Seconds after which the file system is thawed automatically, whatever happens to this process.
/// Even `kill -9` has to wait for the thaw.
const AUTO_THAW_SECONDS: &str = "120";

impl HungDisk {
    pub(crate) const fn new(selector: TargetSelector) -> Self {
        Self { selector, guard: None }
    }
}

/// Returns the number of a process's threads in uninterruptible sleep.
fn blocked_threads(pid: u32) -> usize {
    let tasks = files::entries(std::path::Path::new(&format!("/proc/{pid}/task")));
    let hangs = |task: &std::path::PathBuf| {
        let stat = std::fs::read_to_string(task.join("stat")).unwrap_or_default();
        stat.rsplit_once(')').is_some_and(|(_, rest)| rest.trim_start().starts_with('D'))
    };
    tasks.iter().filter(|task| hangs(task)).count()
}

impl Fault for HungDisk {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, self.selector, rng).await?;
            mark_at_risk(&hit);
            let server = *hit.first().context("no target server")?;
            let disk = server.disk.as_ref().context("no disk of its own")?;
            let point = disk.mount_point().display().to_string();

            // The guard deliberately outlives this process.
            let mut guard = Command::new("sh");
            guard.args(["-c", "sleep \"$0\"; exec fsfreeze -u \"$1\"", AUTO_THAW_SECONDS, &point]);
            guard.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
            let guard = guard.spawn().context("a guard that thaws")?;
            world.registry().register_process(guard.id().unwrap_or(0));
            self.guard = Some(guard);

            call("fsfreeze", &["-f", &point]).await?;
            let seen = poll_until(EFFECT_TIMEOUT, || async {
                Some(blocked_threads(server.pid()?)).filter(|threads| *threads > 0)
            });
            Ok(match seen.await {
                Some(threads) => {
                    Injection::observed(&hit, target, format!("{threads} threads in state D"))
                }
                None => Injection::unobserved(&hit, target, "frozen, and no thread hangs"),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for disk in world.servers().iter().filter_map(|server| server.disk.as_ref()) {
                // This fails for a disk that is not frozen, which is all but one.
                drop(call("fsfreeze", &["-u", &disk.mount_point().display().to_string()]).await);
            }

            if let Some(mut guard) = self.guard.take() {
                guard.kill().await.context("ending the guard")?;
            }

            // A server that detected its hung disk may be about to exit; it reports that
            // immediately.
            tokio::time::sleep(Duration::from_millis(300)).await;
            restart_stopped(world).await
        })
    }
}
