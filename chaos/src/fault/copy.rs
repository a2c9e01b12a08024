//! Faults around backups: taking backups, freezing a server for a disk snapshot, and rolling a
//! server back to such a snapshot.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::{
    Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, restart_stopped, select_targets,
};
use crate::env::command::call;
use crate::env::{AUDITOR, Server, World};

/// Runs `holdfast backup` to freeze or thaw a server.
async fn run_backup_command(
    world: &World,
    server: &Server,
    args: &[&str],
) -> anyhow::Result<String> {
    let config = server.config_path().display().to_string();
    world.holdfast(&[&["backup"], args, &["--config", &config]].concat()).await
}

fn is_frozen(server: &Server) -> bool {
    server.data_dir().join("FROZEN").exists()
}

async fn replace_with_copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let [from, to] = [from, to].map(|path| path.display().to_string());
    call("rm", &["-rf", &to]).await?;
    call("cp", &["-a", &from, &to]).await?;
    Ok(())
}

/// Freezes a server and thaws it later.
pub(crate) struct Freeze(pub(crate) TargetSelector);

impl Fault for Freeze {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } = select_targets(world, self.0, rng).await?;
            for server in &servers {
                if let Err(error) =
                    run_backup_command(world, server, &["freeze", "--for", "60s"]).await
                {
                    return Ok(Injection::skipped(
                        &servers,
                        target,
                        format!("the server refused to freeze: {error}"),
                    ));
                }
            }

            Ok(if servers.iter().all(|server| is_frozen(server)) {
                Injection::observed(&servers, target, "FROZEN is in its data directory")
            } else {
                Injection::unobserved(&servers, target, "FROZEN is not in its data directory")
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for server in world.servers().iter().filter(|server| is_frozen(server)) {
                run_backup_command(world, server, &["thaw"]).await?;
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
        replace_with_copy(&Self::copy_dir(server), &server.data_dir()).await?;
        // Sync the copied files, because a restored disk image would be durable too. Otherwise a
        // later power failure would destroy files that the server had synced before the copy was
        // taken.
        call("sync", &["--file-system", &server.data_dir().display().to_string()]).await?;
        Ok(())
    }
}

impl Fault for DiskRollback {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::Follower, rng).await?;
            let Some(server) = servers.first() else {
                return Ok(Injection::skipped(&servers, target, "there is no follower"));
            };

            if let Err(error) = run_backup_command(world, server, &["freeze", "--for", "60s"]).await
            {
                return Ok(Injection::skipped(
                    &servers,
                    target,
                    format!("the server refused to freeze: {error}"),
                ));
            }

            let copy_dir = Self::copy_dir(server);
            replace_with_copy(&server.data_dir(), &copy_dir).await?;
            run_backup_command(world, server, &["thaw"]).await?;

            // Let the server acknowledge further entries, which the copy lacks.
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            mark_at_risk(&servers);
            server.kill().await?;
            Self::put_back(server).await?;

            Ok(Injection::observed(
                &servers,
                target,
                "it was killed, and has the files of a second before",
            ))
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}

/// Rolls a majority of the servers back to earlier copies of their disks. The server with the
/// newest log keeps its data, so no acknowledged write may be lost.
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
        // Signal all servers before waiting for any, so that they stop at nearly the same time.
        for server in servers {
            server.signal(Signal::KILL);
        }

        let dir = tempfile::tempdir_in(world.out())?;
        let mut logs = Vec::new();
        for &server in servers {
            server.kill().await?;
            let to = dir.path().join(server.host.to_string());
            let end = Backup::recover(world, server, &to).await?;
            logs.push((end, server));
        }
        logs.sort_by_key(|(end, _)| *end);

        let ((_, newest), older) = logs.split_last().context("there is no server")?;
        for (_, server) in older {
            DiskRollback::put_back(server).await?;
        }
        if self != Self::OneIntact {
            // The `FROZEN` file marks a data directory as a copy. Add it to the newest disk, whose
            // data is otherwise kept.
            let marker = DiskRollback::copy_dir(newest).join("FROZEN");
            replace_with_copy(&marker, &newest.data_dir().join("FROZEN")).await?;
        }

        let missing_servers = usize::from(self == Self::OneMissing);
        for (_, server) in logs.iter().skip(missing_servers) {
            world.start(server).await?;
        }
        if self != Self::All {
            run_backup_command(world, newest, &["resume", "--yes"]).await?;
        }
        restart_stopped(world).await?;
        world.leader(super::LEADER_TIMEOUT).await?;

        let unseal = ["root-key", "unseal", "--auto"];
        let early_unseal = world.holdfast(&unseal).await;
        anyhow::ensure!(early_unseal.is_err(), "unsealed without a confirmation");

        world.confirm_restore().await?;
        world.holdfast(&unseal).await?;
        Ok(())
    }
}

