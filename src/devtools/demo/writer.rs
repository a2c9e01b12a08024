//! Background writers that escrow continuously, to measure how long writes are interrupted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_client::console::CliError;
use holdfast_client::{Client, NewEscrow};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, Text, VolumeId, VolumeKind,
};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use uuid::Uuid;

/// The write count, longest gap and first failure of the demo's background writers.
#[derive(Debug, Default)]
struct WriteStats {
    acknowledged: u64,
    last: Option<Instant>,
    longest: Duration,
    failure: Option<String>,
}

/// The demo's background tasks that escrow keys continuously, each for its own volume. They stop
/// when this is dropped.
pub(super) struct Writers {
    log: Arc<Mutex<WriteStats>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Writers {
    /// Starts `count` background tasks that escrow keys for `device` continuously.
    pub(super) fn start(client: &Client, device: DeviceId, count: usize) -> Self {
        let log = Arc::new(Mutex::new(WriteStats::default()));
        let mut tasks = Vec::new();
        for _ in 0..count {
            let client = client.clone();
            let log = Arc::clone(&log);
            let task = tokio::spawn(async move {
                if let Err(error) = escrow_continuously(&client, device, &log).await {
                    log.lock().failure.get_or_insert_with(|| error.to_string());
                }
            });
            tasks.push(task);
        }

        Self { log, tasks }
    }

    /// Returns the number of writes acknowledged so far.
    pub(super) fn acknowledged(&self) -> Result<u64, CliError> {
        let log = self.log.lock();
        match &log.failure {
            Some(failure) => Err(CliError::failed(format!("a background write failed: {failure}"))),
            None => Ok(log.acknowledged),
        }
    }

    /// Returns the longest time without an acknowledged write since the last call.
    pub(super) fn take_longest_gap(&self) -> Duration {
        let mut log = self.log.lock();
        let longest = log.longest;
        log.longest = Duration::ZERO;
        longest
    }

    /// Stops the writers, waits for them, and returns the number of acknowledged writes.
    pub(super) async fn stop(mut self) -> Result<u64, CliError> {
        for task in self.tasks.drain(..) {
            task.abort();
            match task.await {
                // The result is ignored: either the task was cancelled, or it ended after a failure
                // that is already recorded in `log`.
                Ok(()) | Err(_) => {}
            }
        }

        self.acknowledged()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn escrow_continuously(
    client: &Client,
    device: DeviceId,
    log: &Mutex<WriteStats>,
) -> Result<(), CliError> {
    let mut next = NewEscrow {
        device,
        volume: VolumeId::new(Uuid::new_v4()),
        volume_kind: VolumeKind::FixedData,
        protector: ProtectorId::new(Uuid::new_v4()),
        expected_version: KeyVersion::NONE,
        host_name: Text::name("host_name", "background-writer")?,
        users: Vec::new(),
    };

    loop {
        let kind = ProtectorKind::BitLockerRecoveryPassword;
        let key = RecoveryKey::generate(kind, &mut system_rng());
        let receipt = client.escrow(&next, &key, None).await?;
        next.expected_version = receipt.fields.version;
        next.protector = ProtectorId::new(Uuid::new_v4());

        let now = Instant::now();
        let mut log = log.lock();
        if let Some(last) = log.last {
            log.longest = log.longest.max(now.saturating_duration_since(last));
        }
        log.last = Some(now);
        log.acknowledged = log.acknowledged.saturating_add(1);
    }
}
