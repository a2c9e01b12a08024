//! The thread that runs the rounds, and its watchdog.
//!
//! A round reads files, and any read may block on a disk that hangs. Signals and the control socket
//! are handled on another thread, so the service still shows its status and can be stopped.

use std::convert::Infallible;
use std::time::Duration;

use holdfast_client::console::{CliError, CommandResult, Exit};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::decisions::status::Component;
use crate::service::engine::{SharedStatus, set_fault};

/// Interval between the watchdog's probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Time without a response to a probe after which the thread counts as blocked. It exceeds the
/// timeout of the calls for which the thread waits on purpose.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
/// Time that the thread gets to stop its child processes before the service exits without it.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a pending blocking call gets to finish after the rounds have stopped. Only Windows
/// needs it: its service starts the agent again in the same process, and a pending call to WMI
/// could disturb the new agent.
const PENDING_CALL_TIMEOUT: Duration = Duration::from_secs(if cfg!(windows) { 15 } else { 0 });

/// A thread with a runtime of its own. Dropping the worker cancels its work.
pub(super) struct Worker {
    runtime: Handle,
    thread: JoinHandle<CommandResult>,
    cancel: oneshot::Sender<Infallible>,
}

impl Worker {
    /// Starts a thread that runs the future that `work` returns.
    pub(super) fn start<F: Future<Output = CommandResult>>(
        work: impl FnOnce() -> F + Send + 'static,
    ) -> Result<Self, CliError> {
        let runtime = super::runtime()?;
        let handle = runtime.handle().clone();
        let (cancel, cancelled) = oneshot::channel();

        let thread = tokio::task::spawn_blocking(move || {
            let work = Box::pin(work());
            let outcome = runtime.block_on(async {
                tokio::select! {
                    outcome = work => outcome,
                    _ = cancelled => Ok(Exit::Ok),
                }
            });
            runtime.shutdown_timeout(PENDING_CALL_TIMEOUT);
            outcome
        });

        Ok(Self { runtime: handle, thread, cancel })
    }

    /// Shows a fault in the status whenever the thread is blocked, until the work has ended.
    pub(super) async fn supervise(&mut self, status: &SharedStatus) -> CommandResult {
        let watchdog = run_watchdog(&self.runtime, status, PROBE_INTERVAL, STALL_TIMEOUT);
        let outcome = tokio::select! {
            outcome = &mut self.thread => outcome,
            never = watchdog => match never {},
        };
        outcome.map_err(|error| CliError::failed(format!("the agent has failed: {error}")))?
    }

    /// Cancels the work, and waits briefly for the thread to end.
    pub(super) async fn stop(self) {
        drop(self.cancel);
        if timeout(STOP_TIMEOUT, self.thread).await.is_err() {
            tracing::info!("a call is still blocked: stopping without waiting for it");
        }
    }
}

async fn run_watchdog(
    runtime: &Handle,
    status: &SharedStatus,
    interval: Duration,
    stall_timeout: Duration,
) -> Infallible {
    loop {
        // The probe is an empty task, which completes as soon as the worker's thread is not
        // blocked.
        let mut probe = runtime.spawn(async {});
        if timeout(stall_timeout, &mut probe).await.is_err() {
            let problem = "a file operation does not return, so no key is escrowed and no report \
                 is sent: check the disk of the state directory, and the kernel log";
            set_fault(status, Component::Watchdog, Some(problem.to_owned()));
            // Wait until the thread responds again. An error is ignored: it means that the work has
            // ended, which the caller handles.
            drop(probe.await);
        }

        set_fault(status, Component::Watchdog, None);
        tokio::time::sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocked_thread_is_a_fault_until_it_continues_and_does_not_prevent_a_stop() {
        let status = SharedStatus::default();
        let short = Duration::from_millis(10);
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (block_again, blocks_again) = oneshot::channel::<()>();
        let worker = Worker::start(move || async move {
            released.recv().unwrap();
            blocks_again.await.unwrap();
            released.recv().unwrap_err();
            Ok(Exit::Ok)
        });
        let worker = worker.unwrap();

        let wait_for_faults = async |count: usize| {
            while status.lock().faults.len() != count {
                tokio::time::sleep(short).await;
            }
        };

        let steps = async {
            wait_for_faults(1).await;
            release.send(()).unwrap();
            wait_for_faults(0).await;
            block_again.send(()).unwrap();
            wait_for_faults(1).await;
        };
        tokio::select! {
            done = timeout(STALL_TIMEOUT, steps) => done.unwrap(),
            never = run_watchdog(&worker.runtime, &status, short, short * 10) => match never {},
        }

        timeout(STALL_TIMEOUT, worker.stop()).await.unwrap();
    }
}
