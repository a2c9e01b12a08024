//! Stored records of pending changes.

use holdfast_core::domain::{SettingEdit, Text, Timestamp, limits};

use crate::{Command, CommandBody, StateMeta};

/// A command that loosens a control and is held until a second administrator approves it or its
/// delay has passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// The pending change's number, counted from 1 over the life of the cluster.
    pub id: u64,
    /// The command as it was proposed, including the proposer and the proposer's certificate.
    pub command: Command,
    /// A description of how the pending change loosens a control, for the administrators who
    /// decide on it.
    pub summary: Text,
    /// The time at which the pending change was proposed, by the state's clock.
    pub proposed_at: Timestamp,
}

impl PendingChange {
    /// Returns whether only a second administrator can apply the change, because it leads to the
    /// deletion of keys or of evidence, or changes the clock.
    pub fn needs_approval(&self) -> bool {
        if let CommandBody::EditSettings(edits) = &self.command.body {
            return edits.iter().any(SettingEdit::needs_approval);
        }
        matches!(
            self.command.body,
            CommandBody::DeleteDevice { .. } | CommandBody::EraseUser(_) | CommandBody::AcceptClock
        )
    }

    /// Returns whether the delay has passed, both on the clock and in elapsed time.
    pub fn is_due(&self, meta: &StateMeta) -> bool {
        self.effective_at() <= meta.verified(meta.time, limits::CHANGE_DELAY_MS)
    }

    /// Returns the earliest time at which the change takes effect, or expires if it needs an
    /// approval, unless it is approved or cancelled first.
    pub const fn effective_at(&self) -> Timestamp {
        Timestamp::from_millis(self.proposed_at.as_millis().saturating_add(limits::CHANGE_DELAY_MS))
    }
}
