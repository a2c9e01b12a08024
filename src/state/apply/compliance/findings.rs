//! Findings that no single report shows: a volume key that several machines share, and the finding
//! of a volume that is no longer reported. Both affect only the verdict and the evidence.
//!
//! A disk that has moved to another machine brings its volume key along, so a key is shared only if
//! the earlier machine reports it again afterwards. The index of volume keys is read when a device
//! reports a new key, and at the next report of the devices that had the key before.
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

fn index_key(hash: u64, device: DeviceId) -> Bytes {
    [&hash.to_be_bytes()[..], device.as_bytes()].concat().into()
}

/// Returns the hashes under which a device is in the index.
fn key_hashes(device: &Device) -> BTreeSet<u64> {
    device.volumes.iter().map(|volume| volume.volume_key_hash).filter(|hash| *hash != 0).collect()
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
        let present = device.volumes.iter().filter(|volume| !volume.gone);
        Self { hashes: key_hashes(device), present: present.map(|volume| volume.id).collect() }
    }
}

/// Gives a volume a new hash. The finding belongs to the key, so a new volume id keeps it and a
/// re-encryption ends it.
fn replace_volume_key(device: &mut Device, id: VolumeId, hash: u64) {
    let mut same_key = device.volumes.iter().filter(|volume| volume.volume_key_hash == hash);
    let known = same_key.find_map(Volume::shared_key).copied();

    if let Some(volume) = device.volume_mut(id) {
        volume.findings.retain(|record| !record.is_shared_key());
        volume.findings.extend(known);
        volume.volume_key_hash = hash;
    }
}

/// Decides which volumes still count although the new report omits them. A volume that another one
/// has replaced at its mount point does not.
pub(in crate::apply) fn remember_missing_volumes(
    device: &mut Device,
    reports: &[VolumeCompliance],
) {
    for volume in &mut device.volumes {
        let Some((last, _)) = &volume.compliance else { continue };
        let is_same_or_successor = |report: &VolumeCompliance| {
            report.volume == last.volume || report.mount_point == last.mount_point
        };
        volume.is_remembered = !reports.iter().any(is_same_or_successor)
            && volume.moved_to.is_none()
            && if volume.gone { volume.is_remembered } else { volume.has_lasting_finding() };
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
        let built_in = reports.iter().filter(|report| report.kind != VolumeKind::RemovableData);
        // A header that cannot be read now has no hash, which repairs nothing.
        for report in built_in.filter(|report| report.volume_key_hash != 0) {
            let hash = report.volume_key_hash;
            let Some(volume) = device.volume(report.volume) else { continue };
            // A disk that was away may have been in another machine.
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

        for unused in earlier.hashes.difference(&hashes) {
            self.txn.remove(Table::VolumeKeys, &index_key(*unused, device.id))?;
        }
        for added in hashes.difference(&earlier.hashes) {
            self.txn.put(Table::VolumeKeys, &index_key(*added, device.id), Bytes::new())?;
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
        let is_known =
            |volume: &Volume| volume.shared_key().is_some_and(|finding| !finding.is_dismissed);
        let others = self.other_machines(device, hash)?;
        let mut other_volumes =
            others.iter().flat_map(|other| &other.volumes).filter(|volume| has_key(volume));
        // No disk moves through that many machines, and not all of them could be marked.
        let is_shared = others.len() + 1 >= MAX_KEY_HOLDERS
            || other_volumes.any(|volume| is_known(volume) || !(is_new || volume.gone));

        for other in others {
            let mut marked = Device::clone(&other);
            for volume in marked.volumes.iter_mut().filter(|volume| has_key(volume) && !volume.gone)
            {
                if is_shared {
                    volume.note_shared_key(self.meta.audit.sequence);
                } else {
                    volume.is_key_contested = true;
                }
            }

            if marked != *other {
                self.put_device(marked);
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
            let id = DeviceId::from_slice(key.get(prefix.len()..).unwrap_or_default());
            let id = id.map_err(|error| StoreError::Corrupt {
                table: Table::VolumeKeys,
                problem: error.to_string(),
            })?;
            if id != device.id {
                others.extend(self.device(id)?);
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
        let mut keys = key_hashes(device).into_iter().map(|hash| index_key(hash, device.id));
        keys.try_for_each(|key| self.txn.remove(Table::VolumeKeys, &key))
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

        let known = self.device(device)?.ok_or(Rejection::UnknownDevice)?;
        if volume.is_some_and(|id| known.volume(id).is_none()) {
            return Err(Rejection::UnknownVolume.into());
        }

        let mut dismissed = Device::clone(&known);
        let named = dismissed
            .volumes
            .iter_mut()
            .filter(|recorded| volume.is_none_or(|id| id == recorded.id));
        named.for_each(Volume::dismiss_findings);

        let changed = dismissed != *known;
        if changed {
            self.put_device(dismissed);
        }

        self.finish_change(context, changed)
    }
}
