//! Sends audit checkpoints to a syslog server (RFC 5424) over TLS (RFC 5425) or TCP (RFC 6587,
//! octet counting).
//!
//! Checkpoints wait in a spool on disk ([`spool`]). They count as sent once the sender has written
//! them and both sides have closed the connection. After a reset, an early close or a timeout, the
//! whole batch is resent, so duplicates are possible. Losses are possible too: syslog has no
//! acknowledgements, so a proxy that discards the data looks like a server that stored it.
//!
//! UDP is not supported because it loses messages silently. The local `/dev/log` is not supported
//! because an attacker who controls this host controls that too.
//!
//! No request waits for syslog: the spool is written in the background, and its size is bounded.

mod collector;
mod format;
mod spool;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_core::backoff::Backoff;
use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::clock::SharedClock;
use holdfast_core::faults::{FaultKind, FaultReporter, Faults};
use holdfast_core::tls::Identity;

use super::checkpoints::{CheckpointFileError, CheckpointSink as _, run_file_access};
use super::tls_reload::TlsReloader;
pub(super) use collector::{SyslogClient, SyslogClientError};
pub(super) use format::{SyslogOrigin, test_message};
pub(super) use spool::{Lock as SpoolLock, Spool};

/// Maximum number of checkpoints sent to the syslog server over one connection.
const MAX_BATCH_CHECKPOINTS: usize = 64;
/// The backoff after a failed delivery of checkpoints or audit records to an external destination.
/// It is used with equal jitter, so that servers do not all retry at once.
pub(super) const DELIVERY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Error from sending checkpoints to the syslog server.
#[derive(Debug, thiserror::Error)]
enum CheckpointSendError {
    #[error("{0}")]
    Spool(#[from] CheckpointFileError),
    #[error("{0}")]
    Collector(#[from] SyslogClientError),
    #[error("failed to serialise a checkpoint: {0}")]
    Format(#[from] serde_json::Error),
}

/// Sends spooled checkpoints to one syslog server.
pub(super) struct SyslogSender {
    spool: Arc<Spool>,
    collector: Arc<SyslogClient>,
    origin: SyslogOrigin,
    clock: SharedClock,
    /// The threads that access the spool, which may be on a file system that hangs.
    threads: Bulkhead,
    failures: AtomicU64,
    sent: AtomicU64,
}

impl SyslogSender {
    pub(super) fn new(
        spool: Arc<Spool>,
        collector: Arc<SyslogClient>,
        origin: SyslogOrigin,
        clock: SharedClock,
        threads: Bulkhead,
    ) -> Self {
        let failures = AtomicU64::default();
        let sent = AtomicU64::default();
        Self { spool, collector, origin, clock, threads, failures, sent }
    }

    /// Returns the number of failed attempts to send checkpoints to the syslog server since
    /// startup.
    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Returns the number of checkpoints sent to the syslog server since startup.
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Returns the number of checkpoints waiting in the spool.
    pub(super) fn waiting(&self) -> u64 {
        self.spool.waiting() as u64
    }

    /// Returns the number of spooled checkpoints that were replaced by newer ones since startup
    /// because the spool was full.
    pub(super) fn replaced(&self) -> u64 {
        self.spool.replaced()
    }

    /// Returns the number of spooled checkpoints that were found corrupt or deleted since startup.
    pub(super) fn lost(&self) -> u64 {
        self.spool.lost()
    }

    /// Returns the age of the oldest checkpoint that has not been sent to the syslog server, or
    /// zero if none is waiting.
    pub(super) fn lag(&self) -> Duration {
        let Some(signed_at) = self.spool.oldest_signed() else { return Duration::ZERO };
        Duration::from_millis(self.clock.now().as_millis().saturating_sub(signed_at.as_millis()))
    }

    /// Sends checkpoints to the syslog server whenever the spool has any, retrying with backoff.
    pub(super) async fn forward(self: Arc<Self>, renewal: Arc<TlsReloader>, faults: Faults) {
        let server_fault = faults.reporter(FaultKind::SyslogServer);
        let spool_fault = faults.reporter(FaultKind::SyslogSpool);
        let mut count = self.spool.count();
        let mut backoff = DELIVERY_BACKOFF;

        // `wait_for` fails only if the channel's sender is dropped, and the spool owns that sender.
        while count.wait_for(|waiting| *waiting > 0).await.is_ok() {
            let result = self.send_batch(renewal.identity(), &spool_fault).await;
            match &result {
                Ok(()) => {
                    server_fault.clear();
                    spool_fault.clear();
                }
                Err(CheckpointSendError::Collector(error)) => {
                    spool_fault.clear();
                    server_fault.report(format!("{}: {error}", self.collector.target()));
                }
                Err(error) => spool_fault.report(error),
            }

            match result {
                Ok(()) => backoff.reset(),
                Err(_) => {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    let random = holdfast_core::runtime::random_u64();
                    tokio::time::sleep(backoff.next_with_equal_jitter(random)).await;
                }
            }
        }
    }

    /// Sends the oldest spooled checkpoints to the syslog server over one connection, and marks
    /// them as sent.
    async fn send_batch(
        &self,
        identity: Identity,
        spool_fault: &FaultReporter,
    ) -> Result<(), CheckpointSendError> {
        let spool = Arc::clone(&self.spool);
        let dir = self.spool.path();
        let batch = run_file_access(&self.threads, spool_fault, dir, move || {
            spool.oldest(MAX_BATCH_CHECKPOINTS)
        })
        .await?;

        let mut frames = Vec::new();
        for spooled in &batch {
            frames.extend(format::framed(&self.origin.format_checkpoint(&spooled.checkpoint)?));
        }
        if frames.is_empty() {
            return Ok(());
        }

        self.collector.send(&identity, &frames, || ()).await?;

        let numbers: Vec<u64> = batch.iter().map(|spooled| spooled.number).collect();
        let count = numbers.len() as u64;
        let spool = Arc::clone(&self.spool);
        run_file_access(&self.threads, spool_fault, dir, move || spool.mark_sent(&numbers)).await?;
        self.sent.fetch_add(count, Ordering::Relaxed);
        Ok(())
    }
}
