//! Devices that enrolled or renewed after the backup from which the cluster was restored.
//!
//! Such a device has a valid certificate that the state does not list, and so cannot renew it until
//! an administrator adopts it. Several installations can use one device id, so an adoption is for
//! one certificate.
//!
//! The group of such an installation is lost too, and may have been under dual control. Its keys
//! therefore need an approval until an administrator *places* it in a group. Nothing that another
//! installation does under the same id ends this, because any holder of a token could then choose
//! the group.

use bytes::Bytes;
use holdfast_core::domain::{Actor, AuditAction, AuditCode, AuditOutcome, DeviceId, Fingerprint};

use super::audit_fields::cause;
use super::{Batch, Context, RuleResult};
use crate::query::{
    MAX_UNKNOWN_CERTIFICATES, Source as _, adopted_certificate_from, enrolment_from,
    has_known_installation, installation_from, is_placed, is_unplaced, unknown_certificates_from,
};
use crate::records::keys;
use crate::{CommandBody, Rejection, Store, StoreError, Table};

/// Returns the fingerprint of the device's certificate, if one of the cluster's own CAs signed it.
pub(super) fn cluster_issued_certificate(context: &Context<'_>) -> Option<Fingerprint> {
    let presented = context.command.certificate;
    presented
        .filter(|presented| presented.agent_ca.is_some_and(|ca| ca > 0))
        .map(|presented| presented.fingerprint)
}

