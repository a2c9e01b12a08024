//! Stored records of pending changes.

use holdfast_core::domain::{Text, Timestamp, limits};

use crate::Command;

/// A command that waits for a second administrator or for its delay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// The number, counted from 1 over the life of the cluster.
    pub id: u64,
    /// The command as it was proposed, including the proposer and the proposer's certificate.
    pub command: Command,
    /// What the command loosens, for the administrators who decide on it.
    pub summary: Text,
    /// The time of the proposal, by the state's clock.
    pub proposed_at: Timestamp,
}

impl PendingChange {
    /// Returns when the change takes effect unless it is approved or cancelled first.
    pub const fn effective_at(&self) -> Timestamp {
        Timestamp::from_millis(self.proposed_at.as_millis().saturating_add(limits::CHANGE_DELAY_MS))
    }
}
