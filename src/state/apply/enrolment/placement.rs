//! Registration, and the devices that enrolled or renewed after the backup that was restored.
//!
//! Such a device has a valid certificate that the state does not list, and cannot renew it until an
//! administrator *adopts* it. If its enrolment is lost, so is its group, which may have been under
//! dual control. Its keys then need an approval until an administrator *places* it in a group.
//! The same applies to a device that returns after its record was deleted.

use bytes::Bytes;
use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, DeviceId, Fingerprint, FirmwareUuid, GroupName, Right,
};

use crate::apply::audit::fields::cause;
use crate::apply::{Batch, Context, RuleResult};
use crate::bounds::MAX_UNKNOWN_CERTIFICATES;
use crate::query::{
    adopted_certificate_from, enrolment_from, has_known_certificate, is_unplaced,
    unknown_certificates_from,
};
use crate::records::{Device, keys};
use crate::{Accepted, Registration, Rejection, StoreError, Table};

/// Returns the fingerprint of the device's certificate, if one of the cluster's own CAs signed it.
pub(super) fn cluster_issued_certificate(context: &Context<'_>) -> Option<Fingerprint> {
    let presented = context.command.certificate;
    presented
        .filter(|presented| presented.agent_ca.is_some_and(|ca| ca > 0))
        .map(|presented| presented.fingerprint)
}