impl Fault for ClusterRollback {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::All, rng).await?;
            for server in &servers {
                if let Err(error) = run_backup_command(world, server, &["freeze"]).await {
                    let reason = format!("the server refused to freeze: {error}");
                    return Ok(Injection::skipped(&servers, target, reason));
                }
                replace_with_copy(&server.data_dir(), &DiskRollback::copy_dir(server)).await?;
                run_backup_command(world, server, &["thaw"]).await?;
            }

            mark_at_risk(&servers);
            self.roll_back(world, &servers).await?;
            Ok(Injection::observed(&servers, target, "the cluster continued from the newest log"))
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
    async fn take_and_verify(world: &World, dir: &Path) -> anyhow::Result<()> {
        let [checkpoint, backup] =
            ["checkpoint", "backup"].map(|name| dir.join(name).display().to_string());
        world.holdfast_as(AUDITOR, &["audit", "checkpoint", "--out", &checkpoint]).await?;
        world.holdfast(&["backup", "create", "--to", &backup]).await?;

        let report =
            world.backup_command(&["verify", &backup, "--checkpoints", &checkpoint]).await?;
        let missing = report.pointer("/missing/audit_records").and_then(serde_json::Value::as_u64);
        anyhow::ensure!(missing == Some(0), "{missing:?} records are missing that were signed");
        Ok(())
    }

    /// Creates a backup from a killed server's data directory. Returns the term and index of its
    /// last log entry.
    async fn recover(world: &World, server: &Server, to: &Path) -> anyhow::Result<LogEnd> {
        let [data, to] = [server.data_dir(), to.to_owned()].map(|path| path.display().to_string());
        let report = world.backup_command(&["from-data-dir", &data, "--to", &to]).await?;
        world.backup_command(&["verify", &to]).await?;

        let read_number = |name| report.get(name).and_then(serde_json::Value::as_u64);
        let term = read_number("log_term").context("a recovery without a position")?;
        let index = read_number("log_index").context("a recovery without a position")?;
        Ok(LogEnd { term, index })
    }
}

impl Fault for Backup {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::Follower, rng).await?;
            let Some(server) = servers.first() else {
                return Ok(Injection::skipped(&servers, target, "there is no follower"));
            };

            let dir = tempfile::tempdir_in(world.out())?;
            let live_backup = Self::take_and_verify(world, dir.path()).await;

            mark_at_risk(&servers);
            server.kill().await?;
            let error = match live_backup {
                Ok(()) => Self::recover(world, server, &dir.path().join("disk")).await.err(),
                Err(error) => Some(error),
            };

            let description = match &error {
                Some(error) => format!("{error:#}"),
                None => "the backup is intact, and so is one from the disk of a killed server"
                    .to_owned(),
            };
            world.record_finding("backup", error.is_some(), description);
            Ok(Injection::observed(&servers, target, "it was killed after a backup"))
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
            let Targets { servers, name: target } =
                select_targets(world, TargetSelector::All, rng).await?;
            mark_at_risk(&servers);
            let mut injection = Injection::observed(&servers, target, "");
            for server in &servers {
                server.signal(Signal::KILL);
            }

            let dir = tempfile::tempdir_in(world.out())?;
            // Find the newest log. Logs are compared as in an election: the higher term wins, then
            // the longer log. The newest log contains every acknowledged entry, provided that a
            // majority of the disks is usable.
            let mut newest = (LogEnd::default(), PathBuf::new());
            let mut unusable = Vec::new();
            for server in &servers {
                server.kill().await?;
                let to = dir.path().join(server.host.to_string());
                match Backup::recover(world, server, &to).await {
                    Ok(last) => newest = newest.max((last, to)),
                    Err(error) => unusable.push(format!("node {}: {error:#}", server.id())),
                }
            }
            anyhow::ensure!(unusable.len() * 2 < servers.len(), "unusable disks: {unusable:?}");

            for problem in unusable {
                world.record_anomaly(
                    "backup",
                    format!("a healed server's disk is unusable: {problem}"),
                );
            }

            let (LogEnd { term, index }, backup) = newest;
            let (first, others) = servers.split_first().context("there is no server")?;
            let first_id = world.restore(first, &backup).await?;
            injection.nodes.push(first_id);
            for other in others {
                let id = world.reprovision(other).await?;
                let is_admitted = world.admit(id).await?;
                anyhow::ensure!(is_admitted, "node {id} could not join");
                injection.nodes.push(id);
            }

            let seen = format!("the cluster was restored to term {term}, log index {index}");
            injection.effect = crate::history::Effect::Installed { seen };
            Ok(injection)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}
