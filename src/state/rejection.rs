//! Why the state machine says no.

use std::fmt;

use holdfast_core::domain::{
    Actor, ApprovalId, AuditAction, Epoch, KeyVersion, QuotaScope, Timestamp, denied_words,
    withdrawn_words,
};

/// What a rejection means to whoever asked. The transport makes its codes and details of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionKind {
    /// They may not do it.
    Permission,
    /// There is no such thing.
    NotFound,
    /// There is one already.
    Exists,
    /// The state of this subject is another than it would have to be.
    Precondition(&'static str),
    /// This field of the request is at fault.
    Field(&'static str),
    /// There is no room for more of these.
    Limit(&'static str),
}

/// The table of all rejections, a row each: text, variant, reason in UPPER_SNAKE, kind, and the facts that go with it. The codec
/// makes the stored form of the same rows: the variant and its fields have the same names in store.proto.
macro_rules! rejections {
    ($(
        $(#[$meta:meta])*
        $variant:ident $(($value:ident: $type:ty))?
        $({ $($(#[$doc:meta])* $field:ident: $its:ty),+ $(,)? })?
        => $reason:expr, $kind:expr $(, $name:literal: $fact:expr)*;
    )+) => {
        /// Why the state machine refused. Deterministic; the same on every node.
        #[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
        pub enum Rejection {$(
            $(#[$meta])* $variant $(($type))? $({ $($(#[$doc])* $field: $its),+ })?,
        )+}

        #[allow(unused_variables, reason = "few rows need what their variant holds")]
        impl Rejection {
            /// The reason in UPPER_SNAKE, as audit records and `google.rpc.ErrorInfo` carry it.
            pub const fn reason(&self) -> &'static str {
                match self {$(
                    Self::$variant $(($value))? $({ $($field),+ })? => $reason,
                )+}
            }

            /// What it means to whoever asked.
            pub const fn kind(&self) -> RejectionKind {
                use RejectionKind::{Exists, Field, Limit, NotFound, Permission, Precondition};
                match self {$(
                    Self::$variant $(($value))? $({ $($field),+ })? => $kind,
                )+}
            }

            /// What a program may want to know of it, by name. Times are milliseconds since the Unix epoch.
            pub fn facts(&self) -> Vec<(&'static str, String)> {
                match self {$(
                    Self::$variant $(($value))? $({ $($field),+ })? => {
                        vec![$(($name, $fact.to_string())),*]
                    }
                )+}
            }
        }

        #[cfg(any(test, feature = "testing"))]
        impl Rejection {
            /// One of each variant.
            pub fn one_of_each() -> Vec<Self> {
                use samples::Sample;
                vec![$(
                    Self::$variant $((<$type>::sample()))? $({ $($field: <$its>::sample()),+ })?
                ),+]
            }
        }

        macro_rules! stored_rejection {
            () => {
                choice! { Rejection = rejection::Why in Rejection.why {$(
                    $variant $(($value))? $({ $($field: $field),+ } as $variant)? = $variant
                ),+} }
            };
        }
        pub(super) use stored_rejection;
    };
}

rejections! {
    /// The keyring was already made.
    #[error("the cluster is already initialised")]
    AlreadyBootstrapped => "ALREADY_BOOTSTRAPPED", Precondition("cluster");
    /// The keyring was not made yet.
    #[error("the cluster is not initialised")]
    NotBootstrapped => "NOT_BOOTSTRAPPED", Precondition("cluster");
    /// The actor has no grant for this, or is no actor who may do it.
    #[error("{actor} may not {action}")]
    NotGranted {
        /// Who.
        actor: Actor,
        /// What.
        action: AuditAction,
    } => "NOT_GRANTED", Permission;
    /// An agent wrote or named a device that is not its own.
    #[error("the device is not the caller's own")]
    ForeignDevice => "FOREIGN_DEVICE", Permission;
    /// The protector id already belongs to a volume of another device, or another volume.
    #[error("the key id belongs to another volume")]
    ForeignVolume => "FOREIGN_VOLUME", Precondition("protector_id");
    /// The volume's key version is another one.
    #[error("the volume's key version is {current}, not {expected}")]
    StaleVersion {
        /// What the client expected.
        expected: KeyVersion,
        /// What it is.
        current: KeyVersion,
    } => "STALE_VERSION", Precondition("expected_version"),
        "expected_version": expected, "current_version": current;
    /// No such epoch.
    #[error("the escrow key has no epoch {0}")]
    UnknownEpoch(epoch: Epoch) => "UNKNOWN_EPOCH", Precondition("sealed_key.epoch");
    /// No such device.
    #[error("no such device")]
    UnknownDevice => "UNKNOWN_DEVICE", NotFound;
    /// No such volume of the device.
    #[error("no such volume")]
    UnknownVolume => "UNKNOWN_VOLUME", NotFound;
    /// No such key.
    #[error("no such key")]
    UnknownKey => "UNKNOWN_KEY", NotFound;
    /// The request id was used by the caller for something else.
    #[error("the request id was used for another request")]
    RequestIdReused => "REQUEST_ID_REUSED", Exists;
    /// A report lists more volumes than allowed, or the device would have keys of more.
    #[error("volumes: {0} are too many; a device may report 64 at once, and have keys of 64")]
    TooManyVolumes(count: usize) => "TOO_MANY_VOLUMES", Limit("volumes");
    /// More users were named than a device may have.
    #[error("{0} users are named, more than a device may have")]
    TooManyUsers(count: usize) => "TOO_MANY_USERS", Field("users");
    /// Help-desk must name the user, with the domain.
    #[error(
        "help-desk must name the user that the key is for, and the user's domain: DOMAIN\\NAME, or NAME@DOMAIN; the domain of a local user is the machine's name"
    )]
    UserRequired => "USER_REQUIRED", Field("user");
    /// Too many keys were disclosed.
    #[error(
        "the quota of {limit} {scope} is used up; wait, or ask for an approval (`holdfast approval request`)"
    )]
    QuotaExceeded {
        /// What it is counted over.
        scope: QuotaScope,
        /// The quota.
        limit: u32,
        /// When there is room again.
        until: Timestamp,
    } => "QUOTA_EXCEEDED", Limit("disclosures"),
        "scope": scope.as_str(), "limit": limit, "until_ms": until;
    /// The last administrator can't be removed.
    #[error("the last administrator can't be removed")]
    LastAdministrator => "LAST_ADMINISTRATOR", Precondition("operator");
    /// The actor, or the certificate that it came with, is on the deny-list.
    #[error(fmt = denied)]
    CertificateDenied(actor: Actor) => "CERTIFICATE_DENIED", Permission;
    /// The deny-list is full.
    #[error("the deny-list has {0} entries, the maximum: allow again what has expired")]
    TooManyDenials(count: u64) => "TOO_MANY_DENIALS", Limit("denials");
    /// A new server was to get the id of a present or former member.
    #[error("this node id belongs or belonged to a member; the next unused id is {0}")]
    NodeIdUsed(unused: u64) => "NODE_ID_USED", Field("node_id");
    /// With one more node denied there might be no quorum left, and nobody could allow anything again.
    #[error(
        "no more nodes can be denied, since a quorum has to be left: remove the denied one from the cluster first"
    )]
    TooManyNodesDenied => "TOO_MANY_NODES_DENIED", Precondition("subject");
    /// A disclosure was asked for again with the same request id, but too late for its answer to be given again.
    #[error("the disclosure was repeated too late; send it with a new request id")]
    RepeatTooLate => "REPEAT_TOO_LATE", Precondition("request_id");
    /// An operator sealed the cluster.
    #[error(
        "the cluster was sealed by an operator: no key is opened before it is unsealed (`holdfast operator unseal`)"
    )]
    Sealed => "CLUSTER_SEALED", Precondition("cluster");
    /// The cluster was sealed again while it was being unsealed.
    #[error("the cluster was sealed again meanwhile; `holdfast operator status` says why")]
    SealedAgain => "SEALED_AGAIN", Precondition("cluster");
    /// The cluster was restored, and nobody has confirmed yet that what was undone by that was repeated.
    #[error(
        "the cluster was restored from a backup: repeat the denials (`holdfast cert deny`), revoked roles (`holdfast grant remove`) and seals since then, \
         and confirm that by `holdfast cluster confirm-restore`"
    )]
    RestoreUnconfirmed(state_time: Timestamp) => "RESTORE_UNCONFIRMED", Precondition("cluster"), "state_time_ms": state_time;
    /// The keyring is another one than the command was made for: somebody else changed it at the same time.
    #[error(
        "the keyring was changed at the same time; check it (`holdfast operator status`), and start again"
    )]
    KeyringChanged => "KEYRING_CHANGED", Precondition("keyring");
    /// There is no such enrolment token, or its secret is another one.
    #[error("no such enrolment token")]
    UnknownToken => "UNKNOWN_TOKEN", NotFound;
    /// The enrolment token is not valid any more.
    #[error("the enrolment token has expired")]
    TokenExpired(at: Timestamp) => "TOKEN_EXPIRED", Permission, "expired_ms": at;
    /// As many devices have enrolled with the token as may.
    #[error("the enrolment token is used up")]
    TokenUsed => "TOKEN_USED", Permission;
    /// An administrator revoked the token.
    #[error("the enrolment token was revoked")]
    TokenRevoked => "TOKEN_REVOKED", Permission;
    /// The token is for another device.
    #[error("the enrolment token is for another device")]
    TokenForeignDevice => "TOKEN_FOREIGN_DEVICE", Permission;
    /// There is a token of this id.
    #[error("an enrolment token with this id exists already")]
    TokenExists => "TOKEN_EXISTS", Exists;
    /// There are too many tokens, none of which has expired or was revoked.
    #[error("there are {0} enrolment tokens, the maximum: revoke those that are not needed")]
    TooManyTokens(count: u64) => "TOO_MANY_TOKENS", Limit("tokens");
    /// The certificate is not old enough to be renewed.
    #[error("the certificate can only be renewed in the last third of its life")]
    RenewalTooEarly(from: Timestamp) => "RENEWAL_TOO_EARLY", Precondition("certificate"),
        "from_ms": from;
    /// A CA of devices was to be made with another number than the next one.
    #[error("the next agent CA is number {0}")]
    AgentCaNumber(next: u32) => "AGENT_CA_NUMBER", Precondition("number"), "next_number": next;
    /// So many CAs of devices are good, and no more may be.
    #[error("there are {0} valid agent CAs, the maximum: first withdraw one that no device needs any more")]
    TooManyAgentCas(good: u32) => "TOO_MANY_AGENT_CAS", Limit("agent-cas");
    /// There is no such CA of devices.
    #[error("there is no agent CA {0}")]
    UnknownAgentCa(number: u32) => "UNKNOWN_AGENT_CA", Precondition("agent-ca");
    /// The CA that signed the device's certificate was withdrawn.
    #[error(fmt = withdrawn)]
    AgentCaWithdrawn(number: u32) => "AGENT_CA_WITHDRAWN", Permission;
    /// Without this CA devices could get no certificates that are good.
    #[error(
        "agent CA {0} is the last one: make the next one first (`holdfast agent-ca create --replace`), and let the devices renew"
    )]
    LastAgentCa(number: u32) => "LAST_AGENT_CA", Precondition("agent-ca");
    /// The device would be in more groups than allowed.
    #[error("the device is in {0} groups, the maximum")]
    TooManyGroups(count: usize) => "TOO_MANY_GROUPS", Limit("groups");
    /// There is nothing of this id in the groups of devices that the actor's grants are limited to. It may be elsewhere, or
    /// nowhere: whoever is limited does not learn which.
    #[error("there is nothing with this id in the groups of devices that the grant is limited to")]
    OutsideGroups => "OUTSIDE_GROUPS", Permission;
    /// The device has escrowed a key of the volume itself, which an import must not take the place of.
    #[error("the device has escrowed a key of this volume itself: an older one can't be imported")]
    EscrowedByDevice => "ESCROWED_BY_DEVICE", Precondition("volume_id");
    /// One of the two devices is not what it should be.
    #[error(
        "only a device that an import knows by its name can be joined, and only with one that has reported: see `holdfast device join`"
    )]
    NotJoinable => "NOT_JOINABLE", Precondition("imported_id");
    /// The device is under dual control: its keys take another person's approval.
    #[error(
        "the device is under dual control: ask for an approval (`holdfast approval request`), then disclose with it"
    )]
    ApprovalRequired => "APPROVAL_REQUIRED", Precondition("approval_id");
    /// There is no such request for approval.
    #[error("there is no request for approval {0}")]
    UnknownApproval(id: ApprovalId) => "UNKNOWN_APPROVAL", NotFound;
    /// The cluster did not give the device the certificate that it renews.
    #[error(
        "the cluster did not issue the certificate that this device uses; enrol the device again"
    )]
    UnknownCertificate => "UNKNOWN_CERTIFICATE", Permission;
    /// Several machines go by the device's id, so that none gets another certificate for it.
    #[error(
        "several machines use this device id, because their firmware has the same UUID: this one needs an id of its own"
    )]
    DeviceIdShared => "DEVICE_ID_SHARED", Precondition("device_id");
    /// The machine wants an id of its own that is another one's, or a second one.
    #[error("another machine uses that device id already, or it is reserved for imported keys")]
    DeviceIdTaken => "DEVICE_ID_TAKEN", Precondition("device_id");
    /// The approval can't be used, or the request can't be decided on.
    #[error("{0}")]
    ApprovalUnusable(why: Unusable) => why.reason(), why.kind();
    /// The approval, or the time to decide on the request for it, is over.
    #[error("the approval has expired; ask for another one")]
    ApprovalExpired(at: Timestamp) => "APPROVAL_EXPIRED", Precondition("approval_id"),
        "expired_ms": at;
    /// Whoever approved it has lost the role, or is denied.
    #[error("{0}, who approved it, is no longer allowed to approve; ask for another approval")]
    ApproverRevoked(actor: Actor) => "APPROVER_REVOKED", Permission;
    /// There are too many requests for approval that are not over.
    #[error("there are {0} requests for approval, the maximum: decide on some first")]
    TooManyApprovals(count: u64) => "TOO_MANY_APPROVALS", Limit("approvals");
    /// It takes two people, and this is the first one again.
    #[error("a second person has to do this, not the one who asks or asked for it")]
    SecondPersonRequired => "SECOND_PERSON_REQUIRED", Permission;
    /// The policy of disclosures was set by somebody else at the same time.
    #[error("the policy was changed at the same time; check it, and set it again")]
    PolicyChanged(revision: u64) => "POLICY_CHANGED", Precondition("revision"),
        "revision": revision;
    /// There is no mass recovery of this number to confirm or end, or not any more.
    #[error("there is no such mass recovery to confirm or end (`holdfast disclosure status`)")]
    NoMassRecovery => "NO_MASS_RECOVERY", Precondition("mass_recovery");
    /// Quotas are lifted already.
    #[error("a mass recovery is active already; end it first")]
    MassRecoveryOn(until: Timestamp) => "MASS_RECOVERY_ON", Precondition("mass_recovery"),
        "until_ms": until;
    /// No pending change has this number.
    #[error("there is no pending change {0}: it may have been applied or cancelled (`holdfast change list`)")]
    UnknownChange(id: u64) => "UNKNOWN_CHANGE", NotFound;
    /// The maximum number of changes is pending.
    #[error("{0} changes are pending, the maximum: approve or cancel some first (`holdfast change list`)")]
    TooManyChanges(count: usize) => "TOO_MANY_CHANGES", Limit("changes");
    /// An exemption was asked for somebody whom the device has not reported.
    #[error("no device that you answer for has reported this user: an operator names one that they use (--device), and a machine reports them first (`holdfast-agent report`)")]
    UnknownUser => "UNKNOWN_USER", Field("user");
    /// An exemption was refused not long ago.
    #[error("an exemption of this user was refused: only an administrator can approve one now (`holdfast exemption approve`)")]
    ExemptionRefused(until: Timestamp) => "EXEMPTION_REFUSED", Precondition("exemption"),
        "until_ms": until;
    /// There are too many exemptions, none of which is over.
    #[error("there are {0} exemptions, the maximum: refuse those that are not needed")]
    TooManyExemptions(count: u64) => "TOO_MANY_EXEMPTIONS", Limit("exemptions");
    /// One device, or all devices together, have as many undecided requests as they may.
    #[error("the limit of {0} undecided requests for exemptions by devices is reached: ask the help desk to request it (`holdfast exemption request`)")]
    TooManyExemptionRequests(limit: usize) => "TOO_MANY_EXEMPTION_REQUESTS", Limit("exemptions");
    /// The command was written by a newer version.
    #[error("the command can't be read by this version")]
    Unreadable => "UNREADABLE", Precondition("version");
}

