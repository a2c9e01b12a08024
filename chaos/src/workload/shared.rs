//! The state that all clients of a workload share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_client::{EscrowKey, IdentityFiles};
use tokio::time::Instant;

use super::calls::Caller;
use super::connection::{ClientConnection, Endpoints};
use super::options::WorkloadOptions;
use super::registry::Registry;

/// State shared by all clients.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) options: WorkloadOptions,
    pub(super) caller: Caller,
    pub(super) endpoints: Endpoints,
    pub(super) registry: Registry,
    pub(super) escrow_key: EscrowKey,
    pub(super) stop: AtomicBool,
    pub(super) clients: AtomicU64,
    pub(super) began: Instant,
}

impl Shared {
    pub(super) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(super) fn new_client(&self) -> u64 {
        self.clients.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a connection with the given identity, to one server or to all.
    pub(super) fn connection(
        &self,
        files: &IdentityFiles,
        bound: Option<usize>,
        first: usize,
    ) -> ClientConnection {
        ClientConnection::new(self.options.ca.clone(), files.clone(), bound, first)
    }
}
