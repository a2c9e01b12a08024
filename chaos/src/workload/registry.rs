//! Knowledge shared by the clients: volumes and their known versions, keys, and quotas.
//!
//! A version is stored only after a server has acknowledged or returned it, so a client's expected
//! version is never ahead of the volume's. Because versions only increase, a stale-version refusal
//! is therefore final.

use std::collections::BTreeMap;
use std::sync::Mutex;

use rand::seq::IndexedRandom as _;
use rand::{Rng, RngExt as _};
use uuid::Uuid;

use super::connection::locked;

/// Number of escrows to a volume after which a new volume is started. Short histories are faster to
/// check.
const ESCROWS_PER_VOLUME: u32 = 40;
/// Hard limit of escrows to a volume. A search lists at most 200 keys, so the keys beyond that
/// number could not be checked.
const MAX_ESCROWS_PER_VOLUME: u32 = 180;
/// Maximum number of volumes per device.
const MAX_VOLUMES: usize = 64;
/// Number of a device's volumes that are in use at a time.
const ACTIVE_VOLUMES: usize = 3;
/// Number of recent keys that the help desk chooses from.
const RECENT_KEYS: usize = 400;

/// The known state of a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct KnownVolume {
    pub(super) id: Uuid,
    /// The newest version that was acknowledged or read.
    pub(super) version: u32,
    /// The key ID of that version.
    pub(super) protector: Uuid,
    /// Number of escrows sent.
    sent: u32,
}

/// A key version that may exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KnownKey {
    pub(super) protector: Uuid,
    pub(super) version: u32,
}

/// The IDs of a volume and of its device.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeviceVolume {
    pub(super) device: Uuid,
    pub(super) volume: Uuid,
}

#[derive(Debug, Default)]
struct RegistryState {
    devices: BTreeMap<Uuid, Vec<KnownVolume>>,
    /// Acknowledged keys, in order of acknowledgement.
    keys: Vec<KnownKey>,
    /// Keys that were sent and are not known to be acknowledged.
    unconfirmed: Vec<KnownKey>,
    /// Number of disclosures that each help-desk operator may have been charged for.
    charges: Vec<u32>,
}

/// The knowledge shared by all clients.
#[derive(Debug)]
pub(super) struct Registry {
    state: Mutex<RegistryState>,
}

impl Registry {
    pub(super) fn new(devices: impl Iterator<Item = Uuid>, operators: usize) -> Self {
        let state = RegistryState {
            devices: devices.map(|device| (device, Vec::new())).collect(),
            charges: vec![0; operators],
            ..RegistryState::default()
        };
        Self { state: Mutex::new(state) }
    }

    /// Chooses an active or new volume to escrow to. Returns `None` if the device is full.
    pub(super) fn choose(&self, device: Uuid, rng: &mut impl Rng) -> Option<KnownVolume> {
        let mut state = locked(&self.state);
        let volumes = state.devices.get_mut(&device)?;

        // A device that has the maximum number of volumes cannot start a new one, so its volumes
        // are used up to the hard limit.
        let is_full = volumes.len() >= MAX_VOLUMES;
        let limit = if is_full { MAX_ESCROWS_PER_VOLUME } else { ESCROWS_PER_VOLUME };
        let usable: Vec<usize> = (0..volumes.len())
            .filter(|index| volumes.get(*index).is_some_and(|volume| volume.sent < limit))
            .collect();

        let has_enough = usable.len() >= ACTIVE_VOLUMES && !rng.random_bool(0.01);
        if !is_full && !has_enough {
            let id = new_uuid(rng);
            let volume = KnownVolume { id, version: 0, protector: Uuid::nil(), sent: 1 };
            volumes.push(volume);
            return Some(volume);
        }

        let volume = volumes.get_mut(*usable.choose(rng)?)?;
        volume.sent = volume.sent.saturating_add(1);
        Some(*volume)
    }

    /// Records a version that was acknowledged or read.
    pub(super) fn learn(&self, device: Uuid, volume: Uuid, version: u32, protector: Uuid) {
        let mut state = locked(&self.state);
        if let Some(volumes) = state.devices.get_mut(&device)
            && let Some(volume) = volumes.iter_mut().find(|candidate| candidate.id == volume)
            && volume.version < version
        {
            volume.version = version;
            volume.protector = protector;
        }
    }

    /// Records a key that was sent and may have been escrowed.
    pub(super) fn record_sent(&self, key: KnownKey) {
        let unconfirmed = &mut locked(&self.state).unconfirmed;
        if unconfirmed.len() >= RECENT_KEYS {
            unconfirmed.remove(0);
        }
        unconfirmed.push(key);
    }

    /// Records an acknowledged key.
    pub(super) fn record_acknowledged(&self, key: KnownKey) {
        locked(&self.state).keys.push(key);
    }

    /// Chooses a key for the help desk: usually a recent one, sometimes an old one, and sometimes
    /// an unconfirmed one.
    pub(super) fn some_key(&self, rng: &mut impl Rng) -> Option<KnownKey> {
        let state = locked(&self.state);
        let dice = rng.random_range(0..10);
        if dice == 0 && !state.unconfirmed.is_empty() {
            return state.unconfirmed.choose(rng).copied();
        }

        let from = if dice < 8 { state.keys.len().saturating_sub(RECENT_KEYS) } else { 0 };
        state.keys.get(from..)?.choose(rng).copied()
    }

    /// Returns all acknowledged keys.
    pub(super) fn keys(&self) -> Vec<KnownKey> {
        let mut keys = locked(&self.state).keys.clone();
        keys.sort_unstable_by_key(|key| (key.protector, key.version));
        keys.dedup();
        keys
    }

    /// Returns all volumes that an escrow was sent to.
    pub(super) fn volumes(&self) -> Vec<DeviceVolume> {
        let state = locked(&self.state);
        let mut all_volumes = Vec::new();
        for (device, volumes) in &state.devices {
            for volume in volumes {
                all_volumes.push(DeviceVolume { device: *device, volume: volume.id });
            }
        }
        all_volumes
    }

    /// Returns up to `limit` of a device's newest volumes.
    pub(super) fn some_volumes(&self, device: Uuid, limit: usize) -> Vec<Uuid> {
        let state = locked(&self.state);
        let volumes = state.devices.get(&device).map(Vec::as_slice).unwrap_or_default();
        volumes.iter().rev().take(limit).map(|volume| volume.id).collect()
    }

    /// Charges an operator for a disclosure if the operator stays within `operator_limit` and the
    /// total within `total_limit`. Returns whether it was charged.
    pub(super) fn charge(&self, operator: usize, operator_limit: u32, total_limit: u32) -> bool {
        let mut state = locked(&self.state);
        let sum: u32 = state.charges.iter().sum();
        match state.charges.get_mut(operator) {
            Some(charges) if *charges < operator_limit && sum < total_limit => {
                *charges = charges.saturating_add(1);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Returns the number of disclosures charged to each operator.
    pub(super) fn charges(&self) -> Vec<u32> {
        locked(&self.state).charges.clone()
    }
}

/// Generates a version 4 UUID.
pub(super) fn new_uuid(rng: &mut impl Rng) -> Uuid {
    uuid::Builder::from_random_bytes(rng.random()).into_uuid()
}
