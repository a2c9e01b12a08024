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

        let signals = {
            let _inside = runtime.enter();
            [signal(SignalKind::interrupt()), signal(SignalKind::terminate())]
        };
        let [int, term] = signals;
        let mut int = int.context("SIGINT")?;
        let mut term = term.context("SIGTERM")?;

        let listen = async move {
            loop {
                tokio::select! {
                    _ = int.recv() => {}
                    _ = term.recv() => {}
                }
                count.send_modify(|count| *count = count.saturating_add(1));
            }
        };

        let thread = std::thread::Builder::new().name("signals".to_owned());
        thread.spawn(move || runtime.block_on(listen)).context("a thread for signals")?;
        Ok(Self(receiver))
    }

    /// Returns true if a termination signal was received.
    pub fn happened(&self) -> bool {
        *self.0.borrow() > 0
    }

    /// Checks for a termination signal.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.happened(), "interrupted");
        Ok(())
    }

    /// Completes once `times` termination signals have been received.
    pub async fn times(&self, times: u32) {
        let mut receiver = self.0.clone();
        if receiver.wait_for(|count| *count >= times).await.is_err() {
            // There is no listener, so no signal will ever arrive.
            std::future::pending::<()>().await;
        }
    }
}
