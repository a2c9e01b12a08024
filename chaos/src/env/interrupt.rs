//! Handles SIGINT and SIGTERM for the whole life of the process, including host setup and teardown.

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// A counter of termination signals. Once it is installed, these signals no longer terminate the
/// process.
#[derive(Debug, Clone)]
pub struct Interrupt(watch::Receiver<u32>);

impl Interrupt {
    /// Starts listening for signals on a dedicated thread.
    pub fn listen() -> anyhow::Result<Self> {
        let (count, receiver) = watch::channel(0_u32);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

        let runtime_context = runtime.enter();
        let mut int = signal(SignalKind::interrupt()).context("SIGINT")?;
        let mut term = signal(SignalKind::terminate()).context("SIGTERM")?;
        drop(runtime_context);

        let listen = async move {
            loop {
                tokio::select! {
                    _ = int.recv() => {}
                    _ = term.recv() => {}
                }
                count.send_modify(|count| *count = count.saturating_add(1));
            }
        };

        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || runtime.block_on(listen))
            .context("a thread for signals")?;
        Ok(Self(receiver))
    }

    /// Returns true if a termination signal was received.
    pub fn happened(&self) -> bool {
        *self.0.borrow() > 0
    }

    /// Fails if a termination signal was received.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.happened(), "interrupted");
        Ok(())
    }

    /// Completes once `times` termination signals have been received.
    pub async fn wait_for_signals(&self, times: u32) {
        let mut receiver = self.0.clone();
        if receiver.wait_for(|count| *count >= times).await.is_err() {
            // The listening thread has ended, so no further signal will be counted. Never complete.
            std::future::pending::<()>().await;
        }
    }
}
