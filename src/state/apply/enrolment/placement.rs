//! Registration, and the devices that enrolled or renewed after the backup that was restored.
//!
//! Such a device has a valid certificate that the state does not list, and cannot renew it until an
//! administrator *adopts* it. If its enrolment is lost, so is its group, which may have been under
//! dual control. Its keys then need an approval until an administrator *places* it in a group.
//! The same applies to a device that returns after its record was deleted.

use bytes::Bytes;
use holdfast_core::domain::{
    AuditAction, AuditCode, AuditDetails, AuditOutcome, DeviceId, Fingerprint, FirmwareUuid,
    GroupName, Right,
};

use crate::apply::audit::fields::cause;
use crate::apply::{Batch, Context, RuleResult};
use crate::bounds::MAX_UNKNOWN_CERTIFICATES;
use crate::query::{
    adopted_certificate_from, enrolment_from, has_known_certificate, is_unplaced,
    unknown_certificates_from,
};
use crate::records::{Claim, Device, keys};
use crate::{Accepted, Registration, Rejection, StoreError, Table};

/// Returns the fingerprint of the device's certificate, if one of the cluster's own CAs signed it.
pub(super) fn cluster_issued_certificate(context: &Context<'_>) -> Option<Fingerprint> {
    // The cluster's own CAs are numbered from 1. The number 0 stands for the configured CA.
    context
        .command
        .certificate
        .filter(|presented| presented.agent_ca.is_some_and(|ca| ca > 0))
        .map(|presented| presented.fingerprint)
}

