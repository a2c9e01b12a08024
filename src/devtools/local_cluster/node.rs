//! One server of a local cluster, as a child process.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use holdfast_cli::pki::{CaKind, IssuedPaths, Pki};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, ChildStdin, Command};

use super::error::LocalError;
use super::files::{NodePorts, io, last_lines, open_log, write_atomically};

/// Maximum time for a server to transfer leadership, drain and exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of log lines that are shown when a server exits unexpectedly.
const LAST_LINES: usize = 12;

/// One server of a local cluster: its ports, its files, and its child process while it runs.
pub struct LocalNode {
    ports: NodePorts,
    dir: PathBuf,
    child: Option<Child>,
}

impl LocalNode {
    pub(super) const fn new(ports: NodePorts, dir: PathBuf) -> Self {
        Self { ports, dir, child: None }
    }

    pub const fn ports(&self) -> &NodePorts {
        &self.ports
    }

    pub const fn id(&self) -> u64 {
        self.ports.id
    }

    /// Returns the path of the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns the path of the log file, which collects the stderr output of all runs.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// Returns the path of the configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("holdfast.toml")
    }

    /// Returns the process id, or `None` if the server has not been started or has been stopped.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }

    /// Writes the server's configuration file.
    pub(super) fn configure(
        &self,
        pki: &Pki,
        identity: &IssuedPaths,
        root_key: &Path,
        extra: &toml::Table,
    ) -> Result<(), LocalError> {
        std::fs::create_dir_all(&self.dir).map_err(io(&self.dir))?;

        let mut tls = toml::Table::new();
        let mut insert_path = |name: &str, path: &Path| {
            tls.insert(name.to_owned(), path.display().to_string().into());
        };
        insert_path("node_ca", &pki.ca_path(CaKind::Node));
        insert_path("agent_ca", &pki.ca_path(CaKind::Agent));
        insert_path("operator_ca", &pki.ca_path(CaKind::Operator));
        insert_path("cert", &identity.certificate);
        insert_path("key", &identity.private_key);

        let mut config = toml::Table::new();
        let id = i64::try_from(self.ports.id).unwrap_or(i64::MAX);
        config.insert("node_id".to_owned(), id.into());
        let texts = [
            ("cluster_id", pki.cluster().to_string()),
            ("data_dir", self.data_dir().display().to_string()),
            ("client_listen", self.ports.client_address()),
            ("peer_listen", self.ports.peer_address()),
            ("http_listen", self.ports.http_address()),
            ("network_unlock_listen", self.ports.unlock_address()),
            ("auto_unseal_key_file", root_key.display().to_string()),
        ];
        for (name, text) in texts {
            config.insert(name.to_owned(), text.into());
        }
        config.insert("tls".to_owned(), tls.into());

        for (name, value) in extra {
            config.insert(name.clone(), value.clone());
        }

        // Raise the per-device limit: benchmarks and tests use one device in place of many, and
        // escrow its keys repeatedly.
        let limits = config.entry("limits").or_insert_with(|| toml::Table::new().into());
        if let Some(limits) = limits.as_table_mut() {
            limits.entry("records_per_device").or_insert(1_000_000.into());
        }

        write_atomically(&self.config_path(), config.to_string().as_bytes())
    }

    /// Starts the server process. The server exits when its standard input is closed, so it ends
    /// whenever this process ends, for whatever reason.
    pub(super) fn spawn(&mut self, binary: &Path) -> Result<(), LocalError> {
        let log = open_log(&self.log_path())?;
        let mut command = Command::new(binary);
        command.arg("server").arg("--config").arg(self.config_path()).arg("--exit-with-stdin");

        // Only the file configures the server. The `HOLDFAST_` variables of this shell are meant
        // for clients.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("HOLDFAST_") {
                command.env_remove(name);
            }
        }

        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        // Use a separate process group, so that Ctrl-C reaches only this process, which then stops
        // the servers cleanly.
        command.process_group(0).kill_on_drop(true);
        let child = command.spawn().map_err(io(binary))?;
        self.child = Some(child);
        Ok(())
    }

    /// Kills the process with SIGKILL and waits until it has exited.
    pub async fn kill(&mut self) -> Result<(), LocalError> {
        if let Some(mut child) = self.child.take() {
            child.kill().await.map_err(io(&self.dir))?;
        }
        Ok(())
    }

    /// Sends SIGTERM to the process, without waiting for it to exit.
    pub(super) fn request_stop(&self) -> Result<(), LocalError> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let Some(pid) = pid else { return Ok(()) };

        match kill_process(pid, Signal::TERM) {
            // ESRCH means that the process has already exited.
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(errno) => Err(io(&self.dir)(errno.into())),
        }
    }

    /// Waits for the server to exit successfully after [`LocalNode::request_stop`]. Kills it and
    /// fails if it does not exit in time.
    pub(super) async fn wait_stopped(&mut self) -> Result<(), LocalError> {
        let Some(mut child) = self.child.take() else { return Ok(()) };

        // Keep the child's stdin open until it exits, because closing it would be a second stop
        // request.
        match tokio::time::timeout(STOP_TIMEOUT, wait_keeping_stdin(&mut child)).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            // SIGTERM killed the server before it had installed its signal handler. That counts as
            // a clean stop, because the server opens its data directory only after installing the
            // handler.
            Ok(Ok(status)) if status.signal() == Some(Signal::TERM.as_raw()) => Ok(()),
            Ok(Ok(status)) => Err(self.exit_error(&status.to_string())),
            Ok(Err(error)) => Err(io(&self.dir)(error)),
            Err(_) => {
                child.kill().await.map_err(io(&self.dir))?;
                Err(LocalError::NotStopped { node: self.id(), waited: STOP_TIMEOUT })
            }
        }
    }

    /// Checks that the process has not exited unexpectedly.
    pub fn check_running(&mut self) -> Result<(), LocalError> {
        let Some(child) = self.child.as_mut() else { return Ok(()) };
        match child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => {
                self.child = None;
                Err(self.exit_error(&status.to_string()))
            }
            Err(error) => Err(io(&self.dir)(error)),
        }
    }

    /// Waits for the process to exit on its own, and returns its exit status.
    ///
    /// # Errors
    /// Fails if the process is still running after `limit`. It is then left running.
    pub async fn wait_ended(&mut self, limit: Duration) -> Result<ExitStatus, LocalError> {
        let still_running = LocalError::NotStopped { node: self.id(), waited: limit };
        let Some(child) = self.child.as_mut() else { return Err(still_running) };
        match tokio::time::timeout(limit, wait_keeping_stdin(child)).await {
            Ok(Ok(status)) => {
                self.child = None;
                Ok(status)
            }
            Ok(Err(error)) => Err(io(&self.dir)(error)),
            Err(_) => Err(still_running),
        }
    }

    fn exit_error(&self, status: &str) -> LocalError {
        LocalError::Exited {
            node: self.id(),
            status: status.to_owned(),
            last: last_lines(&self.log_path(), LAST_LINES),
        }
    }
}

/// Like [`Child::wait`], but keeps the child's standard input open. `wait` closes it, which a
/// server treats as a stop request.
pub async fn wait_keeping_stdin(child: &mut Child) -> std::io::Result<ExitStatus> {
    // Returns stdin to the child even if this future is cancelled.
    struct StdinGuard<'a> {
        child: &'a mut Child,
        stdin: Option<ChildStdin>,
    }

    impl Drop for StdinGuard<'_> {
        fn drop(&mut self) {
            self.child.stdin = self.stdin.take();
        }
    }

    let stdin = child.stdin.take();
    let guard = StdinGuard { child, stdin };
    guard.child.wait().await
}
