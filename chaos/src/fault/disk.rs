//! Full and hung disks.

use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use holdfast_core::faults::FaultKind;
use holdfast_devtools::local_cluster::http_get;
use rand::rngs::StdRng;
use tokio::process::{Child, Command};

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, poll_until,
    restart_stopped, select_targets,
};
use crate::env::command::call;
use crate::env::{Server, World, files};

/// How long to wait for a server to report its full disk. The fault counts as installed even if the
/// server does not report it.
const DISK_LOW_WINDOW: Duration = Duration::from_secs(5);

/// Fills a disk completely.
pub(crate) struct DiskFull(pub(crate) TargetSelector);

/// Returns the value of a server's metric.
pub(crate) async fn metric(server: &Server, name: &str) -> Option<f64> {
    let page = http_get(&server.addresses.http, "/metrics").await.ok()?.body;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    line.trim().parse().ok()
}

impl Fault for DiskFull {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } = select_targets(world, self.0, rng).await?;

            let mut filled_bytes = 0;
            for server in &servers {
                let disk = server.disk.as_ref().context("no disk of its own")?;
                filled_bytes += disk.fill()?;
            }

            let first = *servers.first().context("no target server")?;
            let low = poll_until(DISK_LOW_WINDOW, || async {
                metric(first, &FaultKind::DiskLow.series(first.id())).await.filter(|low| *low > 0.0)
            })
            .await;

            let seen = format!("{} MiB were taken, nothing is left", filled_bytes >> 20);
            let seen = match low {
                Some(_) => format!("{seen}; the server reports disk_low"),
                None => format!("{seen}; the server does not report disk_low"),
            };
            Ok(Injection::observed(&servers, target, seen))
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

/// Seconds after which the file system is thawed automatically, whatever happens to this process. A
/// process that is blocked on a frozen file system cannot be ended before the thaw, even with `kill
/// -9`.
const AUTO_THAW_SECONDS: &str = "120";

impl HungDisk {
    pub(crate) const fn new(selector: TargetSelector) -> Self {
        Self { selector, guard: None }
    }
}

/// Returns the number of a process's threads in uninterruptible sleep.
fn blocked_threads(pid: u32) -> usize {
    let tasks = files::entries(std::path::Path::new(&format!("/proc/{pid}/task")));
    tasks.iter().filter(|task| is_blocked(task)).count()
}

/// Returns whether the thread with this `/proc` directory is in uninterruptible sleep.
fn is_blocked(task: &std::path::Path) -> bool {
    let stat = std::fs::read_to_string(task.join("stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| rest.trim_start().starts_with('D'))
}

impl Fault for HungDisk {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, self.selector, rng).await?;
            mark_at_risk(&servers);
            let server = *servers.first().context("no target server")?;
            let disk = server.disk.as_ref().context("no disk of its own")?;
            let point = disk.mount_point().display().to_string();

            // Start a guard process that thaws the file system after a delay. It deliberately
            // outlives the harness, so that a crash of the harness does not leave the disk frozen.
            let mut guard = Command::new("sh");
            guard.args(["-c", "sleep \"$0\"; exec fsfreeze -u \"$1\"", AUTO_THAW_SECONDS, &point]);
            guard.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
            let guard = guard.spawn().context("a guard that thaws")?;
            world.registry().register_process(guard.id().unwrap_or(0));
            self.guard = Some(guard);

            call("fsfreeze", &["-f", &point]).await?;
            let hung_threads = poll_until(EFFECT_TIMEOUT, || async {
                Some(blocked_threads(server.pid()?)).filter(|threads| *threads > 0)
            })
            .await;
            Ok(match hung_threads {
                Some(threads) => {
                    Injection::observed(&servers, target, format!("{threads} threads in state D"))
                }
                None => Injection::unobserved(&servers, target, "frozen, and no thread hangs"),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for disk in world.servers().iter().filter_map(|server| server.disk.as_ref()) {
                // Only one of the disks is frozen. The command fails for the others, so ignore its
                // result.
                drop(call("fsfreeze", &["-u", &disk.mount_point().display().to_string()]).await);
            }

            if let Some(mut guard) = self.guard.take() {
                guard.kill().await.context("ending the guard")?;
            }

            // A server that has detected its hung disk may be about to exit. Give it a moment, so
            // that `restart_stopped` sees the exit and restarts it.
            tokio::time::sleep(Duration::from_millis(300)).await;
            restart_stopped(world).await
        })
    }
}
