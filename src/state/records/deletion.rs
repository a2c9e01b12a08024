//! Stored records of scheduled and completed deletions.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, DeviceId, Fingerprint, GroupName, ProtectorId, Text, Timestamp,
};

/// The scheduled deletion of a device, of the records that were merged into it, and of their keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deletion {
    pub device: DeviceId,
    /// The administrator who requested the deletion, and its approver if any.
    pub administrators: Vec<Actor>,
    /// The certificate with which the deletion was requested. Its denial cancels the deletion.
    pub certificate: Option<Fingerprint>,
    pub reason: Text,
    /// The start of the waiting period, by the state's clock.
    pub scheduled_at: Timestamp,
    /// The value of `StateMeta::waiting_days` at which the waiting period ends.
    pub due_day: u64,
}

/// The tombstone of a deleted key, which distinguishes deletion from loss. It names no device and
/// no person.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedKey {
    pub protector: ProtectorId,
    pub deleted_at: Timestamp,
    /// The sequence number of the audit record of the deletion.
    pub audit_sequence: u64,
    /// The groups that gave access to the key, and now give access to its tombstone.
    pub groups: BTreeSet<GroupName>,
}
