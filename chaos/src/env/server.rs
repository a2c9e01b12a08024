//! One host with its server process, network and disk.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use holdfast_devtools::local_cluster::{http_get, wait_keeping_stdin};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use super::disk::Disk;
use super::files;
use super::line::LogLine;
use super::network::Network;

/// Environment variable that selects the injected bug in builds that include them.
pub(crate) const BUG_ENV: &str = "HOLDFAST_INJECT_BUG";

/// The value of `Server::pid` while there is no server process.
pub(super) const NO_PID: u32 = 0;

/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed for a clean stop: `TimeoutStopSec` of the packaged unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the kernel may take to remove a process that has exited.
const REAP_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses of a host's server.
#[derive(Debug, Clone)]
pub struct Addresses {
    /// Address for agents and operators.
    pub client: String,
    /// Address for the other servers.
    pub peer: String,
    /// Address for browsers.
    pub portal: String,
    /// Address for monitoring.
    pub http: String,
    /// Listen address for agents and operators; behind the proxy, if there is one.
    pub client_listen: String,
    /// Listen address for the other servers.
    pub peer_listen: String,
    /// Listen address for browsers.
    pub portal_listen: String,
    /// Address for network unlock. It is never behind the proxy.
    pub unlock: String,
}

/// The resources that a server's process uses.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// The resident set size, in bytes.
    pub rss: u64,
    /// The number of open file descriptors.
    pub descriptors: u64,
}

/// A host with a server.
#[derive(Debug)]
pub struct Server {
    /// The host number, which stays the same when a server with another node ID replaces this one.
    pub host: u64,
    pub addresses: Addresses,
    /// `None` unless hosts are isolated.
    pub network: Option<Network>,
    /// `None` unless hosts are isolated.
    pub disk: Option<Disk>,
    /// The process id of the host's name server; `None` if the servers use IP addresses.
    pub name_server: Option<u32>,
    pub(super) dir: PathBuf,
    pub(super) program: PathBuf,
    /// The `cgroup.procs` files to which a process writes its PID to join the host's cgroups.
    pub(super) groups: Vec<PathBuf>,
    pub(super) id: AtomicU64,
    pub(super) pid: Arc<AtomicU32>,
    process: Mutex<Option<Child>>,
    /// Whether the process may exit unexpectedly because a fault is acting on it.
    at_risk: AtomicBool,
    /// The libfaketime file with the clock offset for processes started from now on.
    clock: std::sync::Mutex<Option<PathBuf>>,
}

impl Server {
    pub(super) fn new(host: u64, addresses: Addresses, dir: PathBuf, program: PathBuf) -> Self {
        Self {
            host,
            addresses,
            network: None,
            disk: None,
            name_server: None,
            dir,
            program,
            groups: Vec::new(),
            id: AtomicU64::new(host),
            pid: Arc::default(),
            process: Mutex::new(None),
            at_risk: AtomicBool::new(false),
            clock: std::sync::Mutex::new(None),
        }
    }

