//! The signals that stop a process.

use tokio::signal::unix::{SignalKind, signal};

use super::CliError;

/// Ctrl-C or SIGTERM.
pub struct Stop {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl Stop {
    pub fn new() -> Result<Self, CliError> {
        let catch = |kind| {
            signal(kind).map_err(|error| CliError::failed(format!("catching signals: {error}")))
        };
        Ok(Self {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
        })
    }

    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
