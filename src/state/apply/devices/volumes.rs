//! Maintains the volumes of a device: which are present, whether their keys are on them, and the
//! archive that keeps the device's record bounded however often the device is re-imaged.

use std::sync::Arc;

use holdfast_core::domain::{VolumeCompliance, VolumeId, limits};

use crate::apply::Batch;
use crate::apply::compliance::findings::{EarlierVolumes, remember_missing_volumes};
use crate::query::{read_record, referenced_key};
use crate::records::{Device, Volume, keys};
use crate::{StoreError, Table, codec};

impl Batch<'_> {
    /// Stores the volumes of a report, and marks all others as gone.
    pub(in crate::apply) fn update_volumes(
        &mut self,
        device: &mut Device,
        reports: &[VolumeCompliance],
    ) -> Result<(), StoreError> {
        let earlier_volumes = EarlierVolumes::of(device);
        remember_missing_volumes(device, reports);
        for volume in &mut device.volumes {
            volume.gone = true;
        }

        for report in reports {
            self.restore_volume(device, report.volume)?;
            let volume =
                device.volume_or_insert(report.volume, || Volume::new(report.volume, report.kind));

            volume.kind = report.kind;
            volume.gone = false;
            volume.moved_to = None;
            volume.exposed.retain(|key| report.recovery_keys.contains(key));
            // An order for a new TPM enrolment is valid only for the boot state that it approved.
            // Compare with the previous report before `set_report` replaces it.
            if volume.stale_tpm_digest() != Some(report.stale_tpm_digest) {
                volume.tpm_ordered = false;
            }
            volume.set_report(report.clone(), self.meta.time, self.meta.audit.sequence);
            volume.key_missing = self.is_key_missing(volume)?;

            // The deferral starts with the first report after the recovery, and not with the
            // recovery itself, because the machine may stay offline for days in between.
            let has_deferral_begun = volume.rotation_deferred_at.as_millis() != 0;
            if volume.rotation_deferrable && !has_deferral_begun {
                volume.rotation_deferred_at = self.meta.time;
            }
        }
        self.track_volume_keys(device, reports, &earlier_volumes)?;

        // Excess volumes without a key are dropped and not archived. Every USB stick counts as a
        // volume, so they would fill the archive.
        for volume in take_oldest(device, |volume| volume.key.is_none()) {
            self.release_volume(device, volume.id)?;
        }

        for mut volume in take_oldest(device, |volume| volume.key.is_some() && volume.gone) {
            // Clear the hash, because archived volumes are not in the index of volume keys.
            volume.volume_key_hash = 0;
            let key = keys::archived_volume(device.id, volume.id);
            self.txn.put(Table::ArchivedVolumes, &key, codec::encode(&volume))?;
        }

        self.index_volume_keys(device, &earlier_volumes)
    }

    /// Returns true if the newest key is known not to be on a volume that the device has reported.
    fn is_key_missing(&self, volume: &Volume) -> Result<bool, StoreError> {
        let Some(newest) = volume.key else { return Ok(false) };
        match volume.lists(newest.protector) {
            Some(true) => Ok(false),
            Some(false) if !volume.key_missing => {
                let key = referenced_key(&self.txn, newest)?;
                Ok(key.is_reportable())
            }
            Some(false) | None => Ok(volume.key_missing),
        }
    }

    /// Moves a volume from the archive back into the device's record, if it is archived. Its key is
    /// marked for rotation, because a disclosure or a rotation order could not mark the volume
    /// while it was archived.
    pub(in crate::apply) fn restore_volume(
        &mut self,
        device: &mut Device,
        id: VolumeId,
    ) -> Result<(), StoreError> {
        if device.volume(id).is_some() {
            return Ok(());
        }

        let key = keys::archived_volume(device.id, id);
        if let Some(volume) = read_record::<Volume>(&self.txn, Table::ArchivedVolumes, &key)? {
            self.txn.remove(Table::ArchivedVolumes, &key)?;
            device.volume_or_insert(id, || volume).set_rotation_due(true);
        }
        Ok(())
    }

    /// Records that an imported key of `device` has been disclosed, and returns the stored device.
    pub(in crate::apply) fn note_disclosed_import(&mut self, device: Arc<Device>) -> Arc<Device> {
        if device.has_disclosed_import {
            return device;
        }

        let device = self.take_device(device);
        self.put_device(Device { has_disclosed_import: true, ..device })
    }
}

/// Removes and returns the gone volumes that were reported longest ago, until at most
/// [`limits::MAX_DEVICE_VOLUMES`] volumes remain for which `counts` is true.
fn take_oldest(device: &mut Device, counts: fn(&Volume) -> bool) -> Vec<Volume> {
    let count = device.volumes.iter().filter(|volume| counts(volume)).count();
    let excess = count.saturating_sub(limits::MAX_DEVICE_VOLUMES);
    if excess == 0 {
        return Vec::new();
    }

    let mut oldest: Vec<Volume> =
        device.volumes.iter().filter(|volume| counts(volume) && volume.gone).cloned().collect();

    // Volumes that are remembered for a finding sort last, so they are removed last.
    oldest.sort_by_key(|volume| {
        let reported_at = volume.compliance.as_ref().map(|(_, reported_at)| *reported_at);
        (volume.is_remembered, reported_at, volume.id)
    });
    oldest.truncate(excess);

    device.volumes.retain(|volume| oldest.iter().all(|old| old.id != volume.id));
    oldest
}
