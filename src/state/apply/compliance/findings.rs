//! Findings that cannot be derived from a single report. There are two kinds: a volume key that
//! several machines share, and a finding that remains after its volume is no longer reported. Both
//! affect only the verdict and the evidence.
//!
//! A disk that moves to another machine keeps its volume key. A key therefore counts as shared only
//! if the earlier machine reports it again after the new machine did. To detect this, the index of
//! volume keys is read when a device reports a new key. The other devices with that key are marked
//! as contested, and are checked at their next report.
//!
//! Removable volumes are left out, because they move back and forth between two reports.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::{DeviceId, Right, VolumeCompliance, VolumeId, VolumeKind};

use crate::apply::{Batch, Context, RuleResult};
use crate::bounds::MAX_KEY_HOLDERS;
use crate::query::Source as _;
use crate::records::{Device, Volume};
use crate::{Accepted, Rejection, StoreError, Table};

/// The value of `volume_key_hash` for a volume whose key hash is not known.
const NO_HASH: u64 = 0;

fn index_key(hash: u64, device: DeviceId) -> Bytes {
    [&hash.to_be_bytes()[..], device.as_bytes()].concat().into()
}

/// Returns the hashes under which a device is in the index.
fn key_hashes(device: &Device) -> BTreeSet<u64> {
    device
        .volumes
        .iter()
        .map(|volume| volume.volume_key_hash)
        .filter(|hash| *hash != NO_HASH)
        .collect()
}

/// The volumes of a device before a report is applied.
pub(in crate::apply) struct EarlierVolumes {
    /// The hashes under which the device is in the index.
    hashes: BTreeSet<u64>,
    /// The volumes that were not gone.
    present: BTreeSet<VolumeId>,
}

impl EarlierVolumes {
    pub(in crate::apply) fn of(device: &Device) -> Self {
        let present =
            device.volumes.iter().filter(|volume| !volume.gone).map(|volume| volume.id).collect();
        Self { hashes: key_hashes(device), present }
    }
}

/// Sets the key hash of a volume. A shared-key finding follows the key, not the volume id: the
/// volume takes over the finding of any volume with the same hash, and loses the finding of its old
/// key, as after a re-encryption.
fn replace_volume_key(device: &mut Device, id: VolumeId, hash: u64) {
    let shared_key_finding = device
        .volumes
        .iter()
        .filter(|volume| volume.volume_key_hash == hash)
        .find_map(Volume::shared_key)
        .copied();

    if let Some(volume) = device.volume_mut(id) {
        volume.findings.retain(|record| !record.is_shared_key());
        if let Some(finding) = shared_key_finding {
            volume.findings.push(finding);
        }
        volume.volume_key_hash = hash;
    }
}

/// Decides which volumes keep their findings although the new report omits them. A volume does not
/// keep them if another volume has replaced it at its mount point, or if it has moved to another
/// device.
pub(in crate::apply) fn remember_missing_volumes(
    device: &mut Device,
    reports: &[VolumeCompliance],
) {
    for volume in &mut device.volumes {
        let Some((last, _)) = &volume.compliance else { continue };
        let is_listed_or_replaced = reports
            .iter()
            .any(|report| report.volume == last.volume || report.mount_point == last.mount_point);
        let has_finding =
            if volume.gone { volume.is_remembered } else { volume.has_lasting_finding() };
        volume.is_remembered = !is_listed_or_replaced && volume.moved_to.is_none() && has_finding;
    }
}

