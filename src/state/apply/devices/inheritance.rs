//! Restrictions follow the disk: a device that reports or escrows a volume which an earlier device
//! has inherits the restrictions of that device. The firmware UUID counts as a built-in volume.
//!
//! Any device can claim any volume id, so that restricts only the claimant and gives it nothing.
//! The only effect on an earlier device is that its volume is shown as moved until its next report.
//! That needs more than an attached disk, which may belong to the computer's second system: the
//! claimant must have started from the volume, or have seen the earlier device's key disappear.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditDetails, AuditOutcome, Detail, DeviceId, FirmwareUuid, KeyVersion,
    ProtectorId, Right, VolumeId, VolumeKind, limits::MAX_RELATED_DEVICES,
};

use crate::apply::audit::fields::{AuditFields, cause};
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{Source as _, claimants, is_cloned, key_record, volume_holders};
use crate::records::{Claim, Device, Extent, Inheritance, MarkKind, Volume, keys};
use crate::{Accepted, Rejection, ReportCompliance, StoreError, Table, codec};

impl Batch<'_> {
    /// Records the claims of a compliance report. `device` is the record before the report is
    /// applied. A report that lists only known volumes and keys reads and writes nothing here.
    pub(in crate::apply) fn claim_reported_volumes(
        &mut self,
        context: &Context<'_>,
        device: &Device,
        report: &ReportCompliance,
    ) -> Result<(), StoreError> {
        for volume in &report.volumes {
            self.claim_volume(context, device, volume.volume, volume.kind)?;

            if volume.kind == VolumeKind::OperatingSystem {
                let is_new = |key: &&ProtectorId| device.volume_with(**key).is_none();
                for key in volume.recovery_keys.iter().filter(is_new) {
                    self.follow_key(device.id, volume.volume, *key)?;
                }
            }

            let last = device.volume(volume.volume).and_then(|known| known.compliance.as_ref());
            if let Some((last, _)) = last
                && last.kind == VolumeKind::FixedData
                && volume.recovery_keys_complete
            {
                for removed in last.recovery_keys.difference(&volume.recovery_keys) {
                    self.follow_key(device.id, volume.volume, *removed)?;
                }
            }
        }
        Ok(())
    }

    /// Fixes the firmware UUID of a device, which inherits from the earlier devices with that UUID.
    pub(in crate::apply) fn claim_firmware(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        uuid: Option<FirmwareUuid>,
    ) -> Result<(), StoreError> {
        let Some(uuid) = uuid.and_then(FirmwareUuid::unless_placeholder) else { return Ok(()) };

        // A record whose id is its firmware UUID is indexed only once that is needed.
        if let Some(earlier) = self.device(DeviceId::new(uuid.uuid()))?
            && earlier.id != device.id
            && earlier.firmware() == Some(uuid)
        {
            let entry = keys::volume_holder(uuid.as_volume(), earlier.id);
            self.txn.put(Table::VolumeHolders, &entry, Default::default())?;
        }

        device.firmware_uuid = Some(uuid);
        self.claim_volume(context, device, uuid.as_volume(), VolumeKind::FixedData)
    }

    /// Records that a device has a volume, before the volume is written to the device's record.
    pub(in crate::apply) fn claim_volume(
        &mut self,
        context: &Context<'_>,
        device: &Device,
        volume: VolumeId,
        kind: VolumeKind,
    ) -> Result<(), StoreError> {
        let extent = Extent::of(kind);
        if device.volume(volume).is_some_and(|known| Extent::of(known.kind) == extent) {
            return Ok(());
        }

        let entry = keys::volume_holder(volume, device.id);
        if self.txn.get(Table::VolumeHolders, &entry)?.is_some() {
            return match extent {
                Extent::Device => self.extend_to_device(device.id, volume),
                Extent::Volume => Ok(()),
            };
        }

        let earlier = volume_holders(&self.txn, volume.as_bytes(), MAX_RELATED_DEVICES + 1)?;
        self.txn.insert(Table::VolumeHolders, entry, Default::default());

        let kept = keys::inheritance(device.id, Extent::Device, volume);
        if earlier.is_empty()
            || is_cloned(&self.txn, volume)?
            || self.txn.get(Table::Inheritances, &kept)?.is_some()
        {
            return Ok(());
        }

        let details = match earlier.as_slice() {
            [(_, only)] => AuditDetails::of(Detail::OtherDevice, only),
            holders if holders.len() > MAX_RELATED_DEVICES => cause(AuditCode::TooManyHolders),
            holders => AuditDetails::of(Detail::Devices, holders.len()),
        };
        let holders: BTreeSet<_> = if earlier.len() > MAX_RELATED_DEVICES {
            BTreeSet::new()
        } else {
            earlier.into_iter().map(|(_, holder)| holder).collect()
        };
        if kind == VolumeKind::OperatingSystem {
            self.mark_moved(&holders, volume, device.id)?;
        }

        let key = keys::inheritance(device.id, extent, volume);
        self.txn.put(Table::Inheritances, &key, codec::encode(&Inheritance { holders }))?;

        let audit_fields = match device.firmware_uuid.filter(|uuid| uuid.as_volume() == volume) {
            Some(uuid) => (device.id, details.with(Detail::FirmwareUuid, uuid)).into(),
            None => AuditFields { volume: Some(volume), ..(device.id, details).into() },
        };
        self.record(context, AuditAction::InheritanceBegin, AuditOutcome::Ok, audit_fields);
        Ok(())
    }

    /// Extends an inheritance to the whole device, because a drive that was removable is now built
    /// in. The reverse change narrows nothing: the device controls what it reports.
    fn extend_to_device(&mut self, device: DeviceId, volume: VolumeId) -> Result<(), StoreError> {
        let narrow = keys::inheritance(device, Extent::Volume, volume);
        let Some(value) = self.txn.get(Table::Inheritances, &narrow)? else { return Ok(()) };
        self.txn.remove(Table::Inheritances, &narrow)?;
        self.txn.put(Table::Inheritances, &keys::inheritance(device, Extent::Device, volume), value)
    }

    /// Shows on the earlier holders that have a key for a volume that it is now in the device `to`.
    /// If several have it at the same time, they are clones, and any of the disks may have moved.
    fn mark_moved(
        &mut self,
        holders: &BTreeSet<DeviceId>,
        volume: VolumeId,
        to: DeviceId,
    ) -> Result<(), StoreError> {
        let mut in_place = 0;
        for holder in holders {
            let holder = self.device(*holder)?;
            let known = holder.as_ref().and_then(|holder| holder.volume(volume));
            in_place += usize::from(
                known.is_some_and(|known| known.key.is_some() && known.moved_to.is_none()),
            );
        }
        if in_place > 1 {
            return Ok(());
        }

        holders.iter().try_for_each(|holder| self.set_moved(*holder, volume, to))
    }

    /// Marks another device's volume as moved if `key` is the newest key of that volume. This
    /// identifies the disk among clones, and when it returns to a device that had it before.
    fn follow_key(
        &mut self,
        device: DeviceId,
        volume: VolumeId,
        key: ProtectorId,
    ) -> Result<(), StoreError> {
        let key = key_record(&self.txn, key, KeyVersion::NONE)?;
        if let Some(key) = key.filter(|key| key.device != device && key.volume == volume)
            && self.device(key.device)?.is_some_and(|owner| key.is_newest(&owner))
        {
            self.set_moved(key.device, volume, device)?;
        }
        Ok(())
    }

    fn set_moved(
        &mut self,
        from: DeviceId,
        volume: VolumeId,
        to: DeviceId,
    ) -> Result<(), StoreError> {
        let changes = |known: &Volume| known.key.is_some() && known.moved_to != Some(to);
        if let Some(old) = self.device(from)?.filter(|old| old.volume(volume).is_some_and(changes))
        {
            let mut old = self.take_device(old);
            if let Some(moved) = old.volume_mut(volume) {
                moved.moved_to = Some(to);
            }
            self.put_device(old);
        }
        Ok(())
    }

    /// Removes a device's claim to a volume that is removed from the device's record. An
    /// inheritance of the whole device stays, because the device can push a volume out of
    /// the record.
    pub(in crate::apply) fn release_volume(
        &mut self,
        device: &Device,
        volume: VolumeId,
    ) -> Result<(), StoreError> {
        if device.firmware().is_some_and(|uuid| uuid.as_volume() == volume) {
            return Ok(());
        }

        self.txn.remove(Table::VolumeHolders, &keys::volume_holder(volume, device.id))?;
        // A foreign key outlives its volume's place in the record, and must stay restricted.
        if device.foreign_key.is_some() {
            return Ok(());
        }
        self.txn.remove(Table::Inheritances, &keys::inheritance(device.id, Extent::Volume, volume))
    }

    /// Removes the inheritances that [`Batch::release_volume`] keeps, for a device that is deleted.
    pub(in crate::apply) fn delete_inheritances(
        &mut self,
        device: &Device,
    ) -> Result<(), StoreError> {
        if let Some(uuid) = device.firmware() {
            self.txn
                .remove(Table::VolumeHolders, &keys::volume_holder(uuid.as_volume(), device.id))?;
        }

        let prefix = device.id.as_bytes().to_vec();
        let inheritances = self.txn.range(Table::Inheritances, &prefix, &[], usize::MAX)?;
        inheritances.iter().try_for_each(|(key, _)| self.txn.remove(Table::Inheritances, key))
    }

    fn remove_inheritance(&mut self, device: DeviceId, volume: VolumeId) -> Result<(), StoreError> {
        Extent::ALL.into_iter().try_for_each(|extent| {
            self.txn.remove(Table::Inheritances, &keys::inheritance(device, extent, volume))
        })
    }

    /// Updates the index of marked devices. A rule that sets or removes a device's lost mark or
    /// legal hold must call this.
    pub(super) fn index_marks(&mut self, device: &Device) -> Result<(), StoreError> {
        for (kind, mark) in [(MarkKind::Lost, &device.lost), (MarkKind::Hold, &device.hold)] {
            let key = keys::marked_device(kind, device.id);
            match mark {
                Some(_) => self.txn.put(Table::MarkedDevices, &key, Default::default())?,
                None => self.txn.remove(Table::MarkedDevices, &key)?,
            }
        }
        Ok(())
    }

    /// Ends the inheritance through a volume for one device or, without a device, for all devices.
    pub(in crate::apply) fn end_inheritance(
        &mut self,
        context: &Context<'_>,
        volume: VolumeId,
        device: Option<DeviceId>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        let mut inherits = false;
        if let Some(device) = device {
            self.managed_device(context, device)?;
            for extent in Extent::ALL {
                let key = keys::inheritance(device, extent, volume);
                inherits |= self.txn.get(Table::Inheritances, &key)?.is_some();
            }
        } else if self.authorize(context, Right::ManageDevices)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        } else {
            let devices = volume_holders(&self.txn, volume.as_bytes(), 2)?;
            let imported = claimants(&self.txn, Claim::import_of_volume(volume), 2)?;
            inherits = devices.len() + imported.len() > 1;
        }

        // After a restore, the decision is repeated before the device reports the volume again.
        let is_expected = self.meta.unconfirmed_restore().is_some();
        if !(inherits || is_expected) || is_cloned(&self.txn, volume)? {
            return Err(Rejection::NothingInherited.into());
        }

        match device {
            Some(device) if inherits => self.remove_inheritance(device, volume)?,
            // An inheritance from the device itself is empty, and no later claim replaces it.
            Some(device) => {
                let key = keys::inheritance(device, Extent::Device, volume);
                let empty = Inheritance { holders: [device].into() };
                self.txn.put(Table::Inheritances, &key, codec::encode(&empty))?;
            }
            None => {
                let key = keys::cloned_volume(volume);
                self.txn.put(Table::ClonedVolumes, &key, Default::default())?;
            }
        }

        self.finish_change(context, true)
    }
}
