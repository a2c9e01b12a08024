//! Stored records of portal sessions.

use holdfast_core::domain::{Actor, LoginClaims, Timestamp, User, limits};

/// A user's login session at the portal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The session number: the log index of the entry that created the session.
    pub number: u64,
    /// The hash of the session secret.
    pub digest: [u8; 32],
    /// The logged-in user.
    pub person: Actor,
    /// The user's groups and names at the last check with the identity provider.
    pub claims: LoginClaims,
    /// The user's accounts, as asserted by the identity provider.
    pub accounts: Vec<User>,
    /// Whether the user had a role at the last check. A session without one is short, and a later
    /// grant does not revive it.
    pub has_role: bool,
    /// The time of login.
    pub begun_at: Timestamp,
    /// The time of the last check with the identity provider.
    pub renewed_at: Timestamp,
}

impl Session {
    /// Returns the time at which the session expires at the latest.
    pub const fn ends_at(&self) -> Timestamp {
        Timestamp::from_millis(self.begun_at.as_millis().saturating_add(limits::MAX_SESSION_MS))
    }
}

/// The passwords that were tried for an Active Directory account since its last successful login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoginAttempts {
    pub(crate) count: u32,
    /// The time at which the count starts again.
    pub(crate) until: Timestamp,
}
