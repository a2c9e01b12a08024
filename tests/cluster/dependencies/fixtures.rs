//! The processes that the servers depend on, each of which can hang, refuse or be very slow.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use holdfast_devtools::local_cluster::{Claim, choose_one, wait_for};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::process::{Pid, Signal, kill_process};

use crate::logins::oidc::certificates;
use crate::support::harness::WAIT_TIMEOUT;

/// The way in which a dependency fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    Hangs,
    Refuses,
    Slow,
}

/// A process that is killed on drop.
struct Process(Child);

impl Process {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }

    /// Waits until the process's file `name` in `/proc` satisfies `condition`.
    async fn wait_until(&self, name: &str, condition: impl Fn(&str) -> bool) {
        let waited = wait_for(name, WAIT_TIMEOUT, || async {
            let text = std::fs::read_to_string(format!("/proc/{}/{name}", self.0.id())).unwrap();
            if condition(&text) { Ok(()) } else { Err(text) }
        });
        waited.await.unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A FUSE mount, in place of a network file system.
pub(super) struct Share {
    pub(super) point: PathBuf,
    source: PathBuf,
    daemon: Process,
    delay: Option<Process>,
}

impl Share {
    /// Mounts the directory `source` at `point`, which is created.
    pub(super) async fn mount(source: &Path, point: PathBuf) -> Self {
        std::fs::create_dir(&point).unwrap();
        // While a share is mounted again, a server would write to the bare mount point, and FUSE
        // refuses one that is not empty.
        let mut read_only = Command::new("mount");
        read_only.args(["-t", "tmpfs", "-o", "ro", "tmpfs"]).arg(&point);
        assert!(read_only.status().unwrap().success());
        let daemon = Self::start(source, &point).await;
        Self { point, source: source.to_owned(), daemon, delay: None }
    }

    async fn start(source: &Path, point: &Path) -> Process {
        let daemon = Command::new("bindfs").arg("-f").args([source, point]).spawn();
        let daemon = Process(daemon.unwrap());
        let mounted = format!("{} fuse", point.display());
        daemon.wait_until("mounts", |mounts| mounts.contains(&mounted)).await;
        daemon
    }

    pub(super) async fn fail(&mut self, failure: Failure) {
        match failure {
            Failure::Hangs => {
                self.daemon.signal(Signal::STOP);
                self.daemon.wait_until("status", |status| status.contains("State:\tT")).await;
            }
            Failure::Refuses => self.daemon.kill(),
            Failure::Slow => {
                let mut strace = Command::new("strace");
                strace.args(["-qq", "-o", "/dev/null", "-e", "inject=%file:delay_enter=2s", "-p"]);
                self.delay =
                    Some(Process(strace.arg(self.daemon.0.id().to_string()).spawn().unwrap()));
                self.daemon.wait_until("status", |status| !status.contains("TracerPid:\t0")).await;
            }
        }
    }

    pub(super) async fn repair(&mut self, failure: Failure) {
        match failure {
            Failure::Hangs => self.daemon.signal(Signal::CONT),
            Failure::Refuses => {
                assert!(self.unmount());
                self.daemon = Self::start(&self.source, &self.point).await;
            }
            Failure::Slow => drop(self.delay.take()),
        }
    }

    fn unmount(&self) -> bool {
        Command::new("umount").args(["-l", "-c"]).arg(&self.point).status().unwrap().success()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.delay = None;
        self.daemon.kill();
        let share = self.unmount();
        let mount_point = self.unmount();
        assert!((share && mount_point) || std::thread::panicking());
    }
}

/// The network services of `services.py`.
pub(super) struct Services {
    pub(super) ca: PathBuf,
    /// The ports for SMTP, syslog, HTTPS and LDAPS.
    pub(super) ports: [u16; 4],
    command: Command,
    process: Process,
    _claims: [(u16, Claim); 4],
}

impl Services {
    pub(super) fn start(dir: &Path) -> Self {
        let (ca, certificate, key) = certificates(dir, "localhost");
        let claims = [(); 4].map(|()| choose_one().unwrap());
        let ports = claims.each_ref().map(|(port, _)| *port);
        let mut command = Command::new("python3");
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/dependencies/services.py"));
        command.args([certificate, key]).args(ports.map(|port| port.to_string()));
        let process = Self::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null()));
        Self { ca, ports, command, process, _claims: claims }
    }

    fn spawn(command: &mut Command) -> Process {
        let mut process = Process(command.spawn().unwrap());
        let ready = BufReader::new(process.0.stdout.take().unwrap()).lines().next();
        assert_eq!(ready.unwrap().unwrap(), "ready");
        process
    }

    pub(super) fn fail(&mut self, failure: Failure) {
        match failure {
            Failure::Hangs => self.process.signal(Signal::STOP),
            Failure::Refuses => self.process.kill(),
            Failure::Slow => self.process.signal(Signal::USR1),
        }
    }

    pub(super) fn repair(&mut self) {
        self.process.kill();
        self.process = Self::spawn(&mut self.command);
    }
}

/// A named pipe for a server's standard error, and the process that copies it to the log file.
pub(super) struct LogPipe {
    pipe: PathBuf,
    log: PathBuf,
    reader: Process,
}

impl LogPipe {
    /// The shell command that connects standard error to the pipe, whether or not it has a reader.
    pub(super) const REDIRECT: &str = r#"exec 3<>"$own/log.pipe" 2>"$own/log.pipe" 3<&-"#;

    pub(super) fn create(log: PathBuf) -> Self {
        let pipe = log.with_extension("pipe");
        mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
        Self { reader: Self::read(&pipe, &log, &["cat"]), pipe, log }
    }

    fn read(pipe: &Path, log: &Path, words: &[&str]) -> Process {
        let pipe = File::options().read(true).write(true).open(pipe).unwrap();
        let log = File::options().append(true).create(true).open(log).unwrap();
        Process(Command::new(words[0]).args(&words[1..]).stdin(pipe).stdout(log).spawn().unwrap())
    }

    pub(super) async fn fail(&mut self, failure: Failure) {
        match failure {
            Failure::Hangs => {
                self.reader.signal(Signal::STOP);
                self.reader.wait_until("status", |status| status.contains("State:\tT")).await;
            }
            Failure::Refuses => return self.reader.kill(),
            Failure::Slow => {
                let slowly = "syswrite(STDOUT, $_), sleep 1 while sysread(STDIN, $_, 1)";
                self.reader = Self::read(&self.pipe, &self.log, &["perl", "-e", slowly]);
            }
        }
        let mut options = File::options();
        options.write(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        let mut pipe = options.open(&self.pipe).unwrap();
        while pipe.write(b"\n").is_ok() {}
    }

    pub(super) fn repair(&mut self) {
        self.reader = Self::read(&self.pipe, &self.log, &["cat"]);
    }
}
