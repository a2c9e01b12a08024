//! Commands for disclosures and the controls that limit them.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, ApprovalId, DisclosurePolicy, FieldError, KeyVersion, ProtectorId, Reason, RequestId,
    Text, User,
};

use crate::records::{KeyRef, Person};

/// A command that requests the disclosure of a key, and of the other keys that the same boot needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disclose {
    pub protector: ProtectorId,
    /// The version of the key to disclose; [`KeyVersion::NONE`] for the newest version with this
    /// id.
    pub version: KeyVersion,
    pub reason: Reason,
    /// The user for whom the key is requested.
    pub user: Option<User>,
    /// The help-desk ticket number of the disclosure; may be empty.
    pub ticket: Text,
    /// The approval that authorises the disclosure. It is consumed whether or not it was needed.
    pub approval: Option<ApprovalId>,
    /// Whether the key package is to be disclosed with the key. The audit record states it.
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
    /// The disclosure policy's revision at the time of the request. It prevents overwriting a
    /// concurrent change unnoticed.
    pub revision: u64,
    pub policy: DisclosurePolicy,
}

/// A command that asks a second person to approve one disclosure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestApproval {
    pub protector: ProtectorId,
    /// The version of the key whose disclosure is to be approved; [`KeyVersion::NONE`] for the
    /// newest version with this id.
    pub version: KeyVersion,
    pub reason: Reason,
    /// The user for whom the key is requested.
    pub user: Option<User>,
    /// The help-desk ticket number of the approval request; may be empty.
    pub ticket: Text,
}

/// A command that approves or denies a request to disclose a key under dual control.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecideApproval {
    pub approval: ApprovalId,
    /// True to approve the disclosure request, false to deny it.
    pub approve: bool,
    /// Whether the command applies only to an undecided request. It is set if the decider saw the
    /// request undecided, so that a denial does not revoke an approval given in the meantime.
    pub only_if_waiting: bool,
    /// The reason for approving or denying the disclosure request; may be empty.
    pub reason: Text,
}

/// A command that suspends the disclosure quotas for a limited time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartMassRecovery {
    /// How long the mass recovery suspends the quotas, in milliseconds.
    pub duration_ms: u64,
    pub reason: Text,
}

/// A command that grants the administrator role, with the root key as the second administrator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Appointment {
    /// The credential that receives the role.
    pub administrator: Actor,
    /// All credentials of that person; empty to create no link.
    pub link: BTreeSet<Actor>,
    /// The check value that the proposing node has derived from the key that the caller supplied.
    pub root_check: [u8; 32],
}

impl Appointment {
    /// Checks that the new administrator is a person, and that the link, if any, is theirs.
    ///
    /// # Errors
    /// Fails for a link of other credentials, and as [`Person::check`] does.
    pub fn check(&self) -> Result<(), FieldError> {
        if !self.administrator.is_operator() {
            return Err(FieldError::new("administrator", "must be a certificate or a login"));
        }

        if self.link.is_empty() {
            return Ok(());
        }

        if !self.link.contains(&self.administrator) {
            return Err(FieldError::new("link", "must include the new administrator"));
        }
        Person::check(&self.link).map_err(|error| FieldError::new("link", error.problem))
    }
}
