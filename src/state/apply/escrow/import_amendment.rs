//! Changes to the metadata of imported keys. None of them replaces or removes a ciphertext.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, Detail, DeviceId, KeyVersion, ProtectorId, Right, limits,
};

use crate::apply::audit::fields::{AuditFields, event};
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{
    ImportDifference, ImportField, SCAN_RECORDS, claimants, claimed_ids, deletion_from,
    device_restrictions, differences_from, imports_from, is_version_3, key_record, kinds_of,
    referenced_key,
};
use crate::records::{Claim, KeyRecord, KeyRef, SourceVolume, keys};
use crate::{Accepted, ImportAmendment, Rejection, Table, codec};

impl Batch<'_> {
    /// Fills in the missing metadata of imported keys. With `correct`, it also replaces existing
    /// values and moves keys to other devices. A correction therefore needs the same right and
    /// approval as a merge.
    pub(in crate::apply) fn amend_imports(
        &mut self,
        context: &Context<'_>,
        amendments: &[ImportAmendment],
        correct: bool,
    ) -> RuleResult<Accepted> {
        let right = if correct { Right::ManageDevices } else { Right::ImportKeys };
        if let Some(accepted) = self.replay_or_authorize(context, right)? {
            return Ok(accepted);
        }
        if self.authorize(context, right)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }

        for package in amendments.iter().filter_map(|amendment| amendment.package.as_ref()) {
            self.check_epoch(package)?;
        }

        // Clear `needs_two` during the loop, so that the records of the single keys are not flagged
        // as sensitive. Each flagged record causes a mail, so only the command's own record is
        // flagged.
        let needs_two = std::mem::take(&mut self.auditing.needs_two);
        let mut amended_devices = BTreeSet::new();
        for new in amendments {
            let Some(key) = key_record(&self.txn, new.protector, KeyVersion::IMPORTED)? else {
                continue;
            };
            if key.device != new.holder {
                continue;
            }

            let mut differences = differences_from(&self.txn, &key, new, self.meta.time)?;
            differences.retain(|difference| correct || difference.is_fillable);
            if !differences.is_empty() {
                let old_device = key.device;
                let new_device = self.amend_import(context, key, new, &differences)?;
                amended_devices.extend([old_device, new_device]);
            }
        }

        for device in &amended_devices {
            self.update_amended_device(context, *device)?;
        }

        self.auditing.needs_two = needs_two;
        self.finish_change(context, !amended_devices.is_empty())
    }

    /// Applies the amendment's value for each of the `differences` to the key, and audits the
    /// change. Returns the key's device afterwards.
    fn amend_import(
        &mut self,
        context: &Context<'_>,
        mut key: KeyRecord,
        new: &ImportAmendment,
        differences: &[ImportDifference],
    ) -> RuleResult<DeviceId> {
        let old = key.clone();
        let mut time = key.source_time();
        let mut volume = key.source_volume.map(|volume| volume.id);

        for difference in differences {
            match difference.field {
                ImportField::Computer => {
                    // Remember the previous computer, unless it was only a nameless placeholder and
                    // the key has never been disclosed.
                    if !difference.is_fillable || key.first_disclosed_at.is_some() {
                        remember_computer(&mut key);
                    }
                    self.change_computer(context, &mut key, new)?;
                    volume = new.source_volume.map(|id| key.own_volume(id)).or(volume);
                }
                ImportField::HostName if key.is_of_mac() => {
                    self.rename_mac(&key, &new.host_name)?
                }
                ImportField::HostName => {
                    key.host_name = new.host_name.clone();
                    // Rename the record only if it has no name or the key's old name. The importer
                    // can choose a key's name freely, and must not overwrite a name from another
                    // source.
                    self.edit_imported_record(&key, |device| {
                        let name = device.host_name.as_str();
                        if name.is_empty() || name.eq_ignore_ascii_case(old.host_name.as_str()) {
                            device.host_name = new.host_name.clone();
                        }
                    })?;
                }
                ImportField::Serial => self.edit_imported_record(&key, |device| {
                    device.serial_number = new.serial_number.clone();
                })?,
                // No amendment has this difference: the command `ImportHolders` stores it.
                ImportField::Holder => {}
                ImportField::Id => key.is_replaced = true,
                ImportField::Kind => key.volume_kind = new.volume_kind,
                ImportField::Volume => volume = new.source_volume.map(|id| key.own_volume(id)),
                ImportField::Time => {
                    time = Some(new.created);
                    key.escrowed_at = new.created;
                    key.is_undated = false;
                }
                ImportField::User => key.users = new.user.as_slice().to_vec(),
                ImportField::Disclosed => key.disclosed_at = Some(key.escrowed_at),
                ImportField::Package => {
                    if let Some(package) = &new.package {
                        self.txn.put(
                            Table::Packages,
                            &keys::key(key.at),
                            codec::encode(package),
                        )?;
                        key.has_package = true;
                    }
                }
            }
        }

        // A key without a date was taken for the replacement's. Its date may show otherwise.
        if key.has_reused_name && key.escrowed_at != old.escrowed_at {
            let record =
                self.record_for_import(new.device, &new.host_name, key.escrowed_at, volume)?;
            if key.imported_as() != Some(record) && self.device(record)?.is_some() {
                key.former_devices.insert(record);
            }
        }

        key.source_volume = volume.map(|id| SourceVolume { id, created: time, superseded: false });
        if let Some(old_time) = old.source_time().filter(|old_time| Some(*old_time) != time)
            && !is_version_3(&self.txn)?
        {
            key.note_listing(&old.host_name, old_time);
        }

        if key.device != old.device || old.volume == old.unreported_volume() {
            key.volume = key.unreported_volume();
        }
        let device = self.device(key.device)?.ok_or(Rejection::UnknownDevice)?;
        self.assign_to_volume(device, &mut key);

        // The correction may be wrong, so remember the previous volumes. The devices that have one
        // of them still count as holders of the key.
        key.former_volumes.extend(&old.volumes() - &key.volumes());
        self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?;
        self.index_origins(&key)?;
        self.withdraw_imported_users(&old)?;
        self.show_imported_users(&key)?;

        // Flush the cache, because the comparison of the next key reads devices from the
        // transaction.
        self.flush_devices()?;
        let fields = amendment_fields(&old, &key, differences);
        self.record(context, AuditAction::Import, AuditOutcome::Ok, fields);
        Ok(key.device)
    }

    /// Moves a key to the import's computer.
    fn change_computer(
        &mut self,
        context: &Context<'_>,
        key: &mut KeyRecord,
        new: &ImportAmendment,
    ) -> RuleResult<()> {
        let record =
            self.record_for_import(new.device, &new.host_name, key.escrowed_at, new.source_volume)?;
        self.admit_key(context, record, AuditCode::KeyImported)?;
        let target = self.device_for_import(record, &new.host_name, &new.serial_number)?;
        self.void_proposed_claim_ends(context, target.id, AuditCode::KeyImported)?;

        if target.id != key.device {
            self.unassign_key(key)?;
        }

        self.txn.remove(Table::Imports, &keys::import(key.device, new.protector))?;
        self.txn.put(
            Table::Imports,
            &keys::import(target.id, new.protector),
            Default::default(),
        )?;

        let is_same_record = key.imported_as() == Some(record);
        key.device = target.id;
        key.corrected_to = Some(record);
        key.has_reused_name |= record != new.device;
        key.host_name = new.host_name.clone();

        // A record that is identified by its firmware UUID stays the same record when the name
        // changes, so rename it.
        self.edit_imported_record(key, |device| {
            if is_same_record || device.host_name.is_empty() {
                device.rename(&new.host_name);
                device.serial_number = new.serial_number.clone();
            }
        })
    }

    /// Returns the imported keys of a device, up to [`limits::MAX_COMPARED_IMPORTS`].
    fn compared_imports(&self, device: DeviceId) -> RuleResult<Vec<KeyRecord>> {
        let mut imports = Vec::new();
        for protector in imports_from(&self.txn, device, None, limits::MAX_COMPARED_IMPORTS)? {
            let key_ref = KeyRef { protector, version: KeyVersion::IMPORTED };
            imports.push(referenced_key(&self.txn, key_ref)?);
        }
        Ok(imports)
    }

    /// Removes a key's former users from its former record, unless another key there has them.
    pub(super) fn withdraw_imported_users(&mut self, old: &KeyRecord) -> RuleResult<()> {
        if self.show_key_users(old.device)? {
            return Ok(());
        }

        for user in &old.users {
            if self.compared_imports(old.device)?.iter().all(|key| !key.users.contains(user)) {
                self.edit_imported_record(old, |device| {
                    device.users.retain(|other| other != user)
                })?;
            }
        }
        Ok(())
    }

    /// Recomputes which imported keys of a device are superseded. Deletes the device's record if an
    /// import created it and it is now empty: it stores no key, is not the former device of a moved
    /// key, holds no key, and has no restriction.
    pub(super) fn update_amended_device(
        &mut self,
        context: &Context<'_>,
        id: DeviceId,
    ) -> RuleResult<()> {
        let imports = self.compared_imports(id)?;
        for key in &imports {
            let superseded = imports.iter().any(|other| other.supersedes_import(key));
            if let Some(volume) = key.source_volume
                && volume.superseded != superseded
            {
                let source_volume = Some(SourceVolume { superseded, ..volume });
                let key = KeyRecord { source_volume, ..key.clone() };
                self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?;
            }
        }

        if let Some(device) = self.device(id)?
            && imports.is_empty()
            && id.is_name_derived()
            && !device.has_agent()
            && device.volumes.is_empty()
            && device.merged_into.is_none()
            && device.merged_from.is_empty()
            && claimants(&self.txn, Claim::import_of_device(id), 1)?.is_empty()
            && (is_version_3(&self.txn)?
                || claimed_ids(&self.txn, Table::Keys, &device, SCAN_RECORDS)?.is_empty())
            && deletion_from(&self.txn, id)?.is_none()
            && kinds_of(&self.txn, [device_restrictions(&self.txn, id)?])?.is_empty()
        {
            self.void_proposed_deletion(context, id, AuditCode::DeviceMerged)?;
            self.delete_device_record(context, &device)?;
        }
        Ok(())
    }

    /// Records that a disclosed imported key was replaced on its device. Only its status changes.
    pub(in crate::apply) fn mark_key_replaced(
        &mut self,
        context: &Context<'_>,
        protector: ProtectorId,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        let mut key = key_record(&self.txn, protector, KeyVersion::IMPORTED)?
            .filter(|key| key.disclosed_at.is_some())
            .ok_or(Rejection::NoDisclosedImport)?;
        self.managed_device(context, key.device)?;

        let changed = !key.is_replaced;
        key.is_replaced = true;
        self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?;

        let fields = self.audit_fields_for(&context.command.body)?;
        self.finish_change_with(context, changed, fields)
    }
}

/// Keeps the present computer among the holders of a key, because the correction may be wrong.
fn remember_computer(key: &mut KeyRecord) {
    key.former_devices.extend(key.imported_as());
    key.former_devices.insert(key.device);
    if !key.host_name.is_empty() && !key.former_host_names.contains(&key.host_name) {
        key.former_host_names.push(key.host_name.clone());
    }
}

fn amendment_fields(
    old: &KeyRecord,
    new: &KeyRecord,
    differences: &[ImportDifference],
) -> AuditFields {
    let code = if differences.iter().all(|difference| difference.is_fillable) {
        AuditCode::ImportFilledIn
    } else {
        AuditCode::ImportCorrected
    };
    let other_device = (old.device != new.device).then_some(old.device);
    let details = event(code)
        .with_all(Detail::Fields, differences.iter().map(|difference| difference.field.as_str()))
        .with_all(Detail::OtherDevice, other_device);

    AuditFields {
        volume: Some(new.volume),
        protector: Some(new.at.protector),
        version: new.at.version,
        user: if new.users == old.users { None } else { new.users.first().cloned() },
        ..(new.device, details).into()
    }
}
