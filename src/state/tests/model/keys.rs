//! The reference model of keys and devices: escrow, report, search and disclosure.

use std::collections::BTreeSet;

use holdfast_core::domain::*;

use super::{Model, ModelDevice, ModelKey, RequestMatch};
use crate::*;

/// The roles that may search for and disclose keys.
const DESK: [Role; 2] = [Role::HelpDesk, Role::AdvancedHelpDesk];

impl ModelDevice {
    /// Updates the device's description from its own escrow.
    fn update_from_escrow(&mut self, e: &Escrow, now: u64) {
        if !e.host_name.as_str().is_empty() {
            self.rename(e.host_name.to_string());
        }
        if !e.users.is_empty() && self.reported.is_none() {
            self.users = e.users.clone();
        }
        self.last_contact = now;
    }

    /// Fills empty fields of the device's description from an import, unless the device has
    /// checked in itself.
    fn update_from_import(&mut self, e: &Escrow) {
        if self.last_contact != 0 {
            return;
        }
        if self.host_name.is_empty() {
            self.host_name = e.host_name.to_string();
        }
        if self.users.is_empty() {
            self.users = e.users.clone();
        }
    }
}

impl Model {
    fn own(command: &Command, device: DeviceId, action: AuditAction) -> Result<(), Rejection> {
        match command.actor {
            Actor::Agent(id) if id == device => Ok(()),
            Actor::Agent(_) => Err(Rejection::ForeignDevice),
            _ => Err(Rejection::NotGranted { actor: command.actor.clone(), action }),
        }
    }

    /// Returns the operator who escrows for a device, or `None` if it is the device itself.
    fn importer(
        &self,
        command: &Command,
        device: DeviceId,
    ) -> Result<Option<holdfast_core::domain::Grantee>, Rejection> {
        let Some(name) = holdfast_core::domain::Grantee::of(&command.actor) else {
            return Self::own(command, device, AuditAction::Escrow).map(|()| None);
        };
        let role = [Role::Administrator, Role::DataMigration];
        self.require_role(command, &role, AuditAction::Escrow)?;
        if self.covers_device(command, &role, device) {
            Ok(Some(name))
        } else {
            Err(Rejection::OutsideGroups)
        }
    }

    /// Returns the receipt of a key, with an all-zero audit hash.
    fn receipt(key: &ModelKey) -> ReceiptBody {
        ReceiptBody {
            device: key.escrow.device,
            volume: key.escrow.volume,
            protector: key.escrow.protector,
            version: KeyVersion::new(key.version),
            sealed_digest: sealed_digest(&key.escrow.key, key.escrow.package.as_ref()),
            position: key.position,
            audit: AuditPosition { sequence: key.audit_sequence, hash: [0; 32] },
            escrowed_at: Timestamp::from_millis(key.escrowed_at),
        }
    }

    /// Validates a new escrow and returns the volume's current version.
    fn check_escrow(&self, e: &Escrow, imported: bool) -> Result<u32, Rejection> {
        for sealed in [Some(&e.key), e.package.as_ref()].into_iter().flatten() {
            if !self.has_epoch(sealed.epoch) {
                return Err(Rejection::UnknownEpoch(sealed.epoch));
            }
        }
        let foreign = |k: &&ModelKey| {
            k.escrow.protector == e.protector
                && (k.escrow.device != e.device || k.escrow.volume != e.volume)
        };
        if self.keys.iter().any(|k| foreign(&k)) {
            return Err(Rejection::ForeignVolume);
        }
        if e.users.len() > 32 {
            return Err(Rejection::TooManyUsers(e.users.len()));
        }
        let current = self.current(e.device, e.volume);
        let of_volume = |k: &&ModelKey| k.escrow.device == e.device && k.escrow.volume == e.volume;
        let newest = self.keys.iter().filter(of_volume).max_by_key(|k| k.version);
        if imported && newest.is_some_and(|k| k.importer.is_none()) {
            return Err(Rejection::EscrowedByDevice);
        }
        if e.expected_version.get() != current {
            let current = KeyVersion::new(current);
            return Err(Rejection::StaleVersion { expected: e.expected_version, current });
        }
        Ok(current)
    }

