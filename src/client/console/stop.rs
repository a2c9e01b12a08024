//! Shutdown signals.

use tokio::signal::unix::{SignalKind, signal};

use super::CliError;

/// A listener for SIGINT (Ctrl-C) and SIGTERM.
pub struct ShutdownSignal {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl ShutdownSignal {
    pub fn new() -> Result<Self, CliError> {
        let catch_signal = |kind| {
            signal(kind).map_err(|error| CliError::failed(format!("catching signals: {error}")))
        };
        Ok(Self {
            interrupt: catch_signal(SignalKind::interrupt())?,
            terminate: catch_signal(SignalKind::terminate())?,
        })
    }

    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
