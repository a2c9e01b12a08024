//! Commands for disclosures and the controls that limit them.

use holdfast_core::domain::{
    Actor, ApprovalId, DisclosurePolicy, KeyVersion, ProtectorId, Reason, RequestId, Text, User,
};

use crate::records::KeyRef;

/// A command that requests the disclosure of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disclose {
    pub protector: ProtectorId,
    /// The key version; [`KeyVersion::NONE`] for the newest version with this id.
    pub version: KeyVersion,
    pub reason: Reason,
    /// The user for whom the key is requested.
    pub user: Option<User>,
    /// Ticket number; may be empty.
    pub ticket: Text,
    /// The approval that authorises the disclosure. It is consumed whether or not it was needed.
    pub approval: Option<ApprovalId>,
    /// Whether the key package is requested too. The audit record states it.
    pub with_package: bool,
}

/// A command recording that a key could not be decrypted after its disclosure was audited, and so
/// was not delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DisclosureFailed {
    /// The actor who requested the key.
    pub requester: Actor,
    /// The id of the disclosure request.
    pub request: RequestId,
    pub key: KeyRef,
    /// The sequence number of the disclosure's audit record.
    pub record: u64,
}

/// A command that sets the disclosure policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetDisclosurePolicy {
    /// The policy's revision at the time of the request. It prevents overwriting a concurrent
    /// change unnoticed.
    pub revision: u64,
    pub policy: DisclosurePolicy,
}

/// A command that asks a second person to approve the disclosure of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestApproval {
    pub protector: ProtectorId,
    /// The key version; [`KeyVersion::NONE`] for the newest version with this id.
    pub version: KeyVersion,
    pub reason: Reason,
    /// The user for whom the key is requested.
    pub user: Option<User>,
    /// Ticket number; may be empty.
    pub ticket: Text,
}

/// A command that approves or denies an approval request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecideApproval {
    pub approval: ApprovalId,
    /// True to approve, false to deny.
    pub approve: bool,
    /// The reason for the decision; may be empty.
    pub reason: Text,
}

/// A command that proposes to suspend the disclosure quotas for a limited time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposeMassRecovery {
    /// The duration in milliseconds, counted from the confirmation.
    pub duration_ms: u64,
    pub reason: Text,
}