    pub(super) fn escrow(&mut self, position: Position, command: &Command, e: &Escrow) -> Outcome {
        let importer = self.importer(command, e.device)?;
        let identical = self.keys.iter().find(|k| {
            let k = &k.escrow;
            k.device == e.device
                && k.volume == e.volume
                && k.protector == e.protector
                && k.expected_version == e.expected_version
                && k.key == e.key
                && k.package == e.package
        });
        if let Some(key) = identical.cloned() {
            if matches!(self.seen(command), RequestMatch::New) {
                self.remember(command, Some((e.protector, key.version)), false);
            }
            return Ok(Accepted::Escrowed(Self::receipt(&key)));
        }
        if !matches!(self.seen(command), RequestMatch::New) {
            return Err(Rejection::RequestIdReused);
        }
        let current = self.check_escrow(e, importer.is_some())?;
        self.claim(position, command, e.device, (e.volume, e.volume_kind));
        let now = self.time;
        let fresh = ModelDevice { first_seen: now, ..ModelDevice::default() };
        let mut device = self.devices.get(&e.device).cloned().unwrap_or(fresh);
        self.supersede(e);
        let (kind, report) = device.volumes.entry(e.volume).or_insert((e.volume_kind, None));
        if importer.is_none() || report.is_none() {
            *kind = e.volume_kind;
            device.gone.remove(&e.volume);
        }
        if importer.is_none() {
            device.update_from_escrow(e, now);
        } else {
            device.update_from_import(e);
        }
        let described = (device.host_name.clone(), device.users.clone());
        let certificate =
            command.certificate.filter(|_| importer.is_none()).map(|shown| shown.fingerprint);
        self.devices.insert(e.device, device);
        self.log(position, command, "escrow", "ok", Some((e.protector, current + 1)), None);
        let key = ModelKey {
            escrow: e.clone(),
            version: current + 1,
            newest: true,
            rotation_due: false,
            missing: false,
            deferred_at: None,
            escrowed_at: now,
            disclosed_at: None,
            stored: (e.key.clone(), e.package.clone()),
            position,
            audit_sequence: self.audit.len() as u64,
            importer,
            certificate,
            described,
        };
        self.remember(command, Some((e.protector, key.version)), false);
        self.keys.push(key.clone());
        Ok(Accepted::Escrowed(Self::receipt(&key)))
    }

    fn reported(&self, report: &ReportCompliance) -> Accepted {
        let device = report.device;
        let known = self.devices.get(&device);
        let has_clones = known.is_some_and(|device| device.id_conflict_at.is_some());
        let volumes = known.into_iter().flat_map(|device| device.volumes.keys().copied());
        let newest = volumes.filter_map(|volume| {
            let of = |k: &&ModelKey| k.escrow.device == device && k.escrow.volume == volume;
            let newest = self.keys.iter().filter(of).max_by_key(|key| key.version);
            let key = newest.map(|k| KeyRef {
                protector: k.escrow.protector,
                version: KeyVersion::new(k.version),
            });
            let listed = report.volumes.iter().any(|one| one.volume == volume);
            let own = newest.is_some_and(|k| k.importer.is_none());
            let entry = report.volumes.iter().rfind(|one| one.volume == volume);
            let is_on_disk = |k: &&ModelKey| {
                has_clones && entry.is_some_and(|it| it.recovery_keys.contains(&k.escrow.protector))
            };
            let on_disk = self.keys.iter().filter(of).rfind(is_on_disk).map(|k| KeyRef {
                protector: k.escrow.protector,
                version: KeyVersion::new(k.version),
            });
            (listed || own).then_some((volume, on_disk.or(key)))
        });
        let newest: Vec<_> = newest.collect();
        let mut rotation_due = self.rotation_due(device);
        rotation_due.retain(|due| !has_clones && newest.iter().any(|(volume, _)| volume == due));
        let mut exposed =
            self.devices.get(&device).map(|known| known.exposed.clone()).unwrap_or_default();
        exposed.retain(|(on, _)| newest.iter().any(|(volume, _)| volume == on));
        Accepted::Reported {
            rotation_due,
            newest,
            tpm_orders: Vec::new(),
            exposed: exposed.into_iter().map(|(_, id)| id).collect(),
            digest: None,
            in_use: Vec::new(),
            replaceable: Vec::new(),
        }
    }

