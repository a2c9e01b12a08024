//! Makes system calls fail, delays them, or kills the process at one, by attaching strace to a
//! running server.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::process::{Child, Command};

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, mark_at_risk, poll_until,
    restart_stopped, select_targets,
};
use crate::env::{Server, World, files};

/// The fault injected into a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyscallFault {
    /// An fsync of the WAL fails with EIO.
    SyncEio,
    /// A write to the WAL fails with EIO.
    WriteEio,
    /// A write to the WAL fails with ENOSPC.
    WriteNoSpace,
    /// An fsync of the WAL fails with ENOSPC.
    SyncNoSpace,
    /// The process is killed as it enters its n-th fsync.
    KillAtSync,
    /// Each fsync takes 200 ms longer.
    SlowSync,
}

/// Injects a system call fault into a server with strace.
pub(crate) struct Inject {
    syscall_fault: SyscallFault,
    selector: TargetSelector,
    strace: Option<Child>,
}

/// A system call, and what strace does to it.
struct Tampering {
    call: &'static str,
    action: String,
}

impl Inject {
    pub(crate) const fn new(syscall_fault: SyscallFault, selector: TargetSelector) -> Self {
        Self { syscall_fault, selector, strace: None }
    }

    fn choose_tampering(&self, rng: &mut StdRng) -> Tampering {
        let call = match self.syscall_fault {
            SyscallFault::WriteEio | SyscallFault::WriteNoSpace => "pwrite64",
            SyscallFault::SyncEio
            | SyscallFault::SyncNoSpace
            | SyscallFault::KillAtSync
            | SyscallFault::SlowSync => "fdatasync",
        };
        let action = match self.syscall_fault {
            SyscallFault::SyncEio | SyscallFault::WriteEio => "error=EIO:when=1".to_owned(),
            SyscallFault::SyncNoSpace | SyscallFault::WriteNoSpace => {
                "error=ENOSPC:when=1".to_owned()
            }
            SyscallFault::KillAtSync => {
                format!("signal=KILL:when={}", rng.random_range(1..=40_u32))
            }
            SyscallFault::SlowSync => "delay_exit=200ms".to_owned(),
        };

        Tampering { call, action }
    }

    /// Attaches strace to a server. Returns the path of the trace file.
    async fn attach(
        &mut self,
        world: &World,
        server: &Server,
        rng: &mut StdRng,
    ) -> anyhow::Result<PathBuf> {
        let pid = server.pid().context("it does not run")?;
        let Tampering { call, action } = self.choose_tampering(rng);
        let trace = server.log_path().with_file_name("strace.txt");

        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-o"]).arg(&trace);
        command.args(["-e", &format!("trace={call}"), "-e", &format!("inject={call}:{action}")]);

        // Inject errors only into calls on the WAL segments, because the server guarantees no
        // behaviour for errors on other files. The kill and the delay apply to calls on any file.
        if !matches!(self.syscall_fault, SyscallFault::SlowSync | SyscallFault::KillAtSync) {
            for segment in files::entries(&server.data_dir().join("wal")) {
                command.arg("-P").arg(segment);
            }
        }
        command.args(["-p", &pid.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

        let strace = command.kill_on_drop(true).spawn().context("starting strace")?;
        world.registry().register_process(strace.id().unwrap_or(0));
        self.strace = Some(strace);
        Ok(trace)
    }
}

impl Fault for Inject {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } =
                select_targets(world, self.selector, rng).await?;
            mark_at_risk(&servers);
            let server = *servers.first().context("no target server")?;

            let log_offset = server.log_length();
            let trace = self.attach(world, server, rng).await?;

            if self.syscall_fault == SyscallFault::SlowSync {
                let delayed_calls = poll_until(EFFECT_TIMEOUT, || async {
                    let text = std::fs::read_to_string(&trace).unwrap_or_default();
                    Some(text.matches("DELAYED").count()).filter(|count| *count > 0)
                })
                .await;
                return Ok(match delayed_calls {
                    Some(count) => {
                        Injection::observed(&servers, target, format!("{count} calls were delayed"))
                    }
                    None => Injection::unobserved(&servers, target, "no call was delayed"),
                });
            }

            let exit_status = server.wait_ended(EFFECT_TIMEOUT).await;
            let last =
                server.lines_since(log_offset).last().map(ToString::to_string).unwrap_or_default();

            Ok(match exit_status {
                Ok(Some(status)) if self.syscall_fault == SyscallFault::KillAtSync => {
                    Injection::observed(&servers, target, format!("ended at an fsync: {status}"))
                }
                Ok(Some(status)) if last.contains("failed") || last.contains("cannot continue") => {
                    Injection::observed(&servers, target, format!("ended ({status}): {last}"))
                }
                Ok(status) => {
                    Injection::unobserved(&servers, target, format!("ended {status:?}: {last}"))
                }
                Err(error) => Injection::unobserved(&servers, target, error.to_string()),
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            if let Some(mut strace) = self.strace.take() {
                strace.kill().await.context("ending strace")?;
            }

            restart_stopped(world).await
        })
    }
}
