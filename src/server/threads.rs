//! The server's threads: one for Raft and all communication with the other servers, and the
//! remaining CPUs for client requests.
//!
//! Passing work between tasks on one thread is almost free, whereas waking another thread costs as
//! much as a whole escrow. The separation also keeps a burst of client requests from delaying
//! heartbeats.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// The two Tokio runtimes: one for client requests and one for Raft.
pub(super) struct Threads {
    callers: Runtime,
    consensus: Handle,
    /// The Raft thread exits when this is dropped.
    running: oneshot::Sender<Infallible>,
}

impl Threads {
    pub(super) fn start() -> io::Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        let mut callers = Builder::new_multi_thread();
        let workers = cpus.saturating_sub(1).max(1);
        let started = AtomicUsize::new(0);
        let callers = callers.worker_threads(workers);
        // Disable Tokio's LIFO slot. With the slot, a connection writes each response separately as
        // soon as the response is ready. Without it, a whole batch is written in one system call.
        #[cfg(tokio_unstable)]
        callers.disable_lifo_slot();

        // Tokio starts the workers first, so every later thread belongs to the blocking pool. The
        // name shows whether a thread is allowed to block.
        let callers = callers
            .thread_name_fn(move || {
                let is_worker = started.fetch_add(1, Ordering::Relaxed) < workers;
                let name = if is_worker { "callers" } else { "blocking" };
                name.to_owned()
            })
            .enable_all()
            .build()?;

        let runtime = Builder::new_current_thread().thread_name("apply").enable_all().build()?;
        let consensus = runtime.handle().clone();
        let (running, stop_signal) = oneshot::channel();
        std::thread::Builder::new().name("consensus".to_owned()).spawn(move || {
            drop::<Result<Infallible, _>>(runtime.block_on(stop_signal));
            runtime.shutdown_background();
        })?;

        Ok(Self { callers, consensus, running })
    }

    /// Returns the runtime on which the Raft node must be started.
    pub(super) const fn consensus(&self) -> &Handle {
        &self.consensus
    }

    /// Runs the `server` future to completion, and then shuts down both runtimes without waiting.
    /// After a graceful shutdown everything is already closed, and after a fatal error nothing may
    /// continue.
    pub(super) fn run<T>(self, server: impl Future<Output = T>) -> T {
        let output = self.callers.block_on(server);
        drop(self.running);
        self.callers.shutdown_background();
        output
    }
}
