//! The one error of the use cases. `grpc::status` maps it to the wire, exhaustively.

use std::time::Duration;

use holdfast_auth::{Denied, IdentityError};
use holdfast_core::crypto::CsrError;
use holdfast_core::domain::{FieldError, NodeId, Timestamp};
use holdfast_replication::raft::RaftError;
use holdfast_state::{Held, Rejection, StoreError};

/// Why a use case gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// Nobody is known to be at the other end.
    #[error("the caller is not known")]
    Unauthenticated(#[from] IdentityError),
    /// A field of the request is not well-formed.
    #[error("a field is not well-formed")]
    Field(#[from] FieldError),
    /// A share of the root key is not one that counts.
    #[error("the share was refused")]
    Share(#[from] Misfit),
    /// The caller may not do this.
    #[error("denied")]
    Denied(#[from] Denied),
    /// The state machine refused; nothing was changed but the audit chain.
    #[error("refused")]
    Rejected(#[from] Rejection),
    /// The command was not applied: it is stored as a pending change. This is an error so that no
    /// client can take it for success.
    #[error(
        "NOT APPLIED YET: this loosens dual control, so it is pending as change {id}. It takes effect when another administrator runs \
         `holdfast change approve {id}`, or at {} unless an administrator runs `holdfast change cancel {id}`",
        utc(.0.effective_at),
        id = .0.id
    )]
    ChangePending(Held),
    /// The device, or the enrolment token, has left as many records as it may for now, or the device has sent as many reports.
    #[error(
        "the limit of records or reports for one device or user is reached (limits.records_per_device); go on in {} s",
        wait.as_secs().saturating_add(1)
    )]
    TooManyRecords {
        /// How long until there is room for the next one.
        wait: Duration,
    },
    /// The consensus gave no answer.
    #[error("no consensus")]
    Raft(#[from] RaftError),
    /// The local state is too old to decide anything by.
    #[error("no contact with a quorum {}", since(*age))]
    NoQuorumContact {
        /// Since when.
        age: Duration,
    },
    /// The node has no unsealed keyring.
    #[error("this node is sealed: {0}")]
    Sealed(String),
    /// The audit chain here is not the one that was signed before.
    #[error("this node's audit chain is not the one that was signed before: {0}")]
    ChainConflict(String),
    /// The members refuse this node, so that it knows nothing of them that is new.
    #[error("this server is shut out of its cluster: {0}")]
    ShutOut(String),
    /// A certificate request is not acceptable.
    #[error("csr: {0}")]
    Csr(#[from] CsrError),
    /// Nobody has made the CA of devices yet.
    #[error(
        "the cluster has no agent CA yet: an administrator makes it with holdfast agent-ca create"
    )]
    NoAgentCa,
    /// The CA of devices signs nothing any more.
    #[error(
        "the cluster's agent CA has expired: an administrator makes the next one with holdfast agent-ca create --replace"
    )]
    AgentCaExpired,
    /// The cluster was not made yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The cluster was already made.
    #[error("the cluster is already initialised")]
    AlreadyInitialised,
    /// There is no such device.
    #[error("no such device")]
    NoSuchDevice,
    /// A node that the request names did not answer as it has to.
    #[error("node {node}: {why}")]
    Member {
        /// The node.
        node: NodeId,
        /// What is wrong, for a person.
        why: String,
    },
    /// What is stored does not open or does not verify.
    #[error("an integrity check failed: {0}")]
    Integrity(String),
    /// The table that reports are made of is being filled.
    #[error("this server has just started and is reading all devices: reports come a moment later")]
    ReportsNotReady,
    /// Others have begun as many exports as there may be.
    #[error(
        "this server makes {} exports already: try another one, or later",
        holdfast_core::domain::limits::EXPORTS
    )]
    TooManyExports,
    /// The local store failed. The node stops.
    #[error("the local store failed")]
    Store(#[from] StoreError),
    /// The state machine gave an answer that does not fit the question: a bug.
    #[error("unexpected: {0}")]
    Unexpected(&'static str),
}

impl ServiceError {
    /// The same for a request that was committed already: of a server that has stopped since, nobody knows it.
    pub(super) fn after_commit(self) -> Self {
        match self {
            Self::Store(StoreError::Closed) => RaftError::OutcomeUnknown.into(),
            other => other,
        }
    }
}

/// What is wrong with a share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfit {
    /// The cluster's root key is not split at all.
    NotSplit,
    /// It is of another cluster.
    OtherCluster,
    /// It is of another splitting of the root key.
    OtherSet,
    /// It was given before.
    Repeated,
    /// It is not what it says.
    Forged,
    /// What all of them give is not the root key that counts.
    OtherRootKey,
    /// There are none, and it takes some.
    SharesNeeded,
}

impl Unfit {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::NotSplit,
        Self::OtherCluster,
        Self::OtherSet,
        Self::Repeated,
        Self::Forged,
        Self::OtherRootKey,
        Self::SharesNeeded,
    ];

    /// In UPPER_SNAKE, for who gave the share and for audit records.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::NotSplit => "ROOT_KEY_NOT_SPLIT",
            Self::OtherCluster => "SHARE_OF_OTHER_CLUSTER",
            Self::OtherSet => "SHARE_OF_OTHER_SET",
            Self::Repeated => "SHARE_REPEATED",
            Self::Forged => "SHARE_FORGED",
            Self::OtherRootKey => "OTHER_ROOT_KEY",
            Self::SharesNeeded => "SHARES_NEEDED",
        }
    }
}

/// Why a share is not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct Misfit {
    /// What is wrong.
    pub unfit: Unfit,
    /// The same for who gave it.
    pub what: String,
}

impl Misfit {
    pub(super) fn new(unfit: Unfit, what: impl Into<String>) -> Self {
        Self { unfit, what: what.into() }
    }
}

/// Formats a time in RFC 3339, to the second.
fn utc(time: Timestamp) -> String {
    let seconds = i64::try_from(time.as_millis() / 1000).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// For a person; [`Duration::MAX`] means that there never was any.
fn since(age: Duration) -> String {
    match age {
        Duration::MAX => "since this server started".to_owned(),
        age => format!("for {:.1} s", age.as_secs_f64()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_without_a_quorum_is_said_in_seconds_or_as_never() {
        let said = |age| ServiceError::NoQuorumContact { age }.to_string();
        let long = Duration::from_nanos(8_084_837_386);
        assert_eq!(said(long), "no contact with a quorum for 8.1 s");
        assert_eq!(said(Duration::MAX), "no contact with a quorum since this server started");
    }
}
