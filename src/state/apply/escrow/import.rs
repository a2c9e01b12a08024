//! Keys imported from other systems. Each key is stored under the device that the import names, in
//! a list separate from the keys that the device escrows, and supersedes none of them. When an
//! imported device is merged into another device, its keys are not re-encrypted: the key record
//! keeps the device id for which the key was encrypted.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_core::domain::{
    AuditCode, DeviceId, Grantee, KeyVersion, ProtectorId, Right, Text, VolumeId, limits,
    sealed_digest,
};

use crate::apply::devices::groups::check_group_limit;
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{
    SCAN_RECORDS, groups_from, imports_from, is_version_3, key_record, keys_with_id, name_history,
    referenced_key, setting_from, users_and_removals,
};
use crate::records::{
    Claim, Device, KeyRecord, KeyRef, NameReuse, SourceVolume, dns_domain, keys, moves_imports,
};
use crate::{Accepted, ImportedKey, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    /// Stores keys imported from another system. A key whose id was imported before is left
    /// unchanged; the importer compares the two keys.
    pub(in crate::apply) fn import(
        &mut self,
        context: &Context<'_>,
        imported_keys: &[ImportedKey],
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ImportKeys)? {
            return Ok(accepted);
        }

        // An importer must not be limited to groups, because an imported device that is known only
        // by its host name belongs to no group.
        if self.authorize(context, Right::ImportKeys)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }
        for key in imported_keys {
            self.check_epoch(&key.key)?;
            if let Some(package) = &key.package {
                self.check_epoch(package)?;
            }
        }

        let importer = Grantee::of(&context.command.actor);
        let mut changed = false;
        for key in imported_keys {
            if key_record(&self.txn, key.protector, KeyVersion::IMPORTED)?.is_none() {
                self.store_import(context, key, importer.clone())?;
                changed = true;
            }
        }

        self.finish_change(context, changed)
    }

    fn store_import(
        &mut self,
        context: &Context<'_>,
        imported: &ImportedKey,
        importer: Option<Grantee>,
    ) -> RuleResult<()> {
        if let Some(derived_id) = imported.derived_id
            && let Some(mut first_key) = key_record(&self.txn, derived_id, KeyVersion::IMPORTED)?
        {
            first_key.other_id.get_or_insert(imported.protector);
            self.txn.put(Table::Keys, &keys::key(first_key.at), codec::encode(&first_key))?;
        }

        let key_ref = KeyRef { protector: imported.protector, version: KeyVersion::IMPORTED };
        let now = self.meta.time;
        let created = Some(imported.created).filter(|created| created.is_set());
        let escrowed_at = created.map_or(now, |created| created.min(now));

        let ImportedKey { serial_number, source_volume, .. } = imported;
        let host_name = &imported.connecting_name();
        let record =
            self.record_for_import(imported.device, host_name, escrowed_at, *source_volume)?;
        self.admit_key(context, record, AuditCode::KeyImported)?;
        let device = self.device_for_import(record, host_name, serial_number)?;

        let has_reused_name = record != imported.device;
        let mut key = KeyRecord {
            at: key_ref,
            device: device.id,
            volume: VolumeId::new(key_ref.protector.uuid()),
            protector_kind: imported.protector_kind,
            volume_kind: imported.volume_kind,
            sealed: imported.key.clone(),
            has_package: imported.package.is_some(),
            sealed_digest: sealed_digest(&imported.key, imported.package.as_ref()),
            position: context.position,
            audit: self.meta.audit,
            escrowed_at,
            request_id: context.command.request_id,
            first_disclosed_at: None,
            disclosed_at: imported.disclosed.then_some(escrowed_at),
            previous: None,
            imported_by: importer,
            sealed_for: Some(imported.device),
            corrected_to: has_reused_name.then_some(record),
            has_reused_name,
            former_devices: Default::default(),
            former_host_names: Vec::new(),
            former_volumes: Default::default(),
            listed_dates: Vec::new(),
            other_id: imported.derived_id,
            is_replaced: false,
            is_undated: created.is_none(),
            is_from_envelope: imported.is_from_envelope,
            source_volume: None,
            certificate: None,
            host_name: host_name.clone(),
            users: imported.user.as_slice().to_vec(),
        };
        key.source_volume = source_volume.map(|id| SourceVolume {
            id: key.own_volume(id),
            created,
            superseded: false,
        });
        key.volume = key.unreported_volume();

        self.supersede_older_imports(&mut key)?;
        if let Some(package) = &imported.package {
            self.txn.insert(Table::Packages, keys::key(key_ref), codec::encode(package));
        }
        self.txn.insert(
            Table::Imports,
            keys::import(device.id, key_ref.protector),
            Default::default(),
        );
        self.assign_to_volume(device, &mut key);
        self.index_origins(&key)?;
        self.txn.insert(Table::Keys, keys::key(key_ref), codec::encode(&key));
        if key.is_newest_of_mac() {
            self.rename_mac(&key, &imported.host_name)?;
        }
        self.show_imported_users(&key)
    }

    /// Gives a Mac the name under which a source lists it, or else its serial number.
    pub(super) fn rename_mac(&mut self, key: &KeyRecord, name: &Text) -> RuleResult<()> {
        self.edit_imported_record(key, |device| {
            if !name.is_empty() {
                device.rename(name);
            } else if device.host_name.is_empty() {
                device.host_name = device.serial_number.clone();
            }
        })
    }

    /// Indexes the former records, the names and the volume of an imported key, so that its
    /// record and the other records of its machine find each other's keys.
    pub(in crate::apply) fn index_origins(&mut self, key: &KeyRecord) -> Result<(), StoreError> {
        let id = key.imported_as().unwrap_or(key.device);
        let mut origins = BTreeSet::from_iter(Claim::import_of_name(&key.host_name));
        for name in key.former_host_names.iter().filter_map(Claim::host_name) {
            // The record would count as the later machine of a name that has since been reused.
            let reuses = name_history(&self.txn, name)?.reuses;
            let is_passed_on = |reuse: &NameReuse| {
                !reuse.earlier.contains(&id) && !reuse.earlier.is_disjoint(&key.former_devices)
            };
            if !reuses.iter().any(is_passed_on) {
                origins.insert(name.import_of_claimed_name());
            }
        }
        origins.extend(key.former_devices.iter().copied().map(Claim::import_of_device));

        let mut volumes = key.volumes();
        if key.source_volume.is_none() {
            volumes.remove(&key.unreported_volume());
        }
        origins.extend(volumes.into_iter().map(Claim::import_of_volume));

        self.keep_claims(id, origins)
    }

    /// Edits the record that a key was imported under, unless an agent reports for that record.
    pub(super) fn edit_imported_record(
        &mut self,
        key: &KeyRecord,
        edit: impl FnOnce(&mut Device),
    ) -> RuleResult<()> {
        let id = key.imported_as().unwrap_or(key.device);
        if let Some(device) = self.device(id)?
            && !device.has_agent()
        {
            let mut device = self.take_device(device);
            edit(&mut device);
            self.put_device(device);
        }
        Ok(())
    }

    /// Updates the users of the record that a key was imported under. Self-service does not read
    /// the users that a source names.
    pub(super) fn show_imported_users(&mut self, key: &KeyRecord) -> RuleResult<()> {
        let id = key.imported_as().unwrap_or(key.device);
        let has_users = self.device(id)?.is_some_and(|device| !device.users.is_empty());
        if has_users && self.show_key_users(id)? {
            return Ok(());
        }

        for user in &key.users {
            let (claims, removals) = users_and_removals(&self.txn, id)?;
            let domains = setting_from(&self.txn, "user.domains")?;
            if !claims.users.is_unset() {
                self.show_key_users(id)?;
            } else if removals.index_of(user, &domains).is_none() {
                self.edit_imported_record(key, |device| {
                    let is_new = device.users.iter().all(|other| !other.is_same(user));
                    if is_new && device.users.len() < limits::MAX_DEVICE_USERS {
                        device.users.push(user.clone());
                    }
                })?;
            }
        }
        Ok(())
    }

    /// Compares a new imported key with the imported keys of the same source volume, and marks the
    /// older of each pair as superseded. Keys may arrive in any order.
    fn supersede_older_imports(&mut self, new: &mut KeyRecord) -> Result<(), StoreError> {
        if new.source_volume.is_none_or(|source| source.created.is_none()) {
            return Ok(());
        }

        for protector in imports_from(&self.txn, new.device, None, limits::MAX_COMPARED_IMPORTS)? {
            let key_ref = KeyRef { protector, version: KeyVersion::IMPORTED };
            let mut key = referenced_key(&self.txn, key_ref)?;
            let is_older = key.supersedes_import(new);
            let is_newer = new.supersedes_import(&key);

            if is_older && let Some(source) = &mut new.source_volume {
                source.superseded = true;
            }
            if is_newer
                && let Some(other) = &mut key.source_volume
                && !other.superseded
            {
                other.superseded = true;
                self.txn.put(Table::Keys, &keys::key(key_ref), codec::encode(&key))?;
            }
        }
        Ok(())
    }

    /// Returns the device that an imported key is stored under, which is created if it is unknown.
    pub(super) fn device_for_import(
        &mut self,
        id: DeviceId,
        host_name: &Text,
        serial_number: &Text,
    ) -> RuleResult<Arc<Device>> {
        let Some(device) = self.device(id)? else {
            let has_domain = id.is_name_derived() && !is_version_3(&self.txn)?;
            let device = Device {
                dns_domain: if has_domain { dns_domain(host_name) } else { Text::default() },
                host_name: host_name.clone(),
                serial_number: serial_number.clone(),
                ..Device::new(id, self.meta.time)
            };
            return Ok(self.put_device(device));
        };

        if let Some(target_id) = device.merged_into
            && moves_imports(device.id, target_id)
            && let Some(target) = self.device(target_id)?
        {
            return Ok(target);
        }
        Ok(device)
    }

    /// Assigns an imported key to the volume that it unlocks, if the device has reported that
    /// volume. A key that was disclosed is marked as exposed on that volume.
    pub(super) fn assign_to_volume(&mut self, mut device: Arc<Device>, key: &mut KeyRecord) {
        if key.disclosed_at.is_some() {
            device = self.note_disclosed_import(device);
        }

        if let Some(volume) = device.volume_with(key.at.protector) {
            key.move_to_volume(volume);
            if key.disclosed_at.is_some() {
                let mut device = self.take_device(device);
                self.rotate_disclosed_key(&mut device, volume, key);
                self.put_device(device);
            }
        }
    }

    /// Handles the key ids that a device reports for the first time. The device's imported keys are
    /// assigned to their volumes. If an imported or foreign key was disclosed, the device is asked
    /// to replace it.
    pub(in crate::apply) fn claim_imports(
        &mut self,
        device: &mut Device,
        new_key_ids: &[ProtectorId],
    ) -> RuleResult<()> {
        for protector in new_key_ids {
            for mut key in keys_with_id(&self.txn, *protector, 1)? {
                let Some(volume) = device.volume_with(*protector) else { continue };
                let is_import = key.at.version == KeyVersion::IMPORTED;
                let is_disclosed = if is_import && key.device == device.id {
                    key.move_to_volume(volume);
                    self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?;
                    key.disclosed_at.is_some()
                } else {
                    // This key is not one of the device's own imports, so only a disclosure by this
                    // cluster counts. A disclosure that the source system recorded counts only once
                    // a merge has moved the key to the device.
                    key.first_disclosed_at.is_some() && (is_import || key.at.version.is_foreign())
                };

                if is_disclosed {
                    self.rotate_disclosed_key(device, volume, &key);
                }
            }
        }
        Ok(())
    }

    /// Checks that `device` can be added to the groups that were assigned to an imported device.
    pub(in crate::apply) fn check_groups_for_imports(
        &self,
        imported: DeviceId,
        device: DeviceId,
    ) -> RuleResult<()> {
        let mut groups = groups_from(&self.txn, device)?;
        for group in groups_from(&self.txn, imported)? {
            check_group_limit(&groups, &group)?;
            groups.insert(group);
        }
        Ok(())
    }

    /// Moves the keys of a device that an import knew only by its host name to `device`. Unless the
    /// merge is `automatic`, the two devices share their groups from now on.
    pub(in crate::apply) fn move_imports(
        &mut self,
        imported: DeviceId,
        device: DeviceId,
        automatic: bool,
    ) -> RuleResult<()> {
        let imported_groups = groups_from(&self.txn, imported)?;
        self.edit_groups(device, |groups| {
            if automatic {
                groups.unconfirmed_merges.extend([imported]);
            } else {
                for group in &imported_groups {
                    groups.add(group);
                }
            }
        })?;

        for protector in self.imports_of(imported)? {
            let key =
                referenced_key(&self.txn, KeyRef { protector, version: KeyVersion::IMPORTED })?;
            self.move_import(key, device)?;
        }
        Ok(())
    }

    /// Moves the keys that were imported under a host name from `device` back to that name's
    /// device.
    pub(in crate::apply) fn return_imports(
        &mut self,
        imported: DeviceId,
        device: DeviceId,
    ) -> RuleResult<()> {
        self.edit_groups(device, |groups| {
            groups.unconfirmed_merges.retain(|merged| *merged != imported)
        })?;

        for protector in self.imports_of(device)? {
            let key =
                referenced_key(&self.txn, KeyRef { protector, version: KeyVersion::IMPORTED })?;
            if key.imported_as() == Some(imported) {
                let key = KeyRecord { volume: key.unreported_volume(), ..key };
                self.move_import(key, imported)?;
            }
        }
        Ok(())
    }

    /// Moves an imported key to another device. It is not encrypted again.
    pub(super) fn move_import(&mut self, key: KeyRecord, to: DeviceId) -> RuleResult<()> {
        self.unassign_key(&key)?;
        let target = self.device(to)?.ok_or(Rejection::UnknownDevice)?;

        self.txn.remove(Table::Imports, &keys::import(key.device, key.at.protector))?;
        self.txn.put(Table::Imports, &keys::import(to, key.at.protector), Default::default())?;

        let mut key = KeyRecord { device: to, ..key };
        self.assign_to_volume(target, &mut key);
        Ok(self.txn.put(Table::Keys, &keys::key(key.at), codec::encode(&key))?)
    }

    fn imports_of(&self, device: DeviceId) -> Result<Vec<ProtectorId>, StoreError> {
        let mut protectors = Vec::new();
        loop {
            let page = imports_from(&self.txn, device, protectors.last().copied(), SCAN_RECORDS)?;
            protectors.extend(&page);
            if page.len() < SCAN_RECORDS {
                return Ok(protectors);
            }
        }
    }
}
