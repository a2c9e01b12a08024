//! Stored records of portal sessions.

use holdfast_core::domain::{Actor, LoginClaims, Timestamp, User, UserCertificate, limits};

use crate::LoginAttempt;

/// A user's login session at the portal, or a login link that can be exchanged for one.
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
    /// The certificate that created the login link; `None` for any other login.
    pub certificate: Option<UserCertificate>,
    /// Whether the record is a login link that has not been used. An unused link is not a session.
    pub is_unused_link: bool,
    /// Whether the user has changed the settings of the login since the last check.
    pub has_changed_login: bool,
}

impl Session {
    /// Returns the time at which the session expires at the latest.
    pub const fn ends_at(&self) -> Timestamp {
        let ttl_ms =
            if self.is_unused_link { limits::LOGIN_LINK_TTL_MS } else { limits::MAX_SESSION_MS };
        Timestamp::from_millis(self.begun_at.as_millis().saturating_add(ttl_ms))
    }
}

/// The passwords that were tried for an Active Directory account since its last successful login.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LoginAttempts {
    pub(crate) internal: AttemptCounter,
    pub(crate) self_service: AttemptCounter,
    /// The attempts at both ports. As in the domain, an attempt at either port extends the period
    /// for which all earlier attempts stay counted. The domain controller's own count is not
    /// enough, because it omits the attempts that are in flight and those that other controllers
    /// have received.
    pub(crate) domain: AttemptCounter,
    /// The time until which an administrator's unlock lets the self-service port use the reserve
    /// of the internal port, except for one attempt.
    pub(crate) unlocked_until: Timestamp,
}

/// A count of login attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct AttemptCounter {
    pub(crate) count: u32,
    /// The time at which the count starts again.
    pub(crate) until: Timestamp,
}

impl AttemptCounter {
    fn count_at(self, now: Timestamp) -> u32 {
        if now < self.until { self.count } else { 0 }
    }
}

impl LoginAttempts {
    /// Returns the counts with one more attempt, or `None` if a limit forbids the attempt.
    pub(crate) fn try_add_attempt(
        mut self,
        attempt: &LoginAttempt,
        now: Timestamp,
    ) -> Option<Self> {
        // `reserve` is the number of the domain's attempts that this port must leave for the
        // internal port.
        let (port, reserve) = if !attempt.is_self_service {
            (&mut self.internal, 0)
        } else if now < self.unlocked_until {
            (&mut self.self_service, 1)
        } else {
            (&mut self.self_service, attempt.reserve)
        };

        let port_count = port.count_at(now);
        let domain_count = self.domain.count_at(now).max(attempt.domain_count);
        if port_count >= attempt.limit
            || domain_count >= attempt.domain_limit.saturating_sub(reserve)
        {
            return None;
        }

        let until = Timestamp::from_millis(now.as_millis().saturating_add(attempt.window_ms));
        *port = AttemptCounter { count: port_count + 1, until };
        self.domain = AttemptCounter { count: domain_count + 1, until };

        Some(self)
    }
}
