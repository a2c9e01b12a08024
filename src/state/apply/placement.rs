//! Unplaced devices: devices that enrolled after the backup from which the cluster was restored.
//!
//! Such a device has a valid certificate, but the group of its enrolment token is lost, and that
//! group may have been under dual control. Its keys therefore need an approval until an
//! administrator adds it to a group. A new enrolment does not end this, because any holder of a
//! token could then choose the group.

use bytes::Bytes;
use holdfast_core::domain::{AuditAction, AuditCode, AuditOutcome, DeviceId};

use super::audit_fields::cause;
use super::enrolment::cluster_issued_certificate;
use super::{Batch, Context};
use crate::query::{enrolment_from, is_unplaced};
use crate::records::keys;
use crate::{Store, StoreError, Table};

impl<S: Store> Batch<'_, S> {
    /// Marks the device that sent a command as unplaced if the cluster issued its certificate and a
    /// restore has lost its enrolment. A rule calls this after its checks.
    pub(super) fn mark_if_unknown(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
    ) -> Result<(), StoreError> {
        if self.meta.restored.is_none()
            || cluster_issued_certificate(context).is_none()
            || enrolment_from(&self.txn, device)?.is_some()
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
