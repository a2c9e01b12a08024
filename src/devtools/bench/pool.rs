//! Escrow requests that are encrypted and encoded before the measurement starts.
//!
//! The keys of a volume have consecutive versions, and the version is bound into the ciphertext.
//! Each client therefore has its own volume and escrows to it repeatedly, each time with a new key
//! and a new key id.

use std::sync::Arc;

use holdfast_client::console::CliError;
use holdfast_client::{ClientError, EncodedEscrow, EscrowKey, NewEscrow, SealedEscrow};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, ProtectorKind, RecoveryKey, Text, User, VolumeId, VolumeKind,
};
use uuid::Uuid;

/// Maximum number of escrows that are prepared in advance, at about 700 bytes each.
const MAX_PREPARED_ESCROWS: u64 = 400_000;

/// Generates the consecutive escrow requests of one benchmark volume.
#[derive(Clone)]
pub(super) struct VolumeKeys {
    key: EscrowKey,
    next: NewEscrow,
}

impl VolumeKeys {
    /// Creates a generator for a new volume.
    pub(super) fn new(key: EscrowKey, device: DeviceId) -> Result<Self, CliError> {
        let next = NewEscrow {
            device,
            volume: VolumeId::new(Uuid::new_v4()),
            volume_kind: VolumeKind::OperatingSystem,
            protector: ProtectorId::new(Uuid::new_v4()),
            expected_version: KeyVersion::NONE,
            host_name: Text::name("host_name", "bench-host-0042")?,
            users: vec![User::new("CORP", "alice")?],
        };
        Ok(Self { key, next })
    }

    /// Generates a recovery key for the volume's next key version, and returns its id and the
    /// encrypted escrow request.
    pub(super) fn seal(&mut self) -> Result<(ProtectorId, SealedEscrow), ClientError> {
        let kind = ProtectorKind::BitLockerRecoveryPassword;
        let secret = RecoveryKey::generate(kind, &mut system_rng());
        let sealed = SealedEscrow::seal(&self.key, &self.next, &secret, None)?;

        let protector = self.next.protector;
        self.next.protector = ProtectorId::new(Uuid::new_v4());
        self.next.expected_version = sealed.version();
        Ok((protector, sealed))
    }
}

/// The escrow requests that were encrypted in advance for one benchmark client.
pub(super) struct Pool {
    ready: std::vec::IntoIter<EncodedEscrow>,
    more: VolumeKeys,
}

impl Pool {
    /// Returns the next prepared escrow, or encrypts a new one if none is left.
    pub(super) fn next(&mut self) -> Result<EncodedEscrow, ClientError> {
        if let Some(escrow) = self.ready.next() {
            return Ok(escrow);
        }

        let (_, sealed) = self.more.seal()?;
        Ok(EncodedEscrow::new(&sealed))
    }

    /// Returns the escrow key that all keys are encrypted to.
    pub(super) const fn key(&self) -> &EscrowKey {
        &self.more.key
    }
}

/// Encrypts about `total` escrow requests in advance, using all CPUs, and returns one pool per
/// benchmark client. `devices` holds each client's device.
pub(super) async fn fill(
    key: &EscrowKey,
    devices: &[DeviceId],
    total: u64,
) -> Result<Vec<Pool>, CliError> {
    let clients = devices.len().max(1) as u64;
    let per_client = total.min(MAX_PREPARED_ESCROWS).div_ceil(clients);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get);
    let chunk = devices.len().div_ceil(threads).max(1);
    let shared: Arc<[DeviceId]> = devices.into();

    let mut tasks = Vec::new();
    for start in (0..devices.len()).step_by(chunk) {
        let key = key.clone();
        let devices = Arc::clone(&shared);
        tasks.push(tokio::task::spawn_blocking(move || {
            devices
                .iter()
                .skip(start)
                .take(chunk)
                .map(|device| fill_one(&key, *device, per_client))
                .collect::<Result<Vec<_>, CliError>>()
        }));
    }

    let mut pools = Vec::with_capacity(devices.len());
    for task in tasks {
        let thread_pools =
            task.await.map_err(|error| CliError::failed(format!("sealing: {error}")))??;
        pools.extend(thread_pools);
    }

    Ok(pools)
}

fn fill_one(key: &EscrowKey, device: DeviceId, count: u64) -> Result<Pool, CliError> {
    let mut more = VolumeKeys::new(key.clone(), device)?;
    let mut ready = Vec::with_capacity(usize::try_from(count).unwrap_or(0));
    for _ in 0..count {
        let (_, sealed) = more.seal()?;
        ready.push(EncodedEscrow::new(&sealed));
    }
    Ok(Pool { ready: ready.into_iter(), more })
}