impl Batch<'_> {
    /// Records the volume keys of a report whose volumes are already in `device`.
    pub(in crate::apply) fn track_volume_keys(
        &mut self,
        device: &mut Device,
        reports: &[VolumeCompliance],
        earlier: &EarlierVolumes,
    ) -> Result<(), StoreError> {
        for report in reports {
            let hash = report.volume_key_hash;
            // A volume whose header cannot be read has no hash. Skip it, so that it keeps its
            // last known hash and any finding.
            if report.kind == VolumeKind::RemovableData || hash == NO_HASH {
                continue;
            }

            let Some(volume) = device.volume(report.volume) else { continue };
            // The key also counts as new if the volume was missing from the previous report,
            // because the disk may have been in another machine meanwhile.
            let is_new = volume.volume_key_hash != hash || !earlier.present.contains(&volume.id);
            if !is_new && !volume.is_key_contested {
                continue;
            }

            if volume.volume_key_hash != hash {
                replace_volume_key(device, report.volume, hash);
            }

            let is_shared = self.compare_volume_key(device, hash, is_new)?;
            let Some(volume) = device.volume_mut(report.volume) else { continue };
            volume.is_key_contested = false;
            if is_shared {
                volume.note_shared_key(self.meta.audit.sequence);
            }
        }
        Ok(())
    }

    /// Makes the index list a device under the hashes of exactly the volumes in its record.
    pub(in crate::apply) fn index_volume_keys(
        &mut self,
        device: &Device,
        earlier: &EarlierVolumes,
    ) -> Result<(), StoreError> {
        let hashes = key_hashes(device);

        for unused_hash in earlier.hashes.difference(&hashes) {
            self.txn.remove(Table::VolumeKeys, &index_key(*unused_hash, device.id))?;
        }
        for added_hash in hashes.difference(&earlier.hashes) {
            self.txn.put(Table::VolumeKeys, &index_key(*added_hash, device.id), Bytes::new())?;
        }
        Ok(())
    }

    /// Returns true if a volume key of `device` is shared, and marks the other machines that have
    /// it.
    fn compare_volume_key(
        &mut self,
        device: &Device,
        hash: u64,
        is_new: bool,
    ) -> Result<bool, StoreError> {
        let has_key = |volume: &Volume| volume.volume_key_hash == hash;
        let others = self.other_machines(device, hash)?;

        // Another machine holds the key if it has an open finding for it, or if it still has the
        // volume while this device reports the key again. A key that is new here may just have
        // moved.
        let is_held_elsewhere =
            others.iter().flat_map(|other| &other.volumes).filter(|volume| has_key(volume)).any(
                |volume| {
                    let has_open_finding =
                        volume.shared_key().is_some_and(|finding| !finding.is_dismissed);
                    has_open_finding || (!is_new && !volume.gone)
                },
            );
        // If the number of machines reaches the limit, treat the key as shared. A single disk does
        // not move through that many machines, and the scan could not mark them all.
        let is_shared = others.len() + 1 >= MAX_KEY_HOLDERS || is_held_elsewhere;

        for other in others {
            let mut marked_device = Device::clone(&other);
            for volume in
                marked_device.volumes.iter_mut().filter(|volume| has_key(volume) && !volume.gone)
            {
                if is_shared {
                    volume.note_shared_key(self.meta.audit.sequence);
                } else {
                    volume.is_key_contested = true;
                }
            }

            if marked_device != *other {
                self.put_device(marked_device);
            }
        }

        Ok(is_shared)
    }

    /// Returns the devices that have reported a volume key, except those of the same machine.
    fn other_machines(
        &mut self,
        device: &Device,
        hash: u64,
    ) -> Result<Vec<Arc<Device>>, StoreError> {
        let prefix = hash.to_be_bytes();
        let mut others = Vec::new();
        for (key, _) in self.txn.range(Table::VolumeKeys, &prefix, &[], MAX_KEY_HOLDERS)? {
            // The key is never too short, because `range` returns only keys with the prefix.
            let id_bytes = key.get(prefix.len()..).unwrap_or_default();
            let id = DeviceId::from_slice(id_bytes).map_err(|error| StoreError::Corrupt {
                table: Table::VolumeKeys,
                problem: error.to_string(),
            })?;
            if id != device.id
                && let Some(other) = self.device(id)?
            {
                others.push(other);
            }
        }

        others.retain(|other| other.firmware().is_none() || other.firmware() != device.firmware());
        Ok(others)
    }

    /// Removes a device from the index of volume keys.
    pub(in crate::apply) fn release_volume_keys(
        &mut self,
        device: &Device,
    ) -> Result<(), StoreError> {
        for hash in key_hashes(device) {
            self.txn.remove(Table::VolumeKeys, &index_key(hash, device.id))?;
        }
        Ok(())
    }

    /// Dismisses the findings of a device, or of one of its volumes, that no report can end.
    pub(in crate::apply) fn dismiss_findings(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
        volume: Option<VolumeId>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCompliance)? {
            return Ok(accepted);
        }

        let old_device = self.device(device)?.ok_or(Rejection::UnknownDevice)?;
        if volume.is_some_and(|id| old_device.volume(id).is_none()) {
            return Err(Rejection::UnknownVolume.into());
        }

        let mut new_device = Device::clone(&old_device);
        for candidate in &mut new_device.volumes {
            if volume.is_none_or(|id| id == candidate.id) {
                candidate.dismiss_findings();
            }
        }

        let changed = new_device != *old_device;
        if changed {
            self.put_device(new_device);
        }

        self.finish_change(context, changed)
    }
}
