//! Faults around backups: taking backups, freezing a server for a disk snapshot, and rolling a
//! server back to such a snapshot.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::{Fault, Injection, Step, TargetSelector, mark_at_risk, restart_stopped, targets};
use crate::env::command::call;
use crate::env::{AUDITOR, Server, World};

/// Runs `holdfast backup` to freeze or thaw a server.
async fn backup_writer(world: &World, server: &Server, args: &[&str]) -> anyhow::Result<String> {
    let config = server.config_path().display().to_string();
    world.holdfast(&[&["backup"], args, &["--config", &config]].concat()).await
}

fn is_frozen(server: &Server) -> bool {
    server.data_dir().join("FROZEN").exists()
}

async fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let [from, to] = [from, to].map(|path| path.display().to_string());
    call("rm", &["-rf", &to]).await?;
    call("cp", &["-a", &from, &to]).await.map(drop)
}

/// Freezes a server and thaws it later.
pub(crate) struct Freeze(pub(crate) TargetSelector);

impl Fault for Freeze {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, self.0, rng).await?;
            for server in &hit {
                if let Err(error) = backup_writer(world, server, &["freeze", "--for", "60s"]).await
                {
                    return Ok(Injection::skipped(
                        &hit,
                        target,
                        format!("the server refused to freeze: {error}"),
                    ));
                }
            }

            Ok(if hit.iter().all(|server| is_frozen(server)) {
                Injection::observed(&hit, target, "FROZEN is in its data directory")
            } else {
                Injection::unobserved(&hit, target, "FROZEN is not in its data directory")
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for server in world.servers().iter().filter(|server| is_frozen(server)) {
                backup_writer(world, server, &["thaw"]).await?;
            }
            restart_stopped(world).await
        })
    }
}

/// Rolls a follower's disk back to a copy taken shortly before the follower was killed.
pub(crate) struct DiskRollback;

impl DiskRollback {
    fn copy_dir(server: &Server) -> PathBuf {
        server.data_dir().with_extension("copy")
    }

    /// Replaces the data directory of a stopped server with its copy.
    async fn put_back(server: &Server) -> anyhow::Result<()> {
        copy(&Self::copy_dir(server), &server.data_dir()).await?;
        // A restored disk image is durable. Without a sync, a later power failure would destroy
        // files that the server had synced before the copy was taken.
        call("sync", &["--file-system", &server.data_dir().display().to_string()]).await.map(drop)
    }
}

impl Fault for DiskRollback {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, TargetSelector::Follower, rng).await?;
            let Some(server) = hit.first() else {
                return Ok(Injection::skipped(&hit, target, "there is no follower"));
            };

            if let Err(error) = backup_writer(world, server, &["freeze", "--for", "60s"]).await {
                return Ok(Injection::skipped(
                    &hit,
                    target,
                    format!("the server refused to freeze: {error}"),
                ));
            }

            let copy_dir = Self::copy_dir(server);
            copy(&server.data_dir(), &copy_dir).await?;
            backup_writer(world, server, &["thaw"]).await?;

            // Let the server acknowledge further entries, which the copy lacks.
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            mark_at_risk(&hit);
            server.kill().await?;
            Self::put_back(server).await?;

            Ok(Injection::observed(
                &hit,
                target,
                "it was killed, and has the files of a second before",
            ))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

/// Rolls a majority back to copies. The newest log is kept, so no acknowledged write may be lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterRollback {
    /// The newest disk is marked as a copy too, so the servers continue automatically.
    All,
    /// The newest disk is intact.
    OneIntact,
    /// All disks are copies, and one of the older ones starts only after the rollback.
    OneMissing,
}

impl ClusterRollback {
    /// Kills the servers, puts their copies back, and continues the cluster.
    async fn roll_back(self, world: &World, servers: &[&Server]) -> anyhow::Result<()> {
        for server in servers {
            server.signal(Signal::KILL);
        }

        let dir = tempfile::tempdir_in(world.out())?;
        let mut logs = Vec::new();
        for &server in servers {
            server.kill().await?;
            let to = dir.path().join(server.host.to_string());
            logs.push((Backup::recover(world, server, &to).await?, server));
        }
        logs.sort_by_key(|(end, _)| *end);

        let ((_, newest), older) = logs.split_last().context("there is no server")?;
        for (_, server) in older {
            DiskRollback::put_back(server).await?;
        }
        if self != Self::OneIntact {
            let marker = DiskRollback::copy_dir(newest).join("FROZEN");
            copy(&marker, &newest.data_dir().join("FROZEN")).await?;
        }

        for (_, server) in logs.iter().skip(usize::from(self == Self::OneMissing)) {
            world.start(server).await?;
        }
        if self != Self::All {
            backup_writer(world, newest, &["resume", "--yes"]).await?;
        }
        restart_stopped(world).await?;
        world.leader(super::LEADER_TIMEOUT).await?;

        let unseal = ["root-key", "unseal", "--auto"];
        anyhow::ensure!(world.holdfast(&unseal).await.is_err(), "unsealed without a confirmation");
        world.confirm_restore().await?;
        world.holdfast(&unseal).await.map(drop)
    }
}

