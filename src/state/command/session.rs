//! Commands about who is logged in at the portal, and about people whose own computer is locked.

use holdfast_core::domain::{GroupName, ProtectorId, Reason, User};

/// Keeps a person logged in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeepSession {
    /// The session that goes on; 0 for a new one, whose number is the log index of this command.
    pub number: u64,
    /// What its secret hashes to. The secret itself is known to the person's browser alone.
    pub digest: [u8; 32],
    /// Accounts that the provider says are theirs.
    pub accounts: Vec<User>,
}

/// Permits somebody a key of their own device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscloseOwn {
    /// The key's id.
    pub protector: ProtectorId,
    /// Why.
    pub reason: Reason,
    /// Accounts that the provider says are theirs. Proven like the actor, by the node that took the request.
    pub accounts: Vec<User>,
    /// Groups of devices whose users have to ask the help desk: configuration, like the roles of a provider's groups.
    pub without: Vec<GroupName>,
}
