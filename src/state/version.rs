//! The state version, which determines what may be written during a rolling upgrade.

use std::fmt;

use super::{CommandBody, StoreError};

/// The version of the replicated state. It determines which commands and fields may be written, and
/// is raised by one when all members support the next version (docs/decisions, "The state has a
/// version").
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion(u32);

impl StateVersion {
    /// The state version of the first release.
    pub const FIRST: Self = Self(1);
    /// The newest version that this program supports. After a release, any change to the effect of
    /// a log entry on the state (a command, a field, an enum value, a limit, a rule, or a text in a
    /// record) must raise this by one, keep the old behaviour while the state has an older version,
    /// and list new commands in [`CommandBody::required_version`].
    pub const NEWEST: Self = Self::FIRST;

    /// Creates a state version from its number. 0, the value of an absent field, means the first
    /// version.
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// Returns the version number, which starts at 1.
    pub const fn get(self) -> u32 {
        self.0
    }

    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Checks that a program that supports versions up to `supported` can use a state of this
    /// version.
    ///
    /// # Errors
    /// Returns [`StoreError::NewerState`], which names the required version.
    pub fn check(self, supported: Self) -> Result<(), StoreError> {
        if self > supported {
            Err(StoreError::NewerState { needs: self, knows: supported })
        } else {
            Ok(())
        }
    }

    /// Returns the number that represents this state version in a protobuf field. The first version
    /// is stored as 0, which omits the field.
    pub(super) const fn stored(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }
}

impl Default for StateVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for StateVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl CommandBody {
    /// Returns the lowest state version at which this command may be written. This is the only
    /// place that defines it. The match lists every command, so that a new one must be given a
    /// version.
    #[allow(clippy::too_many_lines, reason = "an exhaustive match that lists every command")]
    pub fn required_version(&self) -> StateVersion {
        match self {
            Self::RaiseVersion(to) => *to,
            // `Bootstrap` must stay at the first version, because the command itself specifies the
            // cluster's initial version.
            Self::Bootstrap(_)
            | Self::Escrow(_)
            | Self::ReportCompliance(_)
            | Self::CheckIns(_)
            | Self::FindKeys(_)
            | Self::Disclose(_)
            | Self::DisclosureFailed(_)
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::AuditRead { .. }
            | Self::Refusals(_)
            | Self::ClusterChange { .. }
            | Self::Deny { .. }
            | Self::Allow { .. }
            | Self::Seal { .. }
            | Self::Unseal(_)
            | Self::Rotate(_)
            | Self::Reseal(_)
            | Self::Rekey(_)
            | Self::RenewSigner(_)
            | Self::RenewOperator { .. }
            | Self::CreateAgentCa(_)
            | Self::IssueToken(_)
            | Self::RevokeToken(_)
            | Self::Enrol(_)
            | Self::Renew(_)
            | Self::AssignUser(_)
            | Self::RemoveUser(_)
            | Self::AddToGroup { .. }
            | Self::RemoveFromGroup { .. }
            | Self::OrderRotation { .. }
            | Self::ChangeDeviceState(_)
            | Self::RetireSilentDevices(_)
            | Self::AuditEvidence(_)
            | Self::SetDisclosurePolicy(_)
            | Self::RequestApproval(_)
            | Self::DecideApproval(_)
            | Self::ProposeMassRecovery(_)
            | Self::ConfirmMassRecovery(_)
            | Self::ApproveChange(_)
            | Self::CancelChange(_)
            | Self::ApplyDueChanges
            | Self::EraseUser(_)
            | Self::ContinueErasure { .. }
            | Self::EditSettings(_)
            | Self::DeleteDevice { .. }
            | Self::CancelDeletion(_)
            | Self::Retention(_)
            | Self::EndMassRecovery(_)
            | Self::BeginBackup
            | Self::FinishBackup(_)
            | Self::Restore { .. }
            | Self::ConfirmRestore
            | Self::RecordRehearsal(_)
            | Self::SetCompliancePolicy(_)
            | Self::RequestExemption(_)
            | Self::DecideExemption(_)
            | Self::NoteTotal(_)
            | Self::NoteForwarded(_)
            | Self::KeepSession(_)
            | Self::CountLoginAttempt(_)
            | Self::ClearLoginAttempts(_)
            | Self::EndSession(_)
            | Self::DiscloseOwn(_)
            | Self::ImportKeys(_)
            | Self::ReportSync(_)
            | Self::ForgetSync(_)
            | Self::MergeDevice { .. }
            | Self::UnmergeDevice { .. }
            | Self::EndInheritance { .. }
            | Self::AdmitNode { .. } => StateVersion::FIRST,
        }
    }
}
