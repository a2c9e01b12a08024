//! Devices that enrolled or renewed after the backup from which the cluster was restored.
//!
//! Such a device has a valid certificate that the state does not list, and so cannot renew it until
//! an administrator adopts it. Several installations can use one device id, so an adoption is for
//! one certificate.
//!
//! If the device enrolled after the backup, it is also *unplaced*: the group of its enrolment token
//! is lost, and that group may have been under dual control. Its keys therefore need an approval
//! until an administrator adds it to a group. A new enrolment does not end this, because any holder
//! of a token could then choose the group.

use bytes::Bytes;
use holdfast_core::domain::{Actor, AuditAction, AuditCode, AuditOutcome, DeviceId, Fingerprint};

use super::audit_fields::cause;
use super::{Batch, Context, RuleResult};
use crate::query::{
    MAX_UNKNOWN_CERTIFICATES, adopted_certificate_from, enrolment_from, has_known_installation,
    is_unplaced, unknown_certificates_from,
};
use crate::records::keys;
use crate::{Rejection, Store, StoreError, Table};

/// Returns the fingerprint of the device's certificate, if one of the cluster's own CAs signed it.
pub(super) fn cluster_issued_certificate(context: &Context<'_>) -> Option<Fingerprint> {
    let presented = context.command.certificate;
    presented
        .filter(|presented| presented.agent_ca.is_some_and(|ca| ca > 0))
        .map(|presented| presented.fingerprint)
}

impl<S: Store> Batch<'_, S> {
    /// Records the certificate of a device's command if the cluster issued it and a restore has
    /// lost it, and marks the device as unplaced if its enrolment is lost too. A rule calls this
    /// after its checks.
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
        if enrolment.is_some()
            || is_unplaced(&self.txn, device)?
            || self.txn.get(Table::MarkedDevices, &keys::placed_device(device))?.is_some()
        {
            return Ok(());
        }
        self.txn.put(Table::MarkedDevices, &keys::unplaced_device(device), Bytes::new())?;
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
        Ok(Some(named))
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
    pub(super) fn adopt(
        &mut self,
        device: DeviceId,
        installation: Fingerprint,
    ) -> Result<(), StoreError> {
        self.remove_unknown_certificates(device)?;
        let Some(adopted) = self.adoption_for(device, installation)? else {
            return self.end_adoption(device);
        };
        let value = Bytes::copy_from_slice(adopted.as_bytes());
        self.txn.put(Table::MarkedDevices, &keys::adopted_certificate(device), value)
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

    /// Records that an administrator has chosen a group for a device. Until the restore is
    /// confirmed, this also counts for a device that has not checked in yet, so that lost enrolments
    /// can be repeated together with the other changes.
    pub(super) fn place(&mut self, device: DeviceId) -> Result<(), StoreError> {
        let is_expected = self.meta.unconfirmed_restore().is_some()
            && enrolment_from(&self.txn, device)?.is_none();
        if self.remove_unplaced_mark(device)? || is_expected {
            self.txn.put(Table::MarkedDevices, &keys::placed_device(device), Bytes::new())?;
        }
        Ok(())
    }

    /// Removes the placement records of a device that is being deleted.
    pub(super) fn delete_placement(&mut self, device: DeviceId) -> Result<(), StoreError> {
        self.remove_unplaced_mark(device)?;
        self.remove_unknown_certificates(device)?;
        self.end_adoption(device)?;
        self.txn.remove(Table::MarkedDevices, &keys::placed_device(device))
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
