//! The keys that one boot needs, which are disclosed together.
//!
//! A device reports which volumes its boot needs. That claim only selects among the keys
//! that the same device escrowed. It grants nothing: the caller authorises each key on its own.

use holdfast_core::domain::{Text, VolumeCompliance, VolumeId, limits};

use crate::bounds::MAX_SCANNED_VERSIONS;
use crate::query::{Source, referenced_key, volume_from};
use crate::records::{Device, KeyRecord, KeyRef, Volume};
use crate::{NamedKey, StoreError};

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
        let present = device.volumes.iter().filter(|volume| !volume.gone);
        let mut needed: Vec<_> =
            present.filter_map(|volume| Some(&volume.compliance.as_ref()?.0)).collect();
        needed.retain(|report| report.boot_order != 0 && !key.is_imported() && !device.is_shared);
        needed.sort_by_key(|report| report.boot_order);

        Self { key, device, needed }
    }

    /// Returns the mount point of the key's volume, and its position in the boot order.
    pub(crate) fn name_and_order(&self) -> (Text, u32) {
        let volume = self.device.volume(self.key.volume).filter(|volume| !volume.gone);
        let report = volume.and_then(|volume| volume.compliance.as_ref());
        report
            .map(|(report, _)| (report.mount_point.clone(), report.boot_order))
            .unwrap_or_default()
    }

    /// Returns the device's current keys of the first [`limits::MAX_BOOT_KEYS`] volumes that
    /// its boot needs, in boot order. The list is empty unless the key is one of two or more, so a
    /// request for an old key or for a USB stick does not disclose the keys of the running system.
    pub(crate) fn keys(&self, source: &impl Source) -> Result<Vec<NamedKey>, StoreError> {
        let volumes: Vec<_> = self.needed.iter().take(limits::MAX_BOOT_KEYS).collect();
        let mut boot_keys = Vec::new();
        if volumes.len() < 2 || volumes.iter().all(|volume| volume.volume != self.key.volume) {
            return Ok(boot_keys);
        }

        for volume in volumes {
            let key = self.current_key(source, volume.volume)?;
            boot_keys
                .extend(key.map(|key| NamedKey { key, mount_point: volume.mount_point.clone() }));
        }

        if boot_keys.len() < 2 || boot_keys.iter().all(|named| named.key != self.key.at) {
            boot_keys.clear();
        }
        Ok(boot_keys)
    }

    /// Returns the keys of [`Self::keys`] other than the key itself.
    pub(crate) fn other_keys(&self, source: &impl Source) -> Result<Vec<KeyRef>, StoreError> {
        let boot_keys = self.keys(source)?.into_iter().map(|named| named.key);
        Ok(boot_keys.filter(|at| *at != self.key.at).collect())
    }

    /// Returns the mount points of the volumes that the boot needs and for which `disclosed` has no
    /// key. The list is empty if the boot does not need the key's own volume.
    pub(crate) fn omitted(&self, disclosed: &[KeyRecord]) -> Vec<Text> {
        if self.needed.iter().all(|volume| volume.volume != self.key.volume) {
            return Vec::new();
        }

        let omitted = self
            .needed
            .iter()
            .filter(|report| disclosed.iter().all(|key| key.volume != report.volume));
        omitted.map(|volume| volume.mount_point.clone()).collect()
    }

    /// Returns the key of a volume that the clone which has the requested key last verified; `None`
    /// if there are no clones, or that clone reported last.
    fn key_of_same_clone(&self, volume: &Volume) -> Option<KeyRef> {
        let requested = self.device.volume(self.key.volume).filter(|_| self.device.has_clones())?;
        let requested_key = requested
            .run_keys
            .iter()
            .find(|run_key| run_key.key.protector == self.key.at.protector)?;
        let key = volume.run_keys.iter().find(|run_key| run_key.run == requested_key.run)?.key;
        Some(KeyRef { protector: key.protector, version: key.version })
    }

    /// Returns the newest key that the device escrowed for a volume or, while that key is not
    /// on the volume yet, the verified predecessor. Of clones, it returns the requesting one's key.
    fn current_key(
        &self,
        source: &impl Source,
        id: VolumeId,
    ) -> Result<Option<KeyRef>, StoreError> {
        let Some(volume) = volume_from(source, self.device, id)? else { return Ok(None) };
        let mut next = volume.key;
        let mut newest = None;
        let preferred = self.key_of_same_clone(&volume).or(volume.verified_predecessor());

        for _ in 0..MAX_SCANNED_VERSIONS {
            let Some(at) = next else { break };
            let key = referenced_key(source, at)?;
            next = key.previous;
            if !key.is_imported() {
                if preferred.is_none_or(|verified| verified == at) {
                    return Ok(Some(at));
                }
                newest = newest.or(Some(at));
            }
        }

        Ok(newest)
    }
}
