//! Power failure: the process is killed and unsynced data is lost.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::{
    Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, restart_stopped, select_targets,
};
use crate::env::disk::{Disk, is_mounted};
use crate::env::{Server, World};

pub(crate) struct PowerLoss(pub(crate) TargetSelector);

/// A synced and an unsynced file on a disk. The power failure took effect if the synced file
/// survives and the content of the unsynced file is lost.
struct Witness {
    synced: PathBuf,
    unsynced: PathBuf,
}

/// The state of a [`Witness`] after a power failure.
struct WitnessState {
    is_synced_kept: bool,
    is_unsynced_gone: bool,
}

impl Witness {
    fn create(server: &Server) -> anyhow::Result<Self> {
        let point = server.disk.as_ref().context("no disk of its own")?.mount_point().to_owned();
        let witness = Self { synced: point.join("synced"), unsynced: point.join("unsynced") };

        let mut file = std::fs::File::create(&witness.synced)?;
        file.write_all(b"here to stay")?;
        file.sync_all()?;
        std::fs::File::open(&point)?.sync_all()?;

        // Create a new file instead of overwriting the old one. ext4 flushes a file early after it
        // was truncated to zero (auto_da_alloc), so its content could survive without a sync.
        remove_if_exists(&witness.unsynced)?;
        std::fs::File::create_new(&witness.unsynced)?.write_all(&[7; 4096])?;
        Ok(witness)
    }

    fn inspect(&self) -> WitnessState {
        WitnessState {
            is_synced_kept: std::fs::read(&self.synced).is_ok_and(|bytes| bytes == b"here to stay"),
            is_unsynced_gone: std::fs::read(&self.unsynced)
                .map_or(true, |bytes| bytes != [7; 4096]),
        }
    }
}

fn remove_if_exists(file: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl Fault for PowerLoss {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } = select_targets(world, self.0, rng).await?;
            mark_at_risk(&servers);
            let witnesses: Vec<Witness> =
                servers.iter().map(|server| Witness::create(server)).collect::<Result<_, _>>()?;

            // Kill the servers first. During the file system's shutdown, an fdatasync in progress
            // may report success without having stored anything, because the shutdown does not wait
            // for it. In a real power failure, no process would survive to see that result.
            for server in &servers {
                server.signal(Signal::KILL);
            }
            let disks: Vec<&Disk> =
                servers.iter().filter_map(|server| server.disk.as_ref()).collect();
            Disk::power_off(&disks).await?;
            for server in &servers {
                server.wait_ended(Duration::from_secs(30)).await?;
            }

            let mut kept_files = 0;
            let mut lost_files = 0;
            for (server, witness) in servers.iter().zip(&witnesses) {
                server.disk.as_ref().context("no disk")?.power_on().await?;
                let state = witness.inspect();
                kept_files += usize::from(state.is_synced_kept);
                lost_files += usize::from(state.is_unsynced_gone);
            }

            let seen = format!(
                "of {} disks {kept_files} kept a synced file and {lost_files} lost one that \
                 was not",
                servers.len()
            );
            Ok(if kept_files == servers.len() && lost_files == servers.len() {
                Injection::observed(&servers, target, seen)
            } else {
                Injection::unobserved(&servers, target, seen)
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            for server in world.servers() {
                if let Some(disk) = &server.disk
                    && !is_mounted(disk.mount_point())
                {
                    disk.power_on().await?;
                }
            }

            restart_stopped(world).await
        })
    }
}