impl Batch<'_> {
    /// Creates an empty record for a device unless it has one, and adds the group, certificate,
    /// firmware UUID and claims of the registration.
    pub(in crate::apply) fn register(
        &mut self,
        context: &Context<'_>,
        new: &Registration,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeGroups)? {
            return Ok(accepted);
        }

        let id = new.device;
        let stored_device = self.device(id)?;
        if stored_device.is_some() && new.only_adds_claims() {
            let changed = self.register_claims(new)?;
            return self.finish_change(context, changed);
        }

        let mut device =
            stored_device.as_deref().cloned().unwrap_or_else(|| Device::new(id, self.meta.time));
        let firmware = new
            .firmware_uuid
            .and_then(FirmwareUuid::unless_placeholder)
            .filter(|uuid| device.firmware_uuid != Some(*uuid));

        // The firmware UUID of an existing record is fixed, unless a restore has left the record
        // incomplete.
        let is_fixed = device.firmware().is_some() || self.has_enrolled(id)?;
        let may_adopt = self.meta.restored.is_some() || is_unplaced(&self.txn, id)?;

        // A correction creates the record of a name, but cannot be repeated before the cluster is
        // unsealed. The record's marks must be back by then.
        let may_precede_import =
            new.only_adds_claims() && self.meta.unconfirmed_restore().is_some();
        let is_reserved_id =
            id == DeviceId::SETUP_CHECK || (id.is_name_derived() && !may_precede_import);
        if is_reserved_id {
            return Err(Rejection::NotRegistrable.into());
        }

        // A certificate can be adopted only after a restore or for an unplaced device. Without a
        // certificate, an assigned id cannot be registered.
        let may_register = if new.certificate.is_some() { may_adopt } else { !id.is_assigned() };
        let replaces_firmware = firmware.is_some() && stored_device.is_some() && is_fixed;
        if !may_register || replaces_firmware {
            return Err(Rejection::NotRegistrable.into());
        }

        let mut certificate = new.certificate;
        let mut changed = stored_device.is_none() || firmware.is_some();
        if let Some(fingerprint) = certificate
            && self.is_known_certificate(id, fingerprint)?
        {
            certificate = None;
        }
        if let Some(group) = &new.group
            && self.check_addition(id, group)?
        {
            changed = true;
        }
        if certificate.is_some() {
            changed = true;
        }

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

        let has_new_claims = self.register_claims(new)?;
        self.finish_change(context, changed || has_new_claims)
    }

    /// Returns true if a registration repeats an enrolment that a restore has lost, and the device
    /// has not contacted the cluster since. It is then unknown which group the device was in.
    pub(super) fn repeats_enrolment(&self, new: &Registration) -> Result<bool, StoreError> {
        Ok(new.certificate.is_some()
            && !has_known_certificate(&self.txn, new.device)?
            && unknown_certificates_from(&self.txn, new.device)?.is_empty())
    }

    /// Returns true if a restore may have lost users, volumes or keys of a device. A command that
    /// restricts one of them must then be accepted even if the device's record does not list it.
    pub(in crate::apply) fn may_lack_reports(&self, device: &Device) -> bool {
        let Some(restore) = self.meta.restored else { return false };
        let is_silent = device.last_contact <= restore.state_time && !device.id.is_name_derived();
        !restore.confirmed || is_silent
    }

    fn is_known_certificate(
        &self,
        device: DeviceId,
        certificate: Fingerprint,
    ) -> Result<bool, StoreError> {
        Ok(enrolment_from(&self.txn, device)?
            .is_some_and(|enrolment| enrolment.lists(&certificate))
            || adopted_certificate_from(&self.txn, device)? == Some(certificate))
    }

    /// Returns true if a device's command may come from another machine, which enrolled with the
    /// same id under version 0.1.0 after the backup was taken. The sender's reports are not stored
    /// until its certificate is adopted. Its keys are accepted, because it may be the device
    /// itself, whose renewal the restore has lost.
    pub(in crate::apply) fn may_be_other_machine(
        &self,
        context: &Context<'_>,
        device: &Device,
    ) -> Result<bool, StoreError> {
        let Some(restore) = self.meta.restored else { return Ok(false) };
        let Some(presented) = cluster_issued_certificate(context) else { return Ok(false) };

        let id = device.id;
        let is_in_backup = device.first_seen < restore.state_time;
        Ok(!id.is_assigned()
            && (is_in_backup || has_known_certificate(&self.txn, id)?)
            && !self.is_known_certificate(id, presented)?)
    }

    /// Records the certificate of a device's command as unknown, if the cluster issued it but a
    /// restore or a deletion has removed it from the state. Also marks the device as unplaced if
    /// its group may have been lost. Call this after the rule's checks, and before writing the
    /// device.
    pub(in crate::apply) fn mark_if_unknown(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<(), StoreError> {
        let Some(presented) = cluster_issued_certificate(context) else { return Ok(()) };

        // The mere existence of a record does not show an earlier contact, because an import can
        // recreate the record of a deleted device. Its `last_contact` is then still zero.
        let is_first_contact =
            self.device(device)?.is_none_or(|record| record.last_contact.as_millis() == 0);
        let may_be_lost = self.meta.restored.is_some()
            || (is_first_contact && !has_known_certificate(&self.txn, device)?);
        if !may_be_lost || self.is_known_certificate(device, presented)? {
            return Ok(());
        }

        let unknown_certificates = unknown_certificates_from(&self.txn, device)?;
        if unknown_certificates.contains(&presented) {
            return Ok(());
        }
        if unknown_certificates.len() < MAX_UNKNOWN_CERTIFICATES {
            self.txn.put(
                Table::MarkedDevices,
                &keys::unknown_certificate(device, &presented),
                Bytes::new(),
            )?;
        }

        // An id that the cluster assigned is enrolled only once, so an unknown certificate for it
        // comes from a renewal, and the device's group is still correct. With an id from version
        // 0.1.0, the certificate may come from another machine's enrolment.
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

        let details = if self.meta.restored.is_some() {
            cause(AuditCode::Restore)
        } else {
            AuditDetails::default()
        };
        let fields = (device, details).into();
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
        // Without a report, nothing shows which keys of earlier installations the device has had.
        // A later report does not show that either, because a disk may be disconnected.
        let has_report =
            |record: &Device| record.volumes.iter().any(|volume| volume.compliance.is_some());
        if let Some(record) = self.device(device)?
            && !has_report(&record)
        {
            self.keep_claims(device, [Claim::lost_reports()].into())?;
        }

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
