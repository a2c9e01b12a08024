//! Deletes a device whose waiting period has ended, in bounded steps.
//!
//! A deletion can be cancelled between two steps, so each step leaves a consistent state. The
//! device records, which carry the restrictions, stay until their last key is gone.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditAction, AuditOutcome, DeviceId, KeyVersion, limits};

use crate::apply::audit::fields::AuditFields;
use crate::apply::recovery::search::update_search_index;
use crate::apply::{Batch, Context};
use crate::query::{
    Source as _, all_approvals, decode_records, device_from, exemptions_from, imports_from,
    key_scope, referenced_key, with_merged,
};
use crate::records::{DeletedKey, Device, DeviceClaims, KeyRecord, KeyRef, MarkKind, Volume, keys};
use crate::{StoreError, Table, codec};

impl Batch<'_> {
    /// Deletes at most [`limits::MAX_DELETED_RECORDS`] keys of a device and of the
    /// records that were merged into it. Once none is left, deletes the device records and returns
    /// true.
    pub(super) fn delete_next_records(
        &mut self,
        context: &Context<'_>,
        id: DeviceId,
    ) -> Result<bool, StoreError> {
        // Copy the restrictions before deleting anything. Once an archived volume is deleted, the
        // heirs through that volume can no longer be found.
        self.copy_restrictions_to_heirs(id)?;

        let Some(device) = device_from(&self.txn, id)? else { return Ok(true) };
        let mut records = with_merged(&self.txn, device)?;
        let mut deleted_keys = BTreeSet::new();
        for record in &mut records {
            self.delete_keys(context, record, &mut deleted_keys)?;
        }

        for approval in all_approvals(&self.txn)? {
            if approval.keys().any(|key| deleted_keys.contains(&key)) {
                self.txn.remove(Table::Approvals, &keys::approval(approval.id))?;
                self.meta.approvals_kept = self.meta.approvals_kept.saturating_sub(1);
            }
        }

        // If this step has reached its limit, keys may remain. Store the records and continue in
        // the next step.
        if deleted_keys.len() == limits::MAX_DELETED_RECORDS {
            for record in records {
                self.put_device(record);
            }
            return Ok(false);
        }

        for record in &records {
            self.delete_device_record(context, record)?;
        }

        let (table, marker) = Table::PURGE_MARKER;
        self.txn.put(table, &marker.into(), keys::sequence(self.meta.audit.sequence))?;
        Ok(true)
    }

    /// Deletes keys of one device record and adds them to `deleted`, until that set is full.
    fn delete_keys(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        deleted: &mut BTreeSet<KeyRef>,
    ) -> Result<(), StoreError> {
        let remaining_budget =
            |deleted: &BTreeSet<KeyRef>| limits::MAX_DELETED_RECORDS - deleted.len();
        for protector in imports_from(&self.txn, device.id, None, remaining_budget(deleted))? {
            let key_ref = KeyRef { protector, version: KeyVersion::IMPORTED };
            let key = self.delete_key(context, key_ref)?;
            self.unassign_key(&key)?;
            self.txn.remove(Table::Imports, &keys::import(device.id, protector))?;
            deleted.insert(key_ref);
        }

        self.delete_key_list(context, &mut device.foreign_key, deleted)?;
        let archived_volumes = self.txn.range(
            Table::ArchivedVolumes,
            device.id.as_bytes(),
            &[],
            remaining_budget(deleted),
        )?;
        for mut volume in decode_records::<Volume>(Table::ArchivedVolumes, &archived_volumes)? {
            self.delete_key_list(context, &mut volume.key, deleted)?;
            let key = keys::archived_volume(device.id, volume.id);
            if volume.key.is_some() {
                self.txn.put(Table::ArchivedVolumes, &key, codec::encode(&volume))?;
            } else {
                self.txn.remove(Table::ArchivedVolumes, &key)?;
                self.release_volume(device, volume.id)?;
            }
        }

        for volume in &mut device.volumes {
            self.delete_key_list(context, &mut volume.key, deleted)?;
        }
        Ok(())
    }

    /// Deletes a list of keys, newest first, because each key refers to the one before it.
    fn delete_key_list(
        &mut self,
        context: &Context<'_>,
        newest: &mut Option<KeyRef>,
        deleted: &mut BTreeSet<KeyRef>,
    ) -> Result<(), StoreError> {
        while let Some(key_ref) = *newest
            && deleted.len() < limits::MAX_DELETED_RECORDS
        {
            *newest = self.delete_key(context, key_ref)?.previous;
            deleted.insert(key_ref);
        }
        Ok(())
    }

    /// Replaces one key version with an audit record and a tombstone, and returns the key's record.
    fn delete_key(
        &mut self,
        context: &Context<'_>,
        key_ref: KeyRef,
    ) -> Result<KeyRecord, StoreError> {
        let key = referenced_key(&self.txn, key_ref)?;
        let audit_fields = AuditFields {
            device: Some(key.device),
            volume: Some(key.volume),
            protector: Some(key_ref.protector),
            version: key_ref.version,
            ..AuditFields::default()
        };
        self.record(context, AuditAction::KeyDelete, AuditOutcome::Ok, audit_fields);

        let tombstone = DeletedKey {
            protector: key_ref.protector,
            deleted_at: self.meta.time,
            audit_sequence: self.meta.audit.sequence,
            groups: key_scope(&self.txn, &key)?,
        };
        let id = keys::deleted_key(key_ref.protector);
        self.txn.put(Table::DeletedKeys, &id, codec::encode(&tombstone))?;

        self.txn.remove(Table::Keys, &keys::key(key_ref))?;
        self.txn.remove(Table::Packages, &keys::key(key_ref))?;
        self.meta.keys_deleted += 1;
        Ok(key)
    }

    /// Deletes a device record that has no key left, and everything that is stored
    /// under its id. An entry on the deny-list stays, so that a lost device remains shut out.
    pub(in crate::apply) fn delete_device_record(
        &mut self,
        context: &Context<'_>,
        device: &Device,
    ) -> Result<(), StoreError> {
        let id = device.id;
        let key = keys::device(device.id);
        let audit_fields = AuditFields { device: Some(id), ..AuditFields::default() };
        self.record(context, AuditAction::DeviceDelete, AuditOutcome::Ok, audit_fields);

        self.release_volume_keys(device)?;
        for volume in &device.volumes {
            self.release_volume(device, volume.id)?;
        }
        self.put_claims(id, &DeviceClaims::default())?;
        for exemption in exemptions_from(&self.txn, &keys::exemptions_of_device(id))? {
            self.remove_exemption(&exemption)?;
        }
        if self.txn.get(Table::Enrolments, &key)?.is_some() {
            self.meta.enrolled = self.meta.enrolled.saturating_sub(1);
        }
        if device.lost.is_some() {
            self.txn.remove(Table::MarkedDevices, &keys::marked_device(MarkKind::Lost, id))?;
        }

        self.delete_inheritances(device)?;
        self.delete_placement(id)?;
        update_search_index(&mut self.txn, id, None)?;
        self.devices.remove(&id);

        let tables = [
            Table::Bindings,
            Table::Enrolments,
            Table::DeviceGroups,
            Table::DeviceClaims,
            Table::RemovedUsers,
            Table::Devices,
        ];
        for table in tables {
            self.txn.remove(table, &key)?;
        }
        Ok(())
    }
}
