//! Tracks the resources of runs. Everything that a run creates on the machine carries the run's
//! name, so a later run can clean up after a dead run without touching the resources of a live one.
//!
//! Each run has a directory in the registry, with one file for itself and one for each process that
//! it started. A process is identified by its PID and start time, so an unrelated process that
//! reuses the PID is not killed.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::command::call_blocking;
use super::{disk, files};

/// Prefix of the names of all resources outside a run's directory.
const PREFIX: &str = "hfc-";

/// The registry entry of a run.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    pid: u32,
    began: u64,
    out: PathBuf,
}

/// A live run's registration, released by [`Registry::close`].
#[derive(Debug)]
pub struct Registry {
    id: String,
    dir: PathBuf,
    out: PathBuf,
}

/// Returns a process's start time in clock ticks since boot, or `None` if the process does not
/// exist or is a zombie.
pub fn process_start_time(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in parentheses and may contain any character.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    if fields.next()? == "Z" {
        return None;
    }

    // The start time is the 22nd field of the line. The first three (PID, name and state) have been
    // consumed, so 18 more are skipped.
    fields.nth(18)?.parse().ok()
}

fn root() -> PathBuf {
    let run = Path::new("/run");
    let shared = rustix::process::geteuid().is_root() && run.is_dir();
    let parent = if shared { run.to_owned() } else { std::env::temp_dir() };
    parent.join(format!("holdfast-chaos-{}", rustix::process::geteuid().as_raw()))
}

impl Registry {
    /// Cleans up after dead runs, then registers a new run whose files are in `out`.
    pub fn open(out: &Path) -> anyhow::Result<Self> {
        Self::open_in(&root(), out)
    }

    fn open_in(root: &Path, out: &Path) -> anyhow::Result<Self> {
        for problem in clean_up_dead_runs(root) {
            tracing::warn!("{problem:#}");
        }

        let id: String = Uuid::new_v4().simple().to_string().chars().take(6).collect();
        let dir = root.join(&id);
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;

        let pid = std::process::id();
        let entry = Entry { pid, began: process_start_time(pid).unwrap_or(0), out: out.to_owned() };
        let text = serde_json::to_vec(&entry)?;
        files::write(&dir.join("run.json"), &text)?;

        Ok(Self { id, dir, out: out.to_owned() })
    }

    /// Returns a name for a resource outside the run's directory.
    pub fn name(&self, resource: &str) -> String {
        format!("{PREFIX}{}-{resource}", self.id)
    }

    /// Registers a process that the run started. It need not be unregistered, because dead
    /// processes are recognised.
    pub fn register_process(&self, pid: u32) {
        let Some(start_time) = process_start_time(pid) else { return };
        let path = self.dir.join(format!("{pid}.pid"));
        if let Err(error) = files::write(&path, start_time.to_string().as_bytes()) {
            tracing::warn!("{error:#}");
        }
    }

    /// Removes the run's remaining resources outside its directory, and its registry entry.
    pub fn close(&self) -> Vec<anyhow::Error> {
        clean_up(&self.dir, &self.id, &self.out)
    }
}

/// Cleans up after dead runs.
fn clean_up_dead_runs(root: &Path) -> Vec<anyhow::Error> {
    let mut problems = Vec::new();
    for dir in files::entries(root) {
        let Ok(text) = std::fs::read(dir.join("run.json")) else { continue };
        let Ok(entry) = serde_json::from_slice::<Entry>(&text) else { continue };
        if process_start_time(entry.pid) == Some(entry.began) {
            continue;
        }

        let id = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        problems.extend(clean_up(&dir, &id, &entry.out));
    }

    problems
}

fn clean_up(dir: &Path, id: &str, out: &Path) -> Vec<anyhow::Error> {
    let mut problems = Vec::new();
    // Thaw first: a frozen file system blocks even killed processes.
    disk::thaw_all_below(out);
    end_processes(dir);
    problems.extend(disk::unmount_all_below(out));

    let prefix = format!("{PREFIX}{id}-");
    for namespace in files::entries(Path::new("/run/netns")) {
        let name = namespace.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with(&prefix) {
            continue;
        }
        if let Err(error) = call_blocking("ip", &["netns", "del", &name], "") {
            problems.push(error);
        }
    }

    for group in super::cgroup::hierarchies().iter().flat_map(|root| files::entries(root)) {
        let name = group.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with(&prefix) {
            continue;
        }
        if let Err(error) = std::fs::remove_dir(&group).with_context(|| group.display().to_string())
        {
            problems.push(error);
        }
    }

    // Keep the registry entry after a failure, so that a later run tries the cleanup again.
    if !problems.is_empty() {
        return problems;
    }
    if let Err(error) = std::fs::remove_dir_all(dir).with_context(|| dir.display().to_string()) {
        problems.push(error);
    }

    problems
}

/// Kills the registered processes whose PIDs have not been reused.
fn end_processes(dir: &Path) {
    let mut killed_processes = Vec::new();
    for file in files::entries(dir).into_iter().filter(|file| file.extension().is_some()) {
        let pid = file.file_stem().and_then(|stem| stem.to_string_lossy().parse::<u32>().ok());
        let start_time =
            std::fs::read_to_string(&file).ok().and_then(|text| text.parse::<u64>().ok());
        let (Some(pid), Some(start_time)) = (pid, start_time) else { continue };
        if process_start_time(pid) != Some(start_time) {
            continue;
        }

        if let Some(target) = i32::try_from(pid).ok().and_then(Pid::from_raw)
            && kill_process(target, Signal::KILL).is_ok()
        {
            killed_processes.push((pid, start_time));
        }
    }

    files::wait_until(std::time::Duration::from_secs(60), || {
        killed_processes
            .iter()
            .all(|(pid, start_time)| process_start_time(*pid) != Some(*start_time))
    });
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn new_run_kills_processes_of_dead_runs_only() {
        let root = tempfile::tempdir().unwrap();
        let out = tempfile::tempdir().unwrap();
        let living = Registry::open_in(root.path(), out.path()).unwrap();
        let dead = Registry::open_in(root.path(), out.path()).unwrap();

        let mut kept = Command::new("sleep").arg("600").spawn().unwrap();
        let mut left = Command::new("sleep").arg("600").spawn().unwrap();
        living.register_process(kept.id());
        dead.register_process(left.id());
        // Simulate a dead run: its PID now belongs to a process with a different start time.
        let entry = Entry { pid: std::process::id(), began: 1, out: out.path().to_owned() };
        files::write(&dead.dir.join("run.json"), &serde_json::to_vec(&entry).unwrap()).unwrap();

        let next = Registry::open_in(root.path(), out.path()).unwrap();
        assert!(!left.wait().unwrap().success(), "killed");
        assert!(kept.try_wait().unwrap().is_none(), "still runs");
        assert!(!dead.dir.exists() && living.dir.exists());

        for run in [living, next] {
            assert!(run.close().is_empty());
        }
        assert!(!kept.wait().unwrap().success(), "ended with its own run");
    }

    #[test]
    fn process_is_identified_by_its_start_time() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let began_at = process_start_time(child.id());
        assert!(began_at.is_some() && began_at >= process_start_time(std::process::id()));

        child.kill().unwrap();
        files::wait_until(std::time::Duration::from_secs(60), || {
            process_start_time(child.id()).is_none()
        });
        assert_eq!(process_start_time(child.id()), None, "dead, and not yet waited for");
        child.wait().unwrap();
    }
}
