//! A bulkhead for blocking calls that may never return, such as calls to a network file system.
//!
//! A blocking call cannot be cancelled. On Tokio's shared pool, each retry against a hung
//! dependency would occupy another thread, until no other blocking work can run. A bulkhead gives
//! one dependency a fixed number of threads, and gives the caller a timeout. The threads are
//! detached, so they do not delay the exit of the process.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

use crate::faults::FaultReporter;
use crate::runtime;

/// [`Bulkhead::run_to_end`] reports a call as a fault if it takes longer than this.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_secs(10);

/// A limit on the threads that wait for one dependency. Clones share the limit.
#[derive(Debug, Clone)]
pub struct Bulkhead {
    name: &'static str,
    threads: Arc<Semaphore>,
}

impl Bulkhead {
    /// Creates a bulkhead that runs at most `max_threads` calls at a time, on threads that are
    /// named `name`. Linux shows the first 15 bytes of the name.
    pub fn new(name: &'static str, max_threads: usize) -> Self {
        Self { name, threads: Arc::new(Semaphore::new(max_threads)) }
    }

    /// Runs `call` on a thread of its own and returns its result. In a simulation it runs inline.
    ///
    /// If the caller stops waiting, the result is dropped on that thread, so a destructor that
    /// blocks, such as that of a file, does not run on an async thread.
    ///
    /// # Errors
    /// Returns the error of `call`, or [`io::ErrorKind::TimedOut`] if the wait for a free thread
    /// and the call together take longer than `timeout`. A call that has started keeps running
    /// after the timeout, and may still have its effect.
    pub async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if runtime::simulated() {
            return call();
        }

        let work = async {
            let permit =
                Arc::clone(&self.threads).acquire_owned().await.map_err(io::Error::other)?;

            let (sender, result) = oneshot::channel();
            std::thread::Builder::new().name(self.name.to_owned()).spawn(move || {
                let outcome = call();

                // Sending fails if the caller has stopped waiting. The result is then dropped here,
                // before the permit is released, so a destructor that blocks still counts towards
                // the limit.
                drop(sender.send(outcome));
                drop(permit);
            })?;

            result.await.map_err(|_| io::Error::other(runtime::TaskInterrupted))?
        };

        tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response within {timeout:?}")))
        })
    }

    /// Runs `call` without a timeout. If the call takes longer than 10 seconds, reports a fault
    /// about `subject` to `fault`, and keeps waiting. The caller clears that fault by recording the
    /// result.
    ///
    /// Background tasks use this instead of [`Self::run`]. With a timeout on a slow file system, a
    /// task would keep repeating a write that has already taken effect, and never make progress.
    ///
    /// # Errors
    /// Fails if the thread cannot be started, or if `call` panics.
    pub async fn run_to_end<T: Send + 'static>(
        &self,
        fault: &FaultReporter,
        subject: impl std::fmt::Display,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let mut work = std::pin::pin!(self.run(Duration::MAX, move || Ok(call())));
        if let Ok(result) = tokio::time::timeout(SLOW_CALL_THRESHOLD, &mut work).await {
            return result;
        }

        fault.report(format!("{subject}: no response within {SLOW_CALL_THRESHOLD:?}"));
        work.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_hung_call_times_out_and_keeps_its_thread_until_it_returns() {
        let bulkhead = Bulkhead::new("test", 1);
        let short = Duration::from_millis(20);
        let (release, released) = mpsc::channel::<()>();

        let hung = bulkhead.run(short, move || Ok(released.recv())).await;
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);

        let (started, has_started) = mpsc::channel();
        let queued = bulkhead.run(short, move || Ok(started.send(()))).await;
        assert_eq!(queued.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(has_started.try_recv(), Err(mpsc::TryRecvError::Disconnected));

        drop(release);
        assert_eq!(bulkhead.run(Duration::from_secs(60), || Ok(7)).await.unwrap(), 7);
    }
}