impl Fault for ClusterRollback {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, TargetSelector::All, rng).await?;
            for server in &hit {
                if let Err(error) = backup_writer(world, server, &["freeze"]).await {
                    let reason = format!("the server refused to freeze: {error}");
                    return Ok(Injection::skipped(&hit, target, reason));
                }
                copy(&server.data_dir(), &DiskRollback::copy_dir(server)).await?;
                backup_writer(world, server, &["thaw"]).await?;
            }

            mark_at_risk(&hit);
            self.roll_back(world, &hit).await?;
            Ok(Injection::observed(&hit, target, "the cluster continued from the newest log"))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

/// The position of a log's last entry. Of two logs, the newer one has the greater end.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LogEnd {
    term: u64,
    index: u64,
}

/// Takes a backup under load, and another from the disk of a killed follower.
pub(crate) struct Backup;

impl Backup {
    /// Takes a backup after a checkpoint was signed, and verifies the backup against that
    /// checkpoint.
    async fn take(world: &World, dir: &Path) -> anyhow::Result<()> {
        let [checkpoint, backup] =
            ["checkpoint", "backup"].map(|name| dir.join(name).display().to_string());
        world.holdfast_as(AUDITOR, &["audit", "checkpoint", "--out", &checkpoint]).await?;
        world.holdfast(&["backup", "create", "--to", &backup]).await?;

        let verified =
            world.backup_command(&["verify", &backup, "--checkpoints", &checkpoint]).await?;
        let missing =
            verified.pointer("/missing/audit_records").and_then(serde_json::Value::as_u64);
        anyhow::ensure!(missing == Some(0), "{missing:?} records are missing that were signed");
        Ok(())
    }

    /// Creates a backup from a killed server's data directory. Returns the term and index of its
    /// last log entry.
    async fn recover(world: &World, server: &Server, to: &Path) -> anyhow::Result<LogEnd> {
        let [data, to] = [server.data_dir(), to.to_owned()].map(|path| path.display().to_string());
        let recovered = world.backup_command(&["from-data-dir", &data, "--to", &to]).await?;
        world.backup_command(&["verify", &to]).await?;

        let number = |name| recovered.get(name).and_then(serde_json::Value::as_u64);
        let position = number("log_term").zip(number("log_index"));
        let (term, index) = position.context("a recovery without a position")?;
        Ok(LogEnd { term, index })
    }
}

impl Fault for Backup {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, TargetSelector::Follower, rng).await?;
            let Some(server) = hit.first() else {
                return Ok(Injection::skipped(&hit, target, "there is no follower"));
            };

            let dir = tempfile::tempdir_in(world.out())?;
            let taken = Self::take(world, dir.path()).await;

            mark_at_risk(&hit);
            server.kill().await?;
            let outcome = match taken {
                Ok(()) => Self::recover(world, server, &dir.path().join("disk")).await.map(drop),
                failed => failed,
            };

            let problem = outcome.as_ref().err().map(|error| format!("{error:#}"));
            let success =
                "the backup is intact, and so is one from the disk of a killed server".to_owned();
            world.finding("backup", outcome.is_err(), problem.unwrap_or(success));
            Ok(Injection::observed(&hit, target, "it was killed after a backup"))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

/// Loses all servers, restores the cluster from the disk with the newest log, and rejoins the other
/// hosts.
pub(crate) struct Restore;

impl Fault for Restore {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let (hit, target) = targets(world, TargetSelector::All, rng).await?;
            mark_at_risk(&hit);
            let mut event = Injection::observed(&hit, target, "");
            for server in &hit {
                server.signal(Signal::KILL);
            }

            let dir = tempfile::tempdir_in(world.out())?;
            // As in an election, the higher term wins, then the longer log. That log contains every
            // acknowledged entry, provided that a majority of the disks is usable.
            let mut newest = (LogEnd::default(), PathBuf::new());
            let mut unusable = Vec::new();
            for server in &hit {
                server.kill().await?;
                let to = dir.path().join(server.host.to_string());
                match Backup::recover(world, server, &to).await {
                    Ok(last) => newest = newest.max((last, to)),
                    Err(error) => unusable.push(format!("node {}: {error:#}", server.id())),
                }
            }
            anyhow::ensure!(unusable.len() * 2 < hit.len(), "unusable disks: {unusable:?}");

            for problem in unusable {
                world.finding(
                    "backup",
                    true,
                    format!("a healed server's disk is unusable: {problem}"),
                );
            }

            let (LogEnd { term, index }, backup) = newest;
            let (first, others) = hit.split_first().context("there is no server")?;
            event.nodes.push(world.restore(first, &backup).await?);
            for other in others {
                let id = world.reprovision(other).await?;
                anyhow::ensure!(world.admit(id).await?, "node {id} could not join");
                event.nodes.push(id);
            }

            let seen = format!("the cluster was restored to term {term}, log index {index}");
            event.effect = crate::history::Effect::Installed { seen };
            Ok(event)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}