impl<S: Store> Batch<'_, S> {
    /// Returns true if a device's command came with a certificate that needs to be placed, provided
    /// that the device's enrolment does not list it.
    pub(super) fn awaits_placement(
        &self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<bool, StoreError> {
        let (Some(restored), Some(shown)) =
            (self.meta.restored, cluster_issued_certificate(context))
        else {
            return Ok(false);
        };
        let placed_after = self.txn.value(Table::MarkedDevices, &keys::placed_device(device))?;
        Ok(placed_after != Some(keys::sequence(restored.index))
            && !is_placed(&self.txn, device, shown)?)
    }

    /// Records the certificate of a device's command if the cluster issued it and a restore has
    /// lost it. Marks the device as unplaced if the command is an escrow, or if the device has no
    /// enrolment. A rule calls this after its checks.
    pub(super) fn mark_if_unknown(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<(), StoreError> {
        let (Some(_), Some(shown)) = (self.meta.restored, cluster_issued_certificate(context))
        else {
            return Ok(());
        };
        let enrolment = enrolment_from(&self.txn, device)?;
        if enrolment.as_ref().is_some_and(|known| known.lists(&shown)) {
            return Ok(());
        }
        let unknown = unknown_certificates_from(&self.txn, device)?;
        if unknown.len() < MAX_UNKNOWN_CERTIFICATES
            && !unknown.contains(&shown)
            && !self.is_adopted(context, device)?
        {
            let key = keys::unknown_certificate(device, &shown);
            self.txn.put(Table::MarkedDevices, &key, Bytes::new())?;
        }
        // Most unknown certificates of enrolled devices are renewals, which need no attention while
        // their keys are those in the backup.
        let is_escrow = matches!(context.command.body, CommandBody::Escrow(_));
        if enrolment.is_some() && !is_escrow
            || is_unplaced(&self.txn, device)?
            || !self.awaits_placement(context, device)?
        {
            return Ok(());
        }
        let since = keys::sequence(context.position.index);
        self.txn.put(Table::MarkedDevices, &keys::unplaced_device(device), since)?;
        if let Some(restored) = &mut self.meta.restored {
            restored.unplaced = restored.unplaced.saturating_add(1);
        }
        let fields = (device, cause(AuditCode::Restore)).into();
        self.record(context, AuditAction::DeviceUnplaced, AuditOutcome::Ok, fields);
        Ok(())
    }

    /// Returns true if a device's command came with the certificate that is adopted for it.
    pub(super) fn is_adopted(
        &self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<bool, StoreError> {
        let Some(shown) = cluster_issued_certificate(context) else { return Ok(false) };
        Ok(adopted_certificate_from(&self.txn, device)? == Some(shown))
    }

    /// Returns the installation that is placed when a device is added to a group: the `named` one,
    /// or else the only one of an unplaced device, unless its certificate is denied. Returns `None`
    /// if no certificate is affected.
    pub(super) fn installation_to_place(
        &self,
        device: DeviceId,
        named: Option<Fingerprint>,
    ) -> RuleResult<Option<Fingerprint>> {
        let unknown = unknown_certificates_from(&self.txn, device)?;
        let is_denied = |certificate: Fingerprint| {
            self.denial_of(&Actor::Agent(device), Some(certificate.into())).map(|by| by.is_some())
        };
        let Some(named) = named else {
            // Denied certificates count too, so that a pending change can never pass from the
            // installation that its proposer saw to another one.
            return match unknown.as_slice() {
                [] => Ok(None),
                _ if !is_unplaced(&self.txn, device)? => Ok(None),
                [only] if !has_known_installation(&self.txn, device)? => {
                    Ok((!is_denied(*only)?).then_some(*only))
                }
                _ => Err(Rejection::InstallationRequired.into()),
            };
        };
        let enrolment = enrolment_from(&self.txn, device)?;
        let holder = enrolment.as_ref().and_then(|known| Some((known.holder_of(&named)?.0, known)));
        let is_wrong = match holder {
            _ if unknown.contains(&named) => false,
            // A later installation has replaced the named one.
            Some((holder, known)) => holder != known.installation,
            None if enrolment.as_ref().is_some_and(|known| known.installation == named) => false,
            None if adopted_certificate_from(&self.txn, device)? == Some(named) => false,
            // A device that has not checked in, or whose list is full, can have any certificate.
            // Otherwise a mistyped fingerprint would remove the device from the report.
            None => (1..MAX_UNKNOWN_CERTIFICATES).contains(&unknown.len()),
        };
        if self.meta.restored.is_none() || is_wrong || is_denied(named)? {
            return Err(Rejection::InstallationNotAdoptable.into());
        }
        Ok(Some(holder.map_or(named, |(installation, _)| installation)))
    }

    /// Returns the certificate that is adopted once `installation` is placed. The installation of
    /// the device's enrolment needs no adoption.
    fn adoption_for(
        &self,
        device: DeviceId,
        installation: Fingerprint,
    ) -> Result<Option<Fingerprint>, StoreError> {
        let is_enrolled = enrolment_from(&self.txn, device)?.is_some_and(|known| {
            known.installation == installation || known.is_current(&installation)
        });
        Ok((!is_enrolled).then_some(installation))
    }

    /// Returns true if adding a device to a group may end the need for approvals that a restore has
    /// caused. Until the restore is confirmed, that holds only for a device that is unplaced, so
    /// that lost enrolments can be repeated together with the other changes.
    pub(super) fn ends_approvals(
        &self,
        device: DeviceId,
        named: Option<Fingerprint>,
    ) -> Result<bool, StoreError> {
        if let Some(named) = named
            && self.meta.unconfirmed_restore().is_none()
            && !enrolment_from(&self.txn, device)?.is_some_and(|known| known.lists(&named))
            && !is_placed(&self.txn, device, named)?
        {
            return Ok(true);
        }
        is_unplaced(&self.txn, device)
    }

    /// Returns true if [`Batch::adopt`] would change anything.
    pub(super) fn changes_adoption(
        &self,
        device: DeviceId,
        installation: Option<Fingerprint>,
    ) -> Result<bool, StoreError> {
        let Some(installation) = installation else { return Ok(false) };
        Ok(self.adoption_for(device, installation)? != adopted_certificate_from(&self.txn, device)?
            || !unknown_certificates_from(&self.txn, device)?.is_empty())
    }

    /// Makes `installation` the only one of a device whose unlisted certificate can be renewed.
    /// Another installation that is still in use is recorded again with its next report.
    fn adopt(&mut self, device: DeviceId, installation: Fingerprint) -> Result<(), StoreError> {
        self.remove_unknown_certificates(device)?;
        let Some(adopted) = self.adoption_for(device, installation)? else {
            return self.end_adoption(device);
        };
        let value = Bytes::copy_from_slice(adopted.as_bytes());
        self.txn.put(Table::MarkedDevices, &keys::adopted_certificate(device), value)?;
        if is_placed(&self.txn, device, adopted)? {
            return Ok(());
        }
        let placed = keys::placed_installation(device, &adopted);
        self.txn.put(Table::MarkedDevices, &placed, Bytes::new())?;
        // The installation's first report has left this rotation to the placement.
        if installation_from(&self.txn, device, adopted)?.is_some()
            && let Some(known) = self.device(device)?
        {
            let mut record = self.take_device(known);
            let present = record.volumes.iter().filter(|volume| !volume.gone);
            let present: Vec<_> = present.map(|volume| volume.id).collect();
            self.rotate_inherited_keys(&mut record, adopted, present)?;
            self.put_device(record);
        }
        Ok(())
    }

    /// Removes a device's adoption, because an enrolment has taken its place.
    pub(super) fn end_adoption(&mut self, device: DeviceId) -> Result<(), StoreError> {
        if self.meta.restored.is_none() {
            return Ok(());
        }
        self.txn.remove(Table::MarkedDevices, &keys::adopted_certificate(device))
    }

    fn remove_unknown_certificates(&mut self, device: DeviceId) -> Result<(), StoreError> {
        for certificate in unknown_certificates_from(&self.txn, device)? {
            self.txn
                .remove(Table::MarkedDevices, &keys::unknown_certificate(device, &certificate))?;
        }
        Ok(())
    }

    /// Records that an administrator has chosen a group for a device, and places `installation`.
    /// Until the restore is confirmed, a choice without an installation counts for any certificate
    /// of a device that has no enrolment and has not checked in.
    pub(super) fn place(
        &mut self,
        device: DeviceId,
        installation: Option<Fingerprint>,
    ) -> Result<(), StoreError> {
        let was_marked = self.remove_unplaced_mark(device)?;
        if let Some(installation) = installation {
            return self.adopt(device, installation);
        }
        if let Some(restored) = self.meta.unconfirmed_restore()
            && !was_marked
            && !has_known_installation(&self.txn, device)?
        {
            let index = keys::sequence(restored.index);
            self.txn.put(Table::MarkedDevices, &keys::placed_device(device), index)?;
        }
        Ok(())
    }

    /// Removes the placement records of a device that is being deleted.
    pub(super) fn delete_placement(&mut self, device: DeviceId) -> Result<(), StoreError> {
        self.remove_unplaced_mark(device)?;
        self.remove_unknown_certificates(device)?;
        self.end_adoption(device)?;
        // Only administrators create these records, so their number is small.
        let prefix = keys::placed_device(device);
        let placed = self.txn.range(Table::MarkedDevices, &prefix, &[], usize::MAX)?;
        placed.iter().try_for_each(|(key, _)| self.txn.remove(Table::MarkedDevices, key))
    }

    /// Removes the mark of an unplaced device, and returns whether the device had it.
    fn remove_unplaced_mark(&mut self, device: DeviceId) -> Result<bool, StoreError> {
        let was_marked = is_unplaced(&self.txn, device)?;
        if was_marked && let Some(restored) = &mut self.meta.restored {
            restored.unplaced = restored.unplaced.saturating_sub(1);
            self.txn.remove(Table::MarkedDevices, &keys::unplaced_device(device))?;
        }
        Ok(was_marked)
    }
}
