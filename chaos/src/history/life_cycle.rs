//! The life-cycle commands that a history records.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// An administrator's command. Each call has a new request ID, which only the client library knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LifeCycleCommand {
    /// Retires the device.
    Retire(Uuid),
    /// Marks the device as lost.
    MarkLost(Uuid),
    /// Proposes to remove the device's lost mark.
    MarkFound(Uuid),
    /// Places the device under a legal hold.
    Hold(Uuid),
    /// Proposes to lift the device's legal hold.
    LiftHold(Uuid),
    /// Merges the record `old` into the record `new`.
    Merge { old: Uuid, new: Uuid },
    /// Proposes to undo the merge of the device.
    Unmerge(Uuid),
    /// Proposes to assign a user to the device.
    AssignUser(Uuid),
    /// Removes that user from the device.
    RemoveUser(Uuid),
    /// Proposes to erase that user's personal data.
    EraseUser,
    /// Proposes to delete the device.
    Delete(Uuid),
    /// Cancels the scheduled deletion of the device.
    CancelDeletion(Uuid),
    /// The second administrator approves the pending change with this number.
    Approve(u64),
}

impl LifeCycleCommand {
    /// Returns the action of the audit record that the command leaves when it takes effect.
    pub const fn action(self) -> &'static str {
        match self {
            Self::Retire(_) => "device-retire",
            Self::MarkLost(_) => "device-lost",
            Self::MarkFound(_) => "device-found",
            Self::Hold(_) => "hold-place",
            Self::LiftHold(_) => "hold-lift",
            Self::Merge { .. } => "device-merge",
            Self::Unmerge(_) => "device-unmerge",
            Self::AssignUser(_) => "user-assign",
            Self::RemoveUser(_) => "user-remove",
            Self::EraseUser => "user-erase",
            Self::Delete(_) => "deletion-schedule",
            Self::CancelDeletion(_) => "deletion-cancel",
            Self::Approve(_) => "change-approve",
        }
    }
}