impl Batch<'_> {
    /// Creates a device's empty record unless it has one, and adds what the registration states.
    pub(in crate::apply) fn register(
        &mut self,
        context: &Context<'_>,
        new: &Registration,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGroups)? {
            return Ok(accepted);
        }

        let id = new.device;
        let known = self.device(id)?;
        if known.is_some() && new.only_adds_claims() {
            let changed = self.register_claims(new)?;
            return self.finish_change(context, changed);
        }

        let mut device =
            known.as_deref().cloned().unwrap_or_else(|| Device::new(id, self.meta.time));
        let firmware = new.firmware_uuid.and_then(FirmwareUuid::unless_placeholder);
        let firmware = firmware.filter(|uuid| device.firmware_uuid != Some(*uuid));

        // Only a record that a restore has left incomplete can still get its firmware UUID.
        let is_fixed = device.firmware().is_some() || self.has_enrolled(id)?;
        let may_adopt = self.meta.restored.is_some() || is_unplaced(&self.txn, id)?;
        if id == DeviceId::SETUP_CHECK
            || id.is_name_derived()
            || new.certificate.map_or(id.is_assigned(), |_| !may_adopt)
            || firmware.is_some() && known.is_some() && is_fixed
        {
            return Err(Rejection::NotRegistrable.into());
        }

        let mut certificate = new.certificate;
        let mut changed = known.is_none() || firmware.is_some();
        if let Some(named) = certificate
            && self.is_known_certificate(id, named)?
        {
            certificate = None;
        }
        if let Some(group) = &new.group {
            changed |= self.check_addition(id, group)?;
        }
        changed |= certificate.is_some();

        self.claim_firmware(context, &mut device, firmware)?;
        self.put_device(device);
        match &new.group {
            Some(group) => self.place(id, group)?,
            None if self.repeats_enrolment(new)? => self.mark_unplaced(context, id)?,
            None => {}
        }
        if let Some(certificate) = certificate {
            self.adopt(id, certificate)?;
        }

        changed |= self.register_claims(new)?;
        self.finish_change(context, changed)
    }

    /// Returns true if a registration is that of a lost enrolment whose device has not returned.
    /// The device may have been in any group.
    pub(super) fn repeats_enrolment(&self, new: &Registration) -> Result<bool, StoreError> {
        Ok(new.certificate.is_some()
            && !has_known_certificate(&self.txn, new.device)?
            && unknown_certificates_from(&self.txn, new.device)?.is_empty())
    }

    /// Returns true if a restore may have lost users, volumes or keys of a device, so that a
    /// restriction must be accepted even if the record lacks its subject.
    pub(in crate::apply) fn may_lack_reports(&self, device: &Device) -> bool {
        self.meta.restored.is_some_and(|restored| {
            !restored.confirmed
                || device.last_contact <= restored.state_time && !device.id.is_name_derived()
        })
    }

    fn is_known_certificate(
        &self,
        device: DeviceId,
        certificate: Fingerprint,
    ) -> Result<bool, StoreError> {
        Ok(enrolment_from(&self.txn, device)?.is_some_and(|known| known.lists(&certificate))
            || adopted_certificate_from(&self.txn, device)? == Some(certificate))
    }

    /// Returns true if a device's command may come from another machine, which enrolled the same id
    /// on 0.1.0 after the backup. Such a sender does not describe the device until its certificate
    /// is adopted. Its keys are accepted, because it may be the device itself after a lost renewal.
    pub(in crate::apply) fn may_be_other_machine(
        &self,
        context: &Context<'_>,
        device: &Device,
    ) -> Result<bool, StoreError> {
        let Some((restored, presented)) =
            self.meta.restored.zip(cluster_issued_certificate(context))
        else {
            return Ok(false);
        };

        let id = device.id;
        let is_in_backup = device.first_seen < restored.state_time;
        Ok(!id.is_assigned()
            && (is_in_backup || has_known_certificate(&self.txn, id)?)
            && !self.is_known_certificate(id, presented)?)
    }

    /// Records the certificate of a device's command if the cluster issued it, and a restore or a
    /// deletion has removed it. Marks the device as unplaced if its group may be lost too.
    /// A rule calls this after its checks, and before it writes the device.
    pub(in crate::apply) fn mark_if_unknown(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<(), StoreError> {
        let Some(presented) = cluster_issued_certificate(context) else { return Ok(()) };

        // An import can create the record of a deleted device again before the device returns.
        let is_first_contact =
            self.device(device)?.is_none_or(|known| known.last_contact.as_millis() == 0);
        let may_be_lost = self.meta.restored.is_some()
            || is_first_contact && !has_known_certificate(&self.txn, device)?;
        if !may_be_lost || self.is_known_certificate(device, presented)? {
            return Ok(());
        }

        let unknown = unknown_certificates_from(&self.txn, device)?;
        if unknown.contains(&presented) {
            return Ok(());
        }
        if unknown.len() < MAX_UNKNOWN_CERTIFICATES {
            self.txn.put(
                Table::MarkedDevices,
                &keys::unknown_certificate(device, &presented),
                Bytes::new(),
            )?;
        }

        // An assigned id has one enrolment, so another certificate is a renewal. Under an id from
        // 0.1.0, it may be another machine's enrolment.
        if device.is_assigned() && has_known_certificate(&self.txn, device)? {
            return Ok(());
        }
        self.mark_unplaced(context, device)
    }

    fn mark_unplaced(&mut self, context: &Context<'_>, device: DeviceId) -> Result<(), StoreError> {
        if is_unplaced(&self.txn, device)? {
            return Ok(());
        }

        let since = keys::sequence(context.position.index);
        self.txn.put(Table::MarkedDevices, &keys::unplaced_device(device), since)?;
        self.meta.unplaced = self.meta.unplaced.saturating_add(1);

        let details = self.meta.restored.map(|_| cause(AuditCode::Restore));
        let fields = (device, details.unwrap_or_default()).into();
        self.record(context, AuditAction::DeviceUnplaced, AuditOutcome::Ok, fields);
        Ok(())
    }

    /// Returns true if a device's command came with the certificate that is adopted for it.
    pub(super) fn is_adopted(
        &self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<bool, StoreError> {
        let Some(presented) = cluster_issued_certificate(context) else { return Ok(false) };
        Ok(adopted_certificate_from(&self.txn, device)? == Some(presented))
    }

    /// Lets a device renew a certificate that the state does not list.
    fn adopt(&mut self, device: DeviceId, certificate: Fingerprint) -> Result<(), StoreError> {
        self.txn.remove(Table::MarkedDevices, &keys::unknown_certificate(device, &certificate))?;
        let value = Bytes::copy_from_slice(certificate.as_bytes());
        self.txn.put(Table::MarkedDevices, &keys::adopted_certificate(device), value)
    }

    /// Adopts and returns the certificate of an unplaced device, if it has only one.
    pub(in crate::apply) fn adopt_only_certificate(
        &mut self,
        device: DeviceId,
    ) -> Result<Option<Fingerprint>, StoreError> {
        if !is_unplaced(&self.txn, device)? || has_known_certificate(&self.txn, device)? {
            return Ok(None);
        }

        let [only] = *unknown_certificates_from(&self.txn, device)? else { return Ok(None) };
        self.adopt(device, only)?;
        Ok(Some(only))
    }

    /// Removes a device's adoption, because an enrolment has taken its place.
    pub(super) fn end_adoption(&mut self, device: DeviceId) -> Result<(), StoreError> {
        self.txn.remove(Table::MarkedDevices, &keys::adopted_certificate(device))
    }

    fn remove_unknown_certificates(&mut self, device: DeviceId) -> Result<(), StoreError> {
        for certificate in unknown_certificates_from(&self.txn, device)? {
            self.txn
                .remove(Table::MarkedDevices, &keys::unknown_certificate(device, &certificate))?;
        }
        Ok(())
    }

    /// Adds a device to a group, after which it is no longer unplaced.
    pub(in crate::apply) fn place(
        &mut self,
        device: DeviceId,
        group: &GroupName,
    ) -> Result<(), StoreError> {
        self.edit_groups(device, |groups| groups.add(group))?;
        self.remove_unplaced_mark(device)
    }

    /// Removes the placement records of a device that is being deleted.
    pub(in crate::apply) fn delete_placement(
        &mut self,
        device: DeviceId,
    ) -> Result<(), StoreError> {
        self.remove_unplaced_mark(device)?;
        self.remove_unknown_certificates(device)?;
        self.end_adoption(device)
    }

    /// Removes the mark of an unplaced device.
    fn remove_unplaced_mark(&mut self, device: DeviceId) -> Result<(), StoreError> {
        if is_unplaced(&self.txn, device)? {
            self.meta.unplaced = self.meta.unplaced.saturating_sub(1);
            self.txn.remove(Table::MarkedDevices, &keys::unplaced_device(device))?;
        }
        Ok(())
    }
}
