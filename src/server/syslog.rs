//! Checkpoints of the audit chain to a collector of logs: syslog (RFC 5424) over TLS (RFC 5425) or TCP (RFC 6587, octet counting).
//!
//! Syslog has no acknowledgement, and what is written to a connection may be lost with it. So checkpoints wait in a spool on disk
//! ([`spool`]), and count as handed over only when the collector has ended the connection in order after all of them: they are
//! written, this side says that it is done (close_notify, FIN), and the other side's end is waited for. A collector that died, or
//! closed with something unread, resets the connection or ends it too early; everything is written once more then, to the next one.
//! So it is if the end of TLS is missing, unless this collector was never heard to say it: anybody on the way can end a TCP connection.
//! So each checkpoint gets there at least once, and may get there several times.
//!
//! Not over UDP, where it would be lost without anybody noticing, and not to the host's own `/dev/log`, which whoever has this host
//! has too.
//!
//! Nothing waits for any of this: the spool is written beside the use cases, and is bounded.

mod collector;
mod format;
mod spool;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_core::clock::SharedClock;
use holdfast_core::domain::Timestamp;
use holdfast_core::tls::Identity;

use super::checkpoints::{CheckpointFileError, Sink as _};
use super::renewal::Renewal;
use collector::End;
pub(super) use collector::{Collector, CollectorError};
pub(super) use format::Origin;
pub(super) use spool::Spool;

/// Most checkpoints of one connection.
const BATCH: usize = 64;
/// Pause after the first failure, and the longest one.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Why checkpoints were not handed over.
#[derive(Debug, thiserror::Error)]
enum HandOver {
    #[error("{0}")]
    Spool(#[from] CheckpointFileError),
    #[error("{0}")]
    Collector(#[from] CollectorError),
    #[error("a checkpoint can't be written down: {0}")]
    Format(#[from] serde_json::Error),
    #[error("the server is stopping")]
    CutOff(#[from] holdfast_core::runtime::CutOff),
}

/// The way to one collector.
pub(super) struct Syslog {
    spool: Arc<Spool>,
    collector: Arc<Collector>,
    origin: Origin,
    clock: SharedClock,
    failing: AtomicBool,
    failures: AtomicU64,
    sent: AtomicU64,
    unsaid: AtomicU64,
}

impl Syslog {
    /// To this collector.
    pub(super) fn new(
        spool: Arc<Spool>,
        collector: Arc<Collector>,
        origin: Origin,
        clock: SharedClock,
    ) -> Self {
        let none = || AtomicU64::new(0);
        let (failures, sent, unsaid) = (none(), none(), none());
        let failing = AtomicBool::new(false);
        Self { spool, collector, origin, clock, failing, failures, sent, unsaid }
    }

    /// Whether checkpoints can't be kept for the collector, or could not be handed over when that was last tried.
    pub(super) fn failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed) || self.spool.failing().load(Ordering::Relaxed)
    }

    /// How often handing over failed since the start.
    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Checkpoints that were handed over since the start.
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Those among them whose collector ended the connection without the end of TLS.
    pub(super) fn unsaid(&self) -> u64 {
        self.unsaid.load(Ordering::Relaxed)
    }

    /// Checkpoints that wait.
    pub(super) fn waiting(&self) -> u64 {
        u64::try_from(self.spool.waiting()).unwrap_or(u64::MAX)
    }

    /// Checkpoints that gave their place to newer ones since the start.
    pub(super) fn replaced(&self) -> u64 {
        self.spool.replaced()
    }

    /// Checkpoints that were damaged or taken away while they waited, since the start.
    pub(super) fn lost(&self) -> u64 {
        self.spool.lost()
    }

    /// For how long the oldest checkpoint that was not handed over has been waiting.
    pub(super) fn lag(&self) -> Duration {
        let waited = |signed: Timestamp| {
            Duration::from_millis(self.clock.now().as_millis().saturating_sub(signed.as_millis()))
        };
        self.spool.oldest_signed().map_or(Duration::ZERO, waited)
    }

    /// Hands over what waits, whenever something does; for ever.
    pub(super) async fn forward(self: Arc<Self>, renewal: Arc<Renewal>) {
        let lock = self.spool.give_lock();
        let mut count = self.spool.count();
        let mut backoff = Backoff::new();
        // The sender lives as long as the spool.
        while count.wait_for(|waiting| *waiting > 0).await.is_ok() {
            let handed = self.hand_over(renewal.identity()).await;
            self.report(handed.as_ref().err());
            match handed {
                Ok(()) => backoff = Backoff::new(),
                Err(_) => tokio::time::sleep(backoff.next(holdfast_core::runtime::draw())).await,
            }
        }
        drop(lock);
    }

    /// One connection with the oldest that wait.
    async fn hand_over(self: &Arc<Self>, identity: Identity) -> Result<(), HandOver> {
        let this = Arc::clone(self);
        let batch = holdfast_core::runtime::blocking(move || this.spool.oldest(BATCH)).await??;
        let mut frames = Vec::new();
        for (_, checkpoint) in &batch {
            frames.extend(format::framed(&self.origin.message(checkpoint)?));
        }
        if frames.is_empty() {
            return Ok(());
        }
        let end = self.collector.deliver(&identity, &frames).await?;
        let numbers: Vec<u64> = batch.iter().map(|(number, _)| *number).collect();
        let count = u64::try_from(numbers.len()).unwrap_or(u64::MAX);
        let this = Arc::clone(self);
        holdfast_core::runtime::blocking(move || this.spool.handed_over(&numbers)).await??;
        self.sent.fetch_add(count, Ordering::Relaxed);
        if end == End::Unsaid {
            self.unsaid.fetch_add(count, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Says once that it fails, and once that it works again.
    fn report(&self, error: Option<&HandOver>) {
        let failed_before = self.failing.swap(error.is_some(), Ordering::Relaxed);
        let collector = self.collector.target();
        if let Some(error) = error {
            self.failures.fetch_add(1, Ordering::Relaxed);
            if !failed_before {
                tracing::error!(
                    %error, %collector,
                    "checkpoints of the audit chain don't reach the collector; they are saved, and sent again later"
                );
            }
        } else if failed_before {
            tracing::info!(%collector, "checkpoints of the audit chain reach the collector again");
        }
    }
}

/// Pauses that double, each of a random length from half of it on, so that servers don't come back all at once.
pub(super) struct Backoff {
    whole: Duration,
}

impl Backoff {
    pub(super) const fn new() -> Self {
        Self { whole: PAUSES.0 }
    }

    pub(super) fn next(&mut self, chance: u64) -> Duration {
        let whole = self.whole;
        self.whole = whole.saturating_mul(2).min(PAUSES.1);
        let half = u64::try_from(whole.as_millis()).unwrap_or(u64::MAX) / 2;
        Duration::from_millis(half.saturating_add(chance % half.saturating_add(1)))
    }
}
