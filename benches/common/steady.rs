//! Agents that escrow at a constant rate, regardless of other load on the servers.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use holdfast_client::{Client, NewEscrow};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, Text, User, VolumeId, VolumeKind,
};
use tokio::task::JoinSet;
use tokio::time::interval;
use uuid::Uuid;

/// Interval between two escrows: 100 per second.
const ESCROW_INTERVAL: Duration = Duration::from_millis(10);
/// Number of volumes used in rotation, so that no volume has two escrows in flight.
const VOLUMES: u32 = 64;

/// Returns the 99th percentile latency of a new device's escrows.
pub(crate) async fn p99((client, device): (Client, DeviceId), seconds: u64) -> Result<Duration> {
    let mut running = JoinSet::new();
    let mut tick = interval(ESCROW_INTERVAL);
    client.escrow_key().await?;
    for n in 0..u32::try_from(seconds)? * 100 {
        tick.tick().await;
        running.spawn(escrow((client.clone(), device), n));
    }
    let mut took = Vec::new();
    while let Some(one) = running.join_next().await {
        took.push(one??);
    }
    took.sort_unstable();
    took.get(took.len() * 99 / 100).copied().context("nothing was escrowed")
}

/// Performs escrow number `n`, counted from 0, and returns its latency.
pub(crate) async fn escrow((client, device): (Client, DeviceId), n: u32) -> Result<Duration> {
    let key = RecoveryKey::generate(ProtectorKind::BitLockerRecoveryPassword, &mut system_rng());
    let escrow = NewEscrow {
        device,
        volume: VolumeId::new(Uuid::from_u128(u128::from(n % VOLUMES + 1))),
        volume_kind: VolumeKind::FixedData,
        protector: ProtectorId::new(Uuid::new_v4()),
        expected_version: KeyVersion::new(n / VOLUMES),
        host_name: Text::name("host_name", "escrows")?,
        users: vec![User::new("CORP", "alice")?],
    };
    let begun = Instant::now();
    client.escrow(&escrow, &key, None).await?;
    Ok(begun.elapsed())
}
