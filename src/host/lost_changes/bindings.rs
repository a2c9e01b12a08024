//! What the lost audit records mean for the bindings of network unlock.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{
    AuditAction, AuditOutcome, AuditRecord, BindingId, Detail, DeviceId, KeyVersion,
};
use holdfast_state::{NetworkBinding, Store, StoreError, query};
use serde::Serialize;

/// A binding with the device that it belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeviceBinding {
    pub(super) device: DeviceId,
    pub(super) id: BindingId,
}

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
    /// The bindings that devices still use, but for which the restored cluster will not answer,
    /// because it lacks them or has to revoke them.
    unanswered: BTreeSet<DeviceBinding>,
}

impl LostBindings {
    /// Processes the next lost record, and returns the bindings of the restored state that have to
    /// be revoked because of that record.
    pub(super) fn process_record(
        &mut self,
        state: &impl Store,
        record: &AuditRecord,
    ) -> Result<Vec<DeviceBinding>, StoreError> {
        Ok(match (record.action, record.device, binding_of(record)) {
            (AuditAction::BindingCreate, _, Some(binding)) => {
                self.unanswered.insert(binding);
                Vec::new()
            }
            (AuditAction::BindingRevoke, _, Some(target)) => {
                self.unanswered.remove(&target);
                self.select_unlisted(state, target.device, |binding| binding.key.id == target.id)?
            }
            // A disclosure makes the volume's bindings expire. That expiry is lost and no command
            // can set one, so the bindings are revoked instead. For an imported key, the bindings
            // of all volumes are revoked, because the record's volume id is not the id that the
            // agent uses.
            (AuditAction::Disclose, Some(device), _) => {
                let volume =
                    if record.version == KeyVersion::IMPORTED { None } else { record.volume };
                let exposed_bindings = self.select_unlisted(state, device, |binding| {
                    binding.expires_at.is_none() && volume.is_none_or(|id| id == binding.key.volume)
                })?;
                self.unanswered.extend(&exposed_bindings);
                exposed_bindings
            }
            _ => Vec::new(),
        })
    }

    /// Returns the bindings of a restored device that match `is_selected`, and marks them as
    /// listed. Bindings that are already revoked or listed are left out.
    fn select_unlisted(
        &mut self,
        state: &impl Store,
        device: DeviceId,
        is_selected: impl Fn(&NetworkBinding) -> bool,
    ) -> Result<Vec<DeviceBinding>, StoreError> {
        let mut selection = Vec::new();
        for binding in query::bindings(state, device)? {
            if binding.revoked_at.is_some() || !is_selected(&binding) {
                continue;
            }

            let device_binding = DeviceBinding { device, id: binding.key.id };
            if self.listed.insert(device_binding) {
                selection.push(device_binding);
            }
        }

        Ok(selection)
    }

    /// Returns the devices whose next boot will stop at the unlock prompt, unless their agents
    /// create a new binding first.
    pub(super) fn attended_boots(
        self,
        state: &impl Store,
    ) -> Result<Vec<AttendedBoot>, StoreError> {
        let mut by_device = BTreeMap::<_, Vec<_>>::new();
        for DeviceBinding { device, id } in self.unanswered {
            by_device.entry(device).or_default().push(id.to_string());
        }

        let mut boots = Vec::new();
        for (device_id, bindings) in by_device {
            let host_name = query::device(state, device_id)?
                .map(|device| device.host_name.to_string())
                .unwrap_or_default();
            boots.push(AttendedBoot { device_id, host_name, bindings });
        }

        Ok(boots)
    }
}

/// Returns the binding that a record names.
fn binding_of(record: &AuditRecord) -> Option<DeviceBinding> {
    let id = record.details.get(Detail::Binding)?.parse().ok()?;
    Some(DeviceBinding { device: record.device?, id })
}

/// Returns true if the record is that of a created or revoked binding, whatever its actor.
pub(super) fn changes_bindings(record: &AuditRecord) -> bool {
    matches!(record.action, AuditAction::BindingCreate | AuditAction::BindingRevoke)
        && record.outcome == AuditOutcome::Ok
}