    /// Returns the volumes whose newest key must be rotated.
    fn rotation_due(&self, device: DeviceId) -> Vec<VolumeId> {
        let due = self.keys.iter().filter(|k| k.rotation_due);
        let mine = due.filter(|k| k.escrow.device == device).map(|k| k.escrow.volume);
        mine.collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn report(
        &mut self,
        position: Position,
        command: &Command,
        report: &ReportCompliance,
    ) -> Outcome {
        Self::own(command, report.device, AuditAction::Report)?;
        match self.seen(command) {
            RequestMatch::Other => return Err(Rejection::RequestIdReused),
            RequestMatch::Same(_) => {
                return Ok(self.reported(report));
            }
            RequestMatch::New => {}
        }
        if report.users.len() > 32 {
            return Err(Rejection::TooManyUsers(report.users.len()));
        }
        self.claim_reported(position, command, report);
        let now = self.time;
        let fresh = ModelDevice { first_seen: now, ..ModelDevice::default() };
        let mut device = self.devices.get(&report.device).cloned().unwrap_or(fresh);
        self.store_volumes(&mut device, report);
        self.check_keys(&mut device, report);
        let key_ids = report.volumes.iter().flat_map(|volume| volume.recovery_keys.clone());
        device.reported.get_or_insert_default().extend(key_ids);
        device.reported_names.insert(report.host_name.to_string());
        for listed in &report.volumes {
            device.exposed.retain(|(volume, id)| {
                *volume != listed.volume || listed.recovery_keys.contains(id)
            });
        }
        if let Some(action) = device.track_run(report.run, now) {
            self.log(position, command, action, "ok", None, None);
        }
        let cloned = device.volumes.keys().filter(|_| device.id_conflict_at.is_some());
        device.cloned = cloned.copied().collect();
        device.rename(report.host_name.to_string());
        device.serial_number = report.serial_number.to_string();
        device.operating_system = report.operating_system.to_string();
        device.users = report.users.clone();
        device.last_contact = now;
        self.devices.insert(report.device, device);
        self.remember(command, None, false);
        Ok(self.reported(report))
    }

    pub(in super::super) fn summary(&self, key: &ModelKey) -> KeySummary {
        let device = &self.devices[&key.escrow.device];
        let (host_name, users) = (device.host_name.clone(), device.users.clone());
        let (mount_point, boot_order) = self.name_and_order(key);
        KeySummary {
            mount_point,
            boot_order,
            boot_keys: self.boot_keys(key),
            protector: key.escrow.protector,
            version: KeyVersion::new(key.version),
            device: key.escrow.device,
            volume: key.escrow.volume,
            protector_kind: key.escrow.protector_kind,
            volume_kind: key.escrow.volume_kind,
            status: self.status(key),
            rotation_due: key.rotation_due,
            volume_gone: device.gone.contains(&key.escrow.volume),
            volume_moved: device.moved.contains(&key.escrow.volume),
            volume_unreported: false,
            replacement_due: false,
            escrowed_at: Timestamp::from_millis(key.escrowed_at),
            disclosed_at: key.disclosed_at.map(Timestamp::from_millis),
            has_package: key.escrow.package.is_some(),
            host_name: Text::name("host_name", host_name).unwrap(),
            users,
            device_denied: self.is_key_denied(key),
            device_lost: None,
            device_shared: device.id_conflict_at.is_some(),
            imported_by: key.importer.clone(),
        }
    }

    /// A key counts as denied if any of its holders is.
    fn is_key_denied(&self, key: &ModelKey) -> bool {
        let id = key.escrow.protector;
        let imports = || {
            self.keys.iter().filter(|copy| copy.escrow.protector == id && copy.importer.is_some())
        };
        let firmware = Device::new(key.escrow.device, Timestamp::default()).firmware();
        let has_no_id =
            key.importer.is_some() && key.escrow.protector_kind == ProtectorKind::Luks2RecoveryKey;

        let mut holders = vec![key.escrow.device];
        for (d, device) in &self.devices {
            // Firmware UUIDs share the index of volume ids, and the fixtures use equal bytes.
            let has_firmware =
                firmware.is_some_and(|uuid| device.volumes.contains_key(&uuid.as_volume()));
            let has_name = |name: &String| {
                !name.is_empty()
                    && (device.host_name == *name
                        || device.former_host_names.contains(name)
                        || device.reported_names.contains(name))
            };
            if device.reported.as_ref().is_some_and(|ids| ids.contains(&id))
                || device
                    .volumes
                    .get(&key.escrow.volume)
                    .and_then(|(_, last)| last.as_ref())
                    .is_some_and(|(report, _)| !report.recovery_keys_complete)
                || has_no_id && device.volumes.contains_key(&key.escrow.volume)
                || imports().any(|copy| has_firmware || has_name(&copy.described.0))
            {
                holders.push(*d);
            }
        }
        holders.into_iter().any(|d| self.is_device_denied(d))
            || key
                .certificate
                .is_some_and(|own| self.denied.contains_key(&DenialSubject::Certificate(own)))
    }

    pub(super) fn find(
        &mut self,
        position: Position,
        command: &Command,
        query: &FindQuery,
    ) -> Outcome {
        let seen = self.seen(command);
        if matches!(seen, RequestMatch::Other) {
            return Err(Rejection::RequestIdReused);
        }
        let within = |device| self.covers_device(command, &DESK, device);
        if let FindQuery::Device(device) | FindQuery::Volume(device, _) = query {
            if !within(*device) {
                return Err(Rejection::OutsideGroups);
            }
            let device = self.devices.get(device).ok_or(Rejection::UnknownDevice)?;
            if let FindQuery::Volume(_, volume) = query
                && !device.volumes.contains_key(volume)
            {
                return Err(Rejection::UnknownVolume);
            }
        }
        let matching = self.keys.iter().filter(|k| match query {
            FindQuery::Prefix(prefix) => k.escrow.protector.prefix() == *prefix,
            FindQuery::Protector(protector) => k.escrow.protector == *protector,
            FindQuery::Term(term) => term.key_id_prefix() == Some(k.escrow.protector.prefix()),
            FindQuery::Device(device) => k.escrow.device == *device,
            FindQuery::Volume(d, v) => k.escrow.device == *d && k.escrow.volume == *v,
        });
        let matching = matching.filter(|k| self.covers_key(command, &DESK, k));
        let mut keys: Vec<_> = matching.map(|k| self.summary(k)).collect();
        keys.sort_by(|a, b| a.protector.cmp(&b.protector).then(b.version.cmp(&a.version)));
        let devices = self.search(command, query, &mut keys);
        assert!(keys.len() <= 200, "the model is for small states");
        let key = match query {
            FindQuery::Protector(protector) => Some((*protector, 0)),
            _ => None,
        };
        if matches!(seen, RequestMatch::New) {
            self.log(position, command, "find", "ok", key, None);
            self.remember(command, None, false);
        } else {
            self.log(position, command, "find", "repeated", key, None);
        }
        Ok(Accepted::Found { keys, devices, truncated: false })
    }

    pub(super) fn disclose(
        &mut self,
        position: Position,
        command: &Command,
        d: &Disclose,
    ) -> Outcome {
        if lacks_qualified_user(d) && !self.has(command, Role::AdvancedHelpDesk) {
            return Err(Rejection::UserRequired);
        }
        if self.sealed.is_some() {
            return Err(Rejection::Sealed);
        }
        let (target_version, earlier) = match self.seen(command) {
            RequestMatch::Other => return Err(Rejection::RequestIdReused),
            RequestMatch::Same(n) if self.time - self.requests[n].time > 120_000 => {
                return Err(Rejection::RepeatTooLate);
            }
            RequestMatch::Same(n) => (self.requests[n].keys[0].1, Some(n)),
            RequestMatch::New => (d.version.get(), None),
        };
        let of_id = self.keys.iter().filter(|k| k.escrow.protector == d.protector);
        let newest = of_id.map(|k| k.version).max().unwrap_or(0);
        let target_version = if target_version == 0 { newest } else { target_version };
        let found = |k: &ModelKey| k.escrow.protector == d.protector && k.version == target_version;
        let Some(n) = self.keys.iter().position(found) else {
            let limited = self.limited(command, &DESK);
            return Err(if limited { Rejection::OutsideGroups } else { Rejection::UnknownKey });
        };
        self.may_disclose(command, d, &self.keys[n])?;
        let name = |at: KeyRef| (at.protector, at.version.get());
        let wanted = match earlier {
            Some(request) => self.requests[request].keys.clone(),
            None => self.boot_keys(&self.keys[n]).iter().map(|one| name(one.key)).collect(),
        };
        let others = wanted.iter().map(|one| self.keys.iter().position(|k| name(k.at()) == *one));
        let others = others.flatten().filter(|other| *other != n);
        let others =
            others.filter(|other| self.may_disclose(command, d, &self.keys[*other]).is_ok());
        let (all, repeated) =
            (std::iter::once(n).chain(others).collect::<Vec<_>>(), earlier.is_some());
        let names: Vec<_> = all.iter().map(|n| name(self.keys[*n].at())).collect();
        for (n, named) in all.iter().zip(&names) {
            let outcome = if repeated { "repeated" } else { "ok" };
            self.log(position, command, "disclose", outcome, Some(*named), d.user.clone());
            if !repeated {
                self.mark_disclosed(*n);
            }
        }
        if !repeated {
            self.remember(command, names, false);
        }
        let keys: Vec<_> = all.iter().map(|n| self.summary(&self.keys[*n])).collect();
        let needed = self.boot_volumes(&self.keys[n]).into_iter();
        let omitted = needed.filter(|one| keys.iter().all(|key| key.volume != one.volume));
        let omitted = omitted.map(|one| one.mount_point.clone()).collect();
        Ok(Accepted::Disclosed { keys, omitted, repeated })
    }

    fn may_disclose(
        &self,
        command: &Command,
        d: &Disclose,
        key: &ModelKey,
    ) -> Result<(), Rejection> {
        if !self.covers_key(command, &DESK, key) {
            return Err(Rejection::OutsideGroups);
        }
        if lacks_qualified_user(d) && !self.covers_key(command, &[Role::AdvancedHelpDesk], key) {
            return Err(Rejection::UserRequired);
        }
        Ok(())
    }

    fn mark_disclosed(&mut self, n: usize) {
        let key = &mut self.keys[n];
        key.disclosed_at = Some(self.time);
        let Escrow { device: owner, volume, protector, .. } = key.escrow;

        let mut affected = Vec::from_iter(key.newest.then_some((owner, volume)));
        for (id, holder) in self.devices.iter_mut().filter(|(id, _)| **id != owner) {
            let mut reports = holder.volumes.values().flat_map(|(_, last)| last);
            if let Some((report, _)) =
                reports.find(|(report, _)| report.recovery_keys.contains(&protector))
            {
                holder.exposed.insert((report.volume, protector));
                affected.push((*id, report.volume));
            }
        }

        for key in self.keys.iter_mut().filter(|key| key.newest) {
            if affected.contains(&(key.escrow.device, key.escrow.volume)) && !key.rotation_due {
                key.rotation_due = true;
                key.deferred_at = Some(0);
            }
        }
    }
}

/// Returns true if the disclosure names no user, or a user without a domain.
fn lacks_qualified_user(d: &Disclose) -> bool {
    d.user.as_ref().is_none_or(|user| user.domain().is_empty())
}
