//! Commands for portal sessions and self-service recovery.

use holdfast_core::domain::{Actor, GroupName, ProtectorId, Reason, Text, User, UserCertificate};

/// A command that creates or renews a portal session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeepSession {
    /// The number of the session to renew, or 0 for a new session, whose number is the log index of
    /// this command.
    pub number: u64,
    /// The hash of the session secret. Only the user's browser knows the secret itself.
    pub digest: [u8; 32],
    /// The user's accounts, as asserted by the identity provider.
    pub accounts: Vec<User>,
}

/// A command that counts a password before it is sent to a domain controller. The limit and the
/// window come from the domain's lockout policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginAttempt {
    /// The account, identified by its SID, so that all spellings of its name share one count.
    pub login: Actor,
    /// Whether the password was entered at the self-service port.
    pub is_self_service: bool,
    /// Maximum number of attempts at that port without a successful login.
    pub limit: u32,
    /// Number of wrong passwords that the domain controller has counted.
    pub domain_count: u32,
    /// Maximum number of wrong passwords from all sources that does not lock the account.
    pub domain_limit: u32,
    /// The part of `domain_limit` that only the internal port may use.
    pub reserve: u32,
    /// Time after the last counted attempt at which a count starts again, in milliseconds.
    pub window_ms: u64,
}

/// A command that stores a login link, whose number is the log index of this command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateLoginLink {
    /// The hash of the link's secret. Only the user's command line knows the secret itself.
    pub digest: [u8; 32],
    /// The actor's certificate, as verified by the node that received the request.
    pub certificate: UserCertificate,
}

/// A command that exchanges a login link for a portal session, whose number is the log index of
/// this command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UseLoginLink {
    /// The number of the link.
    pub number: u64,
    /// The hash of the link's secret.
    pub digest: [u8; 32],
    /// The hash of the new session's secret.
    pub session_digest: [u8; 32],
}

/// A command that requests the self-service disclosure of a key of the actor's own device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscloseOwn {
    pub protector: ProtectorId,
    pub reason: Reason,
    /// The user's accounts, as asserted by the identity provider. Like the actor, they are verified
    /// by the node that received the request.
    pub accounts: Vec<User>,
    /// The device groups that are excluded from self-service, whose users must ask the help desk.
    /// This comes from the configuration, like the mapping of provider groups to roles.
    pub without: Vec<GroupName>,
    /// The domains in `self_service.claims`, which decide whose a name without a domain is.
    pub domains: Vec<Text>,
}
