//! The keys that one boot needs, which are disclosed together.
//!
//! A device reports which volumes its boot needs. That claim only selects among the keys
//! that the same device escrowed. It grants nothing: the caller authorises each key on its own.

use holdfast_core::domain::{Text, VolumeCompliance, VolumeId, limits};

use crate::bounds::MAX_SCANNED_VERSIONS;
use crate::query::{Source, referenced_key, volume_from};
use crate::records::{Device, KeyRecord, KeyRef, Volume};
use crate::{NamedKey, StoreError};

/// Returns true if the boot needs the volume. Any other volume has the boot order 0.
fn is_needed_at_boot(report: &VolumeCompliance) -> bool {
    report.boot_order != 0
}

/// What the device that escrowed a key has reported about its volumes.
pub(crate) struct BootLayout<'a> {
    key: &'a KeyRecord,
    device: &'a Device,
    /// The volumes that the boot needs, in boot order. The list is empty for an imported key, and
    /// for a shared record, whose report may be that of another machine.
    needed: Vec<&'a VolumeCompliance>,
}

impl<'a> BootLayout<'a> {
    /// Returns the layout for a key of `device`.
    pub(crate) fn of(key: &'a KeyRecord, device: &'a Device) -> Self {
        if key.is_imported() || device.is_shared {
            return Self { key, device, needed: Vec::new() };
        }

        let mut needed: Vec<_> = device
            .volumes
            .iter()
            .filter(|volume| !volume.gone)
            .filter_map(|volume| volume.compliance.as_ref())
            .map(|(report, _)| report)
            .filter(|report| is_needed_at_boot(report))
            .collect();
        needed.sort_by_key(|report| report.boot_order);

        Self { key, device, needed }
    }

    /// Returns the last report of the key's own volume, unless that volume is gone.
    pub(crate) fn own_report(&self) -> Option<&'a VolumeCompliance> {
        let volume = self.device.volume(self.key.volume).filter(|volume| !volume.gone)?;
        volume.compliance.as_ref().map(|(report, _)| report)
    }

    /// Returns the device's current keys of the first [`limits::MAX_BOOT_KEYS`] volumes that its
    /// boot needs, in boot order. The list is empty unless it has at least two keys and contains
    /// the requested key. A request for an old key or for a USB stick therefore does not disclose
    /// the keys of the running system.
    pub(crate) fn keys(&self, source: &impl Source) -> Result<Vec<NamedKey>, StoreError> {
        let volumes: Vec<_> = self.needed.iter().take(limits::MAX_BOOT_KEYS).collect();
        let mut boot_keys = Vec::new();
        if volumes.len() < 2 || volumes.iter().all(|volume| volume.volume != self.key.volume) {
            return Ok(boot_keys);
        }

        for volume in volumes {
            if let Some(key) = self.current_key(source, volume.volume)? {
                boot_keys.push(NamedKey { key, mount_point: volume.mount_point.clone() });
            }
        }

        if boot_keys.len() < 2 || boot_keys.iter().all(|named| named.key != self.key.at) {
            boot_keys.clear();
        }
        Ok(boot_keys)
    }

    /// Returns the keys of [`Self::keys`] other than the key itself.
    pub(crate) fn other_keys(&self, source: &impl Source) -> Result<Vec<KeyRef>, StoreError> {
        let boot_keys = self.keys(source)?;
        Ok(boot_keys.into_iter().map(|named| named.key).filter(|key| *key != self.key.at).collect())
    }

    /// Returns the mount points of the volumes that the boot needs and for which `disclosed` has no
    /// key. The list is empty if the boot does not need the key's own volume.
    pub(crate) fn omitted(&self, disclosed: &[KeyRecord]) -> Vec<Text> {
        if self.needed.iter().all(|volume| volume.volume != self.key.volume) {
            return Vec::new();
        }

        self.needed
            .iter()
            .filter(|report| disclosed.iter().all(|key| key.volume != report.volume))
            .map(|volume| volume.mount_point.clone())
            .collect()
    }

    /// Finds the clone that has the requested key, and returns the key that this clone last
    /// verified on `volume`. Returns `None` if there are no clones, or if that clone reported last.
    fn key_of_same_clone(&self, volume: &Volume) -> Option<KeyRef> {
        if !self.device.has_clones() {
            return None;
        }

        let requested_key = self
            .device
            .volume(self.key.volume)?
            .run_keys
            .iter()
            .find(|run_key| run_key.key.protector == self.key.at.protector)?;
        let key = volume.run_keys.iter().find(|run_key| run_key.run == requested_key.run)?.key;
        Some(KeyRef { protector: key.protector, version: key.version })
    }

    /// Returns the newest key that the device escrowed for a volume or, while that key is not on
    /// the volume yet, the verified predecessor. If the device has clones, returns the key of the
    /// clone that has the requested key.
    fn current_key(
        &self,
        source: &impl Source,
        id: VolumeId,
    ) -> Result<Option<KeyRef>, StoreError> {
        let Some(volume) = volume_from(source, self.device, id)? else { return Ok(None) };
        let mut next = volume.key;
        let mut newest = None;
        let preferred_key = self.key_of_same_clone(&volume).or(volume.verified_predecessor());

        // Walk from the newest key to older ones until the preferred key is found. If it is not
        // found, fall back to the newest escrowed key.
        for _ in 0..MAX_SCANNED_VERSIONS {
            let Some(key_ref) = next else { break };
            let key = referenced_key(source, key_ref)?;
            next = key.previous;
            if !key.is_imported() {
                if preferred_key.is_none_or(|verified| verified == key_ref) {
                    return Ok(Some(key_ref));
                }
                newest = newest.or(Some(key_ref));
            }
        }

        Ok(newest)
    }
}
