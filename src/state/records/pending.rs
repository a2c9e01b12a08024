//! Stored records of pending changes.

use holdfast_core::domain::{Actor, Timestamp, limits};

use crate::{Command, Held, StateMeta};

/// A command that has not been applied yet: a proposal that needs a second administrator, or a
/// destructive change during its waiting time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// The pending change's number, counted from 1 over the life of the cluster.
    pub id: u64,
    /// The command as it was proposed, including the proposer and the proposer's certificate.
    pub command: Command,
    /// The time at which the pending change was proposed, by the state's clock.
    pub proposed_at: Timestamp,
    /// The log index at which the pending change was proposed.
    pub proposed_index: u64,
    /// The start of the waiting time; `None` for a proposal.
    pub waiting_since: Option<Timestamp>,
    /// The second administrator of a destructive change that waits; `None` in standard mode.
    pub approver: Option<Actor>,
}

impl PendingChange {
    /// Returns whether the change is a proposal, which expires without a second administrator.
    pub const fn needs_approval(&self) -> bool {
        self.waiting_since.is_none()
    }

    /// Returns whether the proposal has expired, or whether the waiting time has passed both on the
    /// clock and in elapsed time.
    pub fn is_due(&self, meta: &StateMeta) -> bool {
        let now = if self.needs_approval() {
            meta.time
        } else {
            meta.verified_days(meta.time, limits::DESTRUCTION_WAIT_DAYS)
        };
        self.effective_at() <= now
    }

    /// Returns the time at which the proposal expires, or the earliest end of the waiting time.
    pub fn effective_at(&self) -> Timestamp {
        match self.waiting_since {
            Some(since) => since.plus_days(limits::DESTRUCTION_WAIT_DAYS),
            None => self.proposed_at.plus_days(limits::PROPOSAL_TTL_DAYS),
        }
    }

    /// Returns the response to the command that has created or approved the change.
    pub(crate) fn response(&self, replaced: Vec<u64>) -> Held {
        let effective_at = self.effective_at();
        let needs_approval = self.needs_approval();
        Held { id: self.id, effective_at, needs_approval, replaced }
    }
}
