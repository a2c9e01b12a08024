//! The threads of a server: one for the consensus and all that it says to the other servers, and the rest of the processors for callers.
//!
//! Within a thread one task hands work to the next for nothing; waking another thread costs as much as a whole escrow. And no crowd of callers
//! makes a heartbeat late.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// Both runtimes.
pub(super) struct Threads {
    callers: Runtime,
    consensus: Handle,
    /// The thread of the consensus ends when this is dropped.
    running: oneshot::Sender<Infallible>,
}

impl Threads {
    pub(super) fn start() -> io::Result<Self> {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        let mut callers = Builder::new_multi_thread();
        let callers = callers.worker_threads(processors.saturating_sub(1).max(1));
        // With it a connection sends each answer by itself, as soon as that is ready; without, all of a batch in one system call.
        #[cfg(tokio_unstable)]
        callers.disable_lifo_slot();
        let callers = callers.thread_name("callers").enable_all().build()?;
        let runtime = Builder::new_current_thread().thread_name("apply").enable_all().build()?;
        let (consensus, (running, ended)) = (runtime.handle().clone(), oneshot::channel());
        std::thread::Builder::new().name("consensus".to_owned()).spawn(move || {
            drop::<Result<Infallible, _>>(runtime.block_on(ended));
            runtime.shutdown_background();
        })?;
        Ok(Self { callers, consensus, running })
    }

    /// Where the node is to be started.
    pub(super) const fn consensus(&self) -> &Handle {
        &self.consensus
    }

    /// Runs a server to its end. Nothing is waited for then: in order, everything is closed by now; after a fault, nothing may go on.
    pub(super) fn run<T>(self, server: impl Future<Output = T>) -> T {
        let ended = self.callers.block_on(server);
        drop(self.running);
        self.callers.shutdown_background();
        ended
    }
}