fn denied(actor: &Actor, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str(&denied_words(actor))
}

fn withdrawn(agent_ca: &u32, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str(&withdrawn_words(*agent_ca))
}

/// Why an approval can't be used, or a request for one can't be decided on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// It is for another requester, or another key or version of it.
    #[error("the approval is for another requester, or for another key or version of it")]
    Mismatch,
    /// Nobody has decided yet.
    #[error("nobody has approved it yet")]
    Pending,
    /// It was refused.
    #[error("the approval was refused")]
    Denied,
    /// It was used: each is good for one disclosure.
    #[error("the approval was used; ask for another one")]
    Used,
    /// Somebody else decided before.
    #[error("somebody has decided on it already (`holdfast approval list`)")]
    Decided,
}

impl Unusable {
    /// The reason in UPPER_SNAKE.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Mismatch => "APPROVAL_MISMATCH",
            Self::Pending => "APPROVAL_PENDING",
            Self::Denied => "APPROVAL_DENIED",
            Self::Used => "APPROVAL_USED",
            Self::Decided => "APPROVAL_DECIDED",
        }
    }

    /// What it means to whoever asked.
    pub const fn kind(self) -> RejectionKind {
        match self {
            Self::Mismatch | Self::Denied => RejectionKind::Permission,
            Self::Pending | Self::Used | Self::Decided => {
                RejectionKind::Precondition("approval_id")
            }
        }
    }
}

/// What variants hold where a test needs one of each.
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "test support: a panic fails the test")]
mod samples {
    use super::*;
    use holdfast_core::domain::NodeId;

    pub(super) trait Sample {
        fn sample() -> Self;
    }

    macro_rules! samples {
        ($($type:ty = $sample:expr;)+) => {
            $(impl Sample for $type { fn sample() -> Self { $sample } })+
        };
    }

    samples! {
        Actor = Self::Node(NodeId::new(1));
        ApprovalId = Self::after(16);
        AuditAction = Self::Disclose;
        Epoch = Self::new(9);
        KeyVersion = Self::new(1);
        QuotaScope = Self::ClusterHour;
        Timestamp = Self::from_millis(7);
        Unusable = Self::Mismatch;
        u32 = 2;
        u64 = 3;
        usize = 4;
    }
}
