//! The state's version: what may be written while the servers are upgraded one after another.

use std::fmt;

use holdfast_core::domain::{NOT_KNOWN_YET, ProtectorKind};

use super::{CommandBody, StoreError};

/// Version of the replicated state. It says which commands and fields may be written, and rises by one when all members know the next
/// one (docs/decisions, "The state has a version").
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion(u32);

impl StateVersion {
    /// The first one, without scheduled backups.
    pub const FIRST: Self = Self(1);
    /// With scheduled backups and restores.
    const BACKUPS: Self = Self(2);
    /// With compliance policies and exemptions, with addresses and a cursor for forwarding in the audit chain, and with people who are logged in
    /// at the portal.
    pub const COMPLIANCE: Self = Self(3);
    /// With keys from other systems, and those of snapd.
    pub const IMPORTS: Self = Self(4);
    /// The newest that this program knows. Whoever changes what any entry does to the state (a command, a field, a value of an enum, a limit,
    /// a rule, a text in a record) raises it by one, keeps the old way as long as the state has an older version, and names new commands in
    /// [`CommandBody::needs`].
    pub const NEWEST: Self = Self::IMPORTS;

    /// The version of a number; 0, which is what an absent field reads as, is the first.
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// Its number, from 1.
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The one after it.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Refuses a state of this version to a program that does not know it.
    ///
    /// # Errors
    /// [`StoreError::NewerState`], which says what is needed.
    pub fn check(self, knows: Self) -> Result<(), StoreError> {
        if self > knows { Err(StoreError::NewerState { needs: self, knows }) } else { Ok(()) }
    }

    /// Its number as a field, which the first version leaves out.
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
    /// The version of the state from which on it may be written: the one place that says so.
    pub fn needs(&self) -> StateVersion {
        match self {
            Self::RaiseVersion(to) => *to,
            Self::BeginBackup
            | Self::FinishBackup(_)
            | Self::Restore { .. }
            | Self::ConfirmRestore => StateVersion::BACKUPS,
            Self::SetCompliancePolicy(_)
            | Self::RequestExemption(_)
            | Self::DecideExemption(_)
            | Self::NoteTotal(_)
            | Self::NoteForwarded(_)
            | Self::KeepSession(_)
            | Self::EndSession(_)
            | Self::DiscloseOwn(_) => StateVersion::COMPLIANCE,
            Self::Disclose(asked) if asked.reason.code() == NOT_KNOWN_YET => {
                StateVersion::COMPLIANCE
            }
            Self::RequestApproval(asked) if asked.reason.code() == NOT_KNOWN_YET => {
                StateVersion::COMPLIANCE
            }
            Self::Escrow(escrow) if escrow.protector_kind == ProtectorKind::SnapdRecoveryKey => {
                StateVersion::IMPORTS
            }
            Self::ImportKeys(_) | Self::JoinDevice { .. } | Self::UnjoinDevice { .. } => {
                StateVersion::IMPORTS
            }
            Self::AdmitNode { .. } => StateVersion::IMPORTS,
            // It stays so: it says itself which version the cluster begins with.
            Self::Bootstrap(_)
            | Self::Escrow(_)
            | Self::ReportCompliance(_)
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
            | Self::CreateAgentCa(_)
            | Self::IssueToken(_)
            | Self::RevokeToken(_)
            | Self::Enrol(_)
            | Self::Renew(_)
            | Self::AddToGroup { .. }
            | Self::RemoveFromGroup { .. }
            | Self::OrderRotation { .. }
            | Self::SetDisclosurePolicy(_)
            | Self::RequestApproval(_)
            | Self::DecideApproval(_)
            | Self::ProposeMassRecovery(_)
            | Self::ConfirmMassRecovery(_)
            | Self::ApproveChange(_)
            | Self::CancelChange(_)
            | Self::ApplyDueChanges
            | Self::EndMassRecovery(_) => StateVersion::FIRST,
        }
    }
}
