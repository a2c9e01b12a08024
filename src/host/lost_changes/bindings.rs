//! What the lost audit records mean for the bindings of network unlock.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{
    AuditAction, AuditOutcome, AuditRecord, BindingId, Detail, DeviceId, KeyVersion,
};
use holdfast_state::{NetworkBinding, Store, StoreError, query};
use serde::Serialize;

/// A binding with the device that it belongs to.
pub(super) type DeviceBinding = (DeviceId, BindingId);

/// A device that uses bindings for which the restored cluster will not answer.
#[derive(Debug, Serialize)]
pub(super) struct AttendedBoot {
    pub(super) device_id: DeviceId,
    /// The host name in the backup; empty if the backup lacks the device.
    pub(super) host_name: String,
    pub(super) bindings: Vec<String>,
}

/// The effect of the lost records so far.
#[derive(Default)]
pub(super) struct LostBindings {
    /// The restored bindings whose revocation is already among the changes to repeat.
    listed: BTreeSet<DeviceBinding>,
    /// The bindings that were still in use, and that the restored cluster lacks or has to revoke.
    unanswered: BTreeSet<DeviceBinding>,
}

impl LostBindings {
    /// Notes the next lost record, and returns the restored bindings to revoke because of it.
    pub(super) fn note(
        &mut self,
        state: &impl Store,
        record: &AuditRecord,
    ) -> Result<Vec<DeviceBinding>, StoreError> {
        Ok(match (record.action, record.device, binding_of(record)) {
            (AuditAction::BindingCreate, _, Some(binding)) => {
                self.unanswered.insert(binding);
                Vec::new()
            }
            (AuditAction::BindingRevoke, _, Some((device, id))) => {
                self.unanswered.remove(&(device, id));
                self.list(state, device, |binding| binding.key.id == id)?
            }
            // The expiry that the disclosure has set is lost, and no command sets one. An imported
            // key does not have the id that the agent gives its volume.
            (AuditAction::Disclose, Some(device), _) => {
                let volume = record.volume.filter(|_| record.version != KeyVersion::IMPORTED);
                let exposed = self.list(state, device, |binding| {
                    binding.expires_at.is_none() && volume.is_none_or(|id| id == binding.key.volume)
                })?;
                self.unanswered.extend(&exposed);
                exposed
            }
            _ => Vec::new(),
        })
    }

    /// Returns the selected bindings of a restored device, except those revoked or listed before.
    fn list(
        &mut self,
        state: &impl Store,
        device: DeviceId,
        is_selected: impl Fn(&NetworkBinding) -> bool,
    ) -> Result<Vec<DeviceBinding>, StoreError> {
        let bindings = query::bindings(state, device)?.into_iter();
        let selected =
            bindings.filter(|binding| binding.revoked_at.is_none() && is_selected(binding));
        Ok(selected
            .map(|binding| (device, binding.key.id))
            .filter(|binding| self.listed.insert(*binding))
            .collect())
    }

    /// Returns the devices that stop at the prompt unless their agents bind again first.
    pub(super) fn attended_boots(
        self,
        state: &impl Store,
    ) -> Result<Vec<AttendedBoot>, StoreError> {
        let mut by_device = BTreeMap::<_, Vec<_>>::new();
        for (device, id) in self.unanswered {
            by_device.entry(device).or_default().push(id.to_string());
        }

        let describe = |(device_id, bindings)| {
            let name = query::device(state, device_id)?.map(|device| device.host_name.to_string());
            Ok(AttendedBoot { device_id, host_name: name.unwrap_or_default(), bindings })
        };
        by_device.into_iter().map(describe).collect()
    }
}

/// Returns the binding that a record names.
fn binding_of(record: &AuditRecord) -> Option<DeviceBinding> {
    record.device.zip(record.details.get(Detail::Binding)?.parse().ok())
}

/// Returns true if the record is that of a created or revoked binding, whatever its actor.
pub(super) fn changes_bindings(record: &AuditRecord) -> bool {
    matches!(record.action, AuditAction::BindingCreate | AuditAction::BindingRevoke)
        && record.outcome == AuditOutcome::Ok
}
