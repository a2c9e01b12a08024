//! Views of scheduled deletions, deleted keys and archived audit records.

use holdfast_proto::v1;
use serde::Serialize;

use crate::console::time;

/// The scheduled deletion of a device.
#[derive(Debug, Serialize)]
pub struct DeletionView {
    pub device_id: String,
    pub host_name: String,
    /// The administrator who requested the deletion, and its approver if any.
    pub administrators: Vec<String>,
    pub reason: String,
    pub scheduled_at_ms: u64,
    /// The earliest time of the deletion, in milliseconds since the Unix epoch.
    pub due_at_ms: u64,
}

impl From<v1::ScheduledDeletion> for DeletionView {
    fn from(deletion: v1::ScheduledDeletion) -> Self {
        Self {
            device_id: deletion.device_id,
            host_name: deletion.host_name,
            administrators: deletion.administrators,
            reason: deletion.reason,
            scheduled_at_ms: deletion.scheduled_at_ms,
            due_at_ms: deletion.due_at_ms,
        }
    }
}

impl DeletionView {
    /// Returns who scheduled the deletion, in words.
    pub fn scheduled_by(&self) -> String {
        self.administrators.join(" and ")
    }

    /// Returns the warning that is shown with the device.
    pub fn warning(&self) -> String {
        format!(
            "WARNING: this device and all its keys will be deleted on {}, as scheduled by {}{}{}",
            time(self.due_at_ms),
            self.scheduled_by(),
            if self.reason.is_empty() { "" } else { ": " },
            self.reason
        )
    }
}

/// A key that was deleted deliberately.
#[derive(Debug, Serialize)]
pub struct DeletedKeyView {
    pub protector_id: String,
    pub deleted_at_ms: u64,
    /// The sequence number of the audit record of the deletion.
    pub audit_sequence: u64,
}

impl From<v1::DeletedKey> for DeletedKeyView {
    fn from(key: v1::DeletedKey) -> Self {
        let v1::DeletedKey { protector_id, deleted_at_ms, audit_sequence } = key;
        Self { protector_id, deleted_at_ms, audit_sequence }
    }
}

impl DeletedKeyView {
    /// Returns the sentence that explains why a search does not find the key.
    pub fn explanation(&self) -> String {
        format!(
            "Key {} was deleted deliberately with its retired device on {} (audit record {}).",
            self.protector_id,
            time(self.deleted_at_ms),
            self.audit_sequence
        )
    }
}

/// Returns the notice that the audit records up to `sequence` are no longer on the servers. Returns
/// `None` if `sequence` is 0, which means that no record is archived.
pub fn archived_notice(sequence: u64) -> Option<String> {
    if sequence == 0 {
        return None;
    }

    Some(format!(
        "audit records 1 to {sequence} are not included: they are archived at the backup location"
    ))
}
