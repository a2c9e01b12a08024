//! The hosts of `tests/support/hosts.py`, which have a real systemd, and faults of their service.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use holdfast_devtools::local_cluster::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use crate::support::harness::{binary, write_file};
use crate::support::machine::agent_binary;
use crate::support::require;

/// The repository, which has the same path on every host.
pub(super) const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Timeout for a command on a host.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// The drop-in directory of the server's unit, outside the directories that a setup changes.
const DROP_INS: &str = "/run/systemd/system/holdfast.service.d";

/// Returns the command for a Python script that boots hosts. `path` starts at `tests`.
fn script(path: &str) -> std::process::Command {
    require::root();
    require::tools(&["systemd", "ip", "nsenter", "pgrep", "dpkg-deb", "python3"]);

    let mut command = std::process::Command::new("python3");
    command.arg("-B").arg(Path::new(ROOT).join("tests").join(path));
    command.arg(binary()).arg(agent_binary());
    command
}

/// Runs a Python script of this directory, and asserts that it succeeds.
pub(super) fn run_script(name: &str, args: &[&str]) {
    let output = script(&format!("cluster/installation/{name}")).args(args).output().unwrap();

    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Sends a signal to a command on a host. `nsenter`, its parent, would not forward the signal.
pub(super) fn signal(nsenter: &Child, name: &str) {
    let mut pkill = std::process::Command::new("pkill");
    pkill.args(["--signal", name, "--parent", &nsenter.id().unwrap().to_string()]);
    assert!(pkill.status().unwrap().success(), "the command has already ended");
}

/// Kills a command on a host, and waits for its end.
pub(super) async fn kill(nsenter: &mut Child) {
    signal(nsenter, "KILL");
    nsenter.wait().await.unwrap();
}

/// The hosts `keys1`, `keys2` and so on. A drop destroys them and ends their commands.
pub(super) struct Hosts {
    switch: std::process::Child,
    /// The process id of each host's systemd.
    pids: Vec<i32>,
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (host, _) in (1..).zip(&self.pids) {
                match self.enter(host).args(["journalctl", "--lines=25"]).as_std_mut().output() {
                    Ok(log) => println!("{}", String::from_utf8_lossy(&log.stdout)),
                    Err(error) => println!("host {host} has no log: {error}"),
                }
            }
        }

        // This closes the script's standard input.
        let ended = self.switch.wait();
        assert!(std::thread::panicking() || ended.unwrap().success(), "hosts.py has failed");
    }
}

impl Hosts {
    /// Boots hosts on which no package is installed.
    pub(super) fn boot(count: usize) -> Self {
        let mut command = script("support/hosts.py");
        command.arg(count.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut hosts = Self { switch: command.spawn().unwrap(), pids: Vec::new() };

        for pid_file in BufReader::new(hosts.switch.stdout.take().unwrap()).lines().take(count) {
            let pids = std::fs::read_to_string(pid_file.unwrap()).unwrap();
            hosts.pids.push(pids.lines().next().unwrap().parse().unwrap());
        }

        assert_eq!(hosts.pids.len(), count, "a host has not booted");
        hosts
    }

    fn pid(&self, host: u8) -> i32 {
        self.pids[usize::from(host) - 1]
    }

    /// Returns the location of a host's `path` on this machine.
    pub(super) fn path(&self, host: u8, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.pid(host)).into()
    }

    /// Returns a command that runs its further arguments as root on a host, as `env` does.
    pub(super) fn enter(&self, host: u8) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args([&format!("--target={}", self.pid(host)), "--all", "--root", "--wd"])
            .args(["env", "-i", "--chdir=/srv", "HOME=/srv"])
            .arg("PATH=/usr/local/bin:/usr/bin:/usr/sbin:/opt/programs")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a shell script on a host, and asserts that it succeeds.
    pub(super) async fn shell(&self, host: u8, script: &str) {
        let output = self.enter(host).args(["bash", "-euc", script]).output();
        let output = tokio::time::timeout(COMMAND_TIMEOUT, output).await.expect(script).unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// Adds to the server's unit. Every `systemctl enable` reloads the unit.
    pub(super) fn add_drop_in(&self, host: u8, name: &str, text: &str) {
        std::fs::create_dir_all(self.path(host, DROP_INS)).unwrap();
        write_file(&self.path(host, &format!("{DROP_INS}/{name}.conf")), text.as_bytes());
    }

    /// Makes the start of the server's unit fail, until [`Hosts::repair_start`].
    pub(super) fn fail_start(&self, host: u8) {
        self.add_drop_in(host, "fault", "[Unit]\nAssertPathExists=/nonexistent\n");
    }

    /// Lets the server start, but makes `systemctl` wait until [`Hosts::repair_start`].
    pub(super) fn hang_after_start(&self, host: u8) {
        let wait = format!("while [ -e {DROP_INS}/fault.conf ]; do sleep 0.1; done");
        let text = format!("[Service]\nTimeoutStartSec=infinity\nExecStartPost=+sh -c '{wait}'\n");
        self.add_drop_in(host, "fault", &text);
    }

    /// Ends the fault of [`Hosts::fail_start`] or [`Hosts::hang_after_start`].
    pub(super) fn repair_start(&self, host: u8) {
        std::fs::remove_file(self.path(host, &format!("{DROP_INS}/fault.conf"))).unwrap();
    }

    /// Pauses systemd, so that a setup hangs after it has written its files.
    pub(super) fn pause_systemd(&self, host: u8) {
        kill_process(Pid::from_raw(self.pid(host)).unwrap(), Signal::STOP).unwrap();
    }

    /// Waits until a setup hangs because of [`Hosts::pause_systemd`].
    pub(super) async fn wait_for_hung_setup(&self, host: u8) {
        let hung = wait_for("the setup calls systemd", COMMAND_TIMEOUT, || async {
            let found = self.enter(host).args(["pgrep", "-fx", "systemctl daemon-reload"]).output();
            found.await.unwrap().status.success().then_some(()).ok_or_else(String::new)
        });
        hung.await.unwrap();
    }

    /// Ends the fault of [`Hosts::pause_systemd`].
    pub(super) fn resume_systemd(&self, host: u8) {
        kill_process(Pid::from_raw(self.pid(host)).unwrap(), Signal::CONT).unwrap();
    }
}
