//! People who are logged in at the portal.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, Role, Timestamp, User, limits};

/// Somebody who is logged in at the portal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// Its number: the log index of the entry that began it.
    pub number: u64,
    /// What its secret hashes to.
    pub digest: [u8; 32],
    /// Who.
    pub person: Actor,
    /// Roles that the provider gave them when it was last asked.
    pub roles: BTreeSet<Role>,
    /// Accounts that it said are theirs.
    pub accounts: Vec<User>,
    /// When they logged in.
    pub begun_at: Timestamp,
    /// When the provider was last asked.
    pub renewed_at: Timestamp,
}

impl Session {
    /// Until when it lasts at most.
    pub const fn ends_at(&self) -> Timestamp {
        Timestamp::from_millis(self.begun_at.as_millis().saturating_add(limits::SESSION_MS))
    }
}
