//! Pauses a process at an arbitrary point and later resumes it.

use rand::rngs::StdRng;
use rustix::process::Signal;

use super::{
    EFFECT_TIMEOUT, Fault, Injection, Step, TargetSelector, Targets, poll_until, restart_stopped,
    select_targets,
};
use crate::env::World;

/// Sends SIGSTOP, and SIGCONT to heal.
pub(crate) struct Pause(pub(crate) TargetSelector);

/// Returns a process's state letter from `/proc`.
pub(super) fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.trim_start().chars().next()
}

impl Fault for Pause {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let Targets { servers, name: target } = select_targets(world, self.0, rng).await?;
            for server in &servers {
                server.signal(Signal::STOP);
            }

            let is_stopped = poll_until(EFFECT_TIMEOUT, || async {
                let are_all_stopped =
                    servers.iter().all(|server| server.pid().and_then(state) == Some('T'));
                are_all_stopped.then_some(())
            })
            .await
            .is_some();
            Ok(if is_stopped {
                Injection::observed(&servers, target, "the process is in state T (stopped)")
            } else {
                Injection::unobserved(&servers, target, "the process is not in state T")
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(restart_stopped(world))
    }
}