    /// Returns the server's current node ID.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::SeqCst)
    }

    /// Returns the PID of the server process, if there is one.
    pub fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::SeqCst)).filter(|pid| *pid != NO_PID)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("disk").join("data")
    }

    /// Returns the path of the file that collects the stderr of all of this host's server
    /// processes.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// Returns the current content of the log.
    pub fn log(&self) -> String {
        std::fs::read(self.log_path())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Returns the length of the log in bytes, for use as an offset of later output.
    pub fn log_length(&self) -> u64 {
        std::fs::metadata(self.log_path()).map_or(0, |meta| meta.len())
    }

    /// Returns the log output after the byte offset `length`.
    pub fn log_since(&self, length: u64) -> String {
        // The log does not exist before the first start.
        let Ok(mut file) = std::fs::File::open(self.log_path()) else { return String::new() };
        if file.seek(SeekFrom::Start(length)).is_err() {
            return String::new();
        }

        let mut bytes = Vec::new();
        match file.read_to_end(&mut bytes) {
            Ok(_) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(_) => String::new(),
        }
    }

    /// Returns the parsed log lines after the byte offset `length`.
    pub fn lines_since(&self, length: u64) -> Vec<LogLine> {
        self.log_since(length).lines().filter_map(LogLine::parse).collect()
    }

    pub fn config_path(&self) -> PathBuf {
        self.dir.join(format!("node-{}.toml", self.id()))
    }

    /// Sets whether the process is allowed to exit unexpectedly.
    pub fn set_at_risk(&self, at_risk: bool) {
        self.at_risk.store(at_risk, Ordering::SeqCst);
    }

    /// Returns true if the process is allowed to exit unexpectedly.
    pub fn at_risk(&self) -> bool {
        self.at_risk.load(Ordering::SeqCst)
    }

    /// Sets the clock for processes started from now on: a libfaketime file, or `None` for the
    /// system clock.
    pub fn set_clock(&self, file: Option<PathBuf>) {
        *self.clock.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = file;
    }

    /// Returns the command prefix that runs a program in this host's cgroups and network namespace.
    fn command_prefix(&self) -> Vec<String> {
        let mut words = Vec::new();
        if !self.groups.is_empty() {
            // The script writes its own PID to each file before `--`, which joins the cgroups, and
            // then executes the remaining arguments. Joining must come first, because memory is
            // charged to the cgroup in which it is first touched.
            let enter =
                "while [ \"$1\" != -- ]; do echo $$ > \"$1\"; shift; done; shift; exec \"$@\"";
            words.extend(["sh", "-c", enter, "sh"].map(str::to_owned));
            words.extend(self.groups.iter().map(|file| file.display().to_string()));
            words.push("--".to_owned());
        }

        if let Some(network) = &self.network {
            words.extend(network.enter());
        }
        words
    }

    /// Starts the server without waiting for it. The server exits when this process does, even
    /// after a crash.
    pub async fn spawn(&self) -> anyhow::Result<u32> {
        let mut process = self.process.lock().await;
        if let Some(child) = process.as_mut()
            && child.try_wait().context("a server's state")?.is_none()
        {
            bail!("the server of host {} runs already", self.host);
        }

        let path = self.log_path();
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| path.display().to_string())?;

        let mut words = self.command_prefix();
        words.push(self.program.display().to_string());
        words.extend(["server", "--exit-with-stdin", "--config"].map(str::to_owned));
        words.push(self.config_path().display().to_string());
        let (program, arguments) = words.split_first().context("no program")?;
        let mut command = Command::new(program);
        command.args(arguments);

        // Remove inherited `HOLDFAST_` variables, so that only the configuration file configures
        // the server. Keep the variable that selects the injected bug, which the controls set (see
        // `controls`).
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("HOLDFAST_") && name != BUG_ENV {
                command.env_remove(name);
            }
        }
        // Allow other processes to inspect the server. In a run without root, the proxy needs this
        // to find out which server owns a connection, and strace needs it to attach.
        command.env(holdfast_core::hardening::ALLOW_TRACING, "1");

        let clock = self.clock.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
        if let Some(file) = clock {
            command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
            command.env("FAKETIME_TIMESTAMP_FILE", file);
            command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }

        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        // Use a separate process group: Ctrl-C in a terminal must reach only the harness, which
        // then stops the servers cleanly.
        command.process_group(0).kill_on_drop(true);

        let child = command.spawn().with_context(|| format!("running {program}"))?;
        let pid = child.id().context("the server ended at once")?;
        self.pid.store(pid, Ordering::SeqCst);
        *process = Some(child);
        Ok(pid)
    }

    /// Returns the host's cgroup directory for a controller.
    pub fn group(&self, kind: &str) -> Option<PathBuf> {
        let root = super::cgroup::hierarchy(kind);
        let procs_file = self.groups.iter().find(|file| file.starts_with(&root))?;
        procs_file.parent().map(Path::to_owned)
    }

    /// Sends a signal to the server process. Returns false if there is no process.
    pub fn signal(&self, signal: Signal) -> bool {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        pid.is_some_and(|pid| kill_process(pid, signal).is_ok())
    }

    /// Waits for the process to exit and returns its exit status. Returns immediately if it has
    /// already exited.
    ///
    /// # Errors
    /// Fails if the process is still running after `limit`; it is left running.
    pub async fn wait_ended(&self, limit: Duration) -> anyhow::Result<Option<ExitStatus>> {
        let mut process = self.process.lock().await;
        let Some(child) = process.as_mut() else { return Ok(None) };
        match tokio::time::timeout(limit, wait_keeping_stdin(child)).await {
            Ok(status) => {
                let status = status.context("waiting for a server")?;
                self.pid.store(NO_PID, Ordering::SeqCst);
                *process = None;
                Ok(Some(status))
            }
            Err(_) => bail!("the server of host {} is still running after {limit:?}", self.host),
        }
    }

    /// Returns the exit status if the process has exited.
    pub async fn ended(&self) -> anyhow::Result<Option<ExitStatus>> {
        let Ok(mut process) = self.process.try_lock() else { return Ok(None) };
        let Some(child) = process.as_mut() else { return Ok(None) };

        let status = child.try_wait().context("a server's state")?;
        if status.is_some() {
            self.pid.store(NO_PID, Ordering::SeqCst);
            *process = None;
        }
        Ok(status)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&self) -> anyhow::Result<()> {
        self.signal(Signal::KILL);
        self.wait_ended(Duration::from_secs(30)).await?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the process to exit with code 0.
    pub async fn stop(&self) -> anyhow::Result<()> {
        self.signal(Signal::TERM);
        match self.wait_ended(STOP_TIMEOUT).await? {
            Some(status) if !status.success() => {
                bail!("node {} was asked to stop, and ended with {status}", self.id())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Like [`Self::stop`], but stops waiting if the process has exited and the kernel cannot
    /// remove it, which happens while a FUSE mount that it uses is frozen. systemd abandons the
    /// process too after its timeout.
    pub async fn stop_or_abandon(&self) -> anyhow::Result<()> {
        let Some(pid) = self.pid() else { return Ok(()) };
        let is_stuck = async {
            // The command line is empty once the main thread has exited.
            while !std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.is_empty()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            tokio::time::sleep(REAP_TIMEOUT).await;
        };

        tokio::select! {
            biased;
            stopped = self.stop() => return stopped,
            () = is_stuck => {}
        }

        tracing::warn!("node {} has exited, but its process remains; abandoning it", self.id());
        *self.process.lock().await = None;
        self.pid.store(NO_PID, Ordering::SeqCst);
        Ok(())
    }

    /// Starts the server unless it is running, and waits until it listens.
    pub async fn start(&self, limit: Duration) -> anyhow::Result<()> {
        if self.pid().is_none() || self.ended().await?.is_some() {
            self.spawn().await?;
        }

        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.ended().await? {
                bail!("node {} did not start ({status}): {}", self.id(), self.last_line());
            }
            let liveness = http_get(&self.addresses.http, "/livez").await;
            if liveness.is_ok_and(|response| response.status == 200) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                bail!("node {} does not listen after {limit:?}", self.id());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the last log line in human-readable form.
    pub fn last_line(&self) -> String {
        let log = self.log();
        let last = log.lines().last().unwrap_or_default();
        LogLine::parse(last).map_or_else(|| last.to_owned(), |line| line.to_string())
    }

    /// Returns the resources that the process uses.
    pub fn usage(&self) -> Option<Usage> {
        let pid = self.pid()?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kibibytes: u64 = line.trim().split(' ').next()?.parse().ok()?;

        let descriptors = files::entries(Path::new(&format!("/proc/{pid}/fd"))).len();
        Some(Usage { rss: kibibytes * 1024, descriptors: u64::try_from(descriptors).ok()? })
    }
}
