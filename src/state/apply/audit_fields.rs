//! Derives the action and fields of an audit record from a command.

use holdfast_core::domain::{
    AuditAction, AuditRecord, DeviceId, ErasedParts, Fingerprint, KeyVersion, ProtectorId, Reason,
    Text, TokenBinding, User, VolumeId,
};

use crate::{
    CommandBody, DecideApproval, Disclose, DiscloseOwn, DisclosureFailed, Escrow, FindQuery,
    NewAgentCa, ProposeMassRecovery, RequestApproval, UnsealedBy,
};

/// The command-specific fields of an audit record: the device, volume and key concerned, and the
/// reason, user, ticket and detail text.
#[derive(Debug, Clone, Default)]
pub(super) struct AuditFields {
    pub(super) device: Option<DeviceId>,
    pub(super) volume: Option<VolumeId>,
    pub(super) protector: Option<ProtectorId>,
    pub(super) version: KeyVersion,
    pub(super) reason: Option<Reason>,
    pub(super) user: Option<User>,
    pub(super) ticket: Text,
    pub(super) detail: Text,
    /// The host name that the command itself gives the device; `None` for the stored one.
    pub(super) host_name: Option<Text>,
    pub(super) erased: ErasedParts,
}

/// Returns the audit detail of a keyring command, or empty text for any other command.
#[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
fn keyring_detail(body: &CommandBody) -> Text {
    match body {
        CommandBody::Seal { reason } => reason.clone(),
        CommandBody::Unseal(unseal) => detail_text(unsealed_by(&unseal.by)),
        CommandBody::Rotate(rotate) => {
            let (epoch, suite) = (rotate.epoch.epoch, rotate.epoch.public_key.suite());
            let downgrade = if rotate.allow_downgrade { ", downgrade allowed" } else { "" };
            detail_text(format!("epoch {epoch}, {suite}{downgrade}"))
        }
        CommandBody::Reseal(reseal) => {
            detail_text(format!("{} keys to epoch {}", reseal.keys.len(), reseal.epoch))
        }
        CommandBody::Rekey(rekey) => {
            let split = rekey.shares.map_or_else(
                || "in a file".to_owned(),
                |set| format!("{} of {}, set {}", set.threshold(), set.shares(), set.id()),
            );
            detail_text(format!("root key {split}"))
        }
        CommandBody::RenewSigner(renew) => {
            let new = renew.chain.first().map(|der| Fingerprint::of(der).to_string());
            detail_text(new.unwrap_or_default())
        }
        _ => Text::default(),
    }
}

/// Returns the audit detail of a disclosure-control command, or empty text for any other command.
#[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
fn controls_detail(body: &CommandBody) -> Text {
    match body {
        CommandBody::SetDisclosurePolicy(set) => detail_text(set.policy.to_string()),
        CommandBody::DecideApproval(decide) => detail_text(format!("approval {}", decide.approval)),
        CommandBody::ApproveChange(id) | CommandBody::CancelChange(id) => {
            detail_text(format!("change {id}"))
        }
        CommandBody::ProposeMassRecovery(propose) => detail_text(proposal_detail(propose)),
        CommandBody::ConfirmMassRecovery(number) | CommandBody::EndMassRecovery(number) => {
            detail_text(format!("mass recovery {number}"))
        }
        _ => Text::default(),
    }
}

/// Returns the audit detail of a state version, backup or restore confirmation command, or empty
/// text for any other command.
#[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
fn cluster_detail(body: &CommandBody) -> Text {
    match body {
        CommandBody::RaiseVersion(to) => detail_text(format!("state version {to}")),
        CommandBody::BeginBackup => detail_text("a scheduled backup was begun".to_owned()),
        CommandBody::FinishBackup(stored) => {
            detail_text(format!("a scheduled backup was stored as {}", stored.name))
        }
        CommandBody::RecordRehearsal(backup) => {
            detail_text(format!("the restore of {backup} was rehearsed"))
        }
        CommandBody::ConfirmRestore => {
            detail_text("what the restore had undone was repeated".to_owned())
        }
        _ => Text::default(),
    }
}

/// Returns the audit detail of an access-control command, or empty text for any other command.
#[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
fn access_detail(body: &CommandBody) -> Text {
    match body {
        CommandBody::Bootstrap(bootstrap) => {
            detail_text(format!("first administrator {}", bootstrap.administrator))
        }
        CommandBody::Grant { operator, role, reach } if reach.is_limited() => {
            detail_text(format!("{role} to {operator} for {reach}"))
        }
        CommandBody::Grant { operator, role, .. } => detail_text(format!("{role} to {operator}")),
        CommandBody::Revoke { operator, role } => detail_text(format!("{role} from {operator}")),
        CommandBody::Deny { subject, reason } => detail_text(format!("{subject}: {reason}")),
        CommandBody::AdmitNode { node, host, certificate } => {
            detail_text(format!("node {node} at {host} with the certificate {certificate}"))
        }
        CommandBody::Allow { subject } => detail_text(subject.to_string()),
        _ => Text::default(),
    }
}

fn proposal_detail(propose: &ProposeMassRecovery) -> String {
    format!("for {} min: {}", propose.duration_ms / 60_000, propose.reason)
}

impl AuditFields {
    /// Returns the audit fields of an accepted mass recovery proposal.
    pub(super) fn of_proposal(number: u64, propose: &ProposeMassRecovery) -> Self {
        let detail = detail_text(format!("mass recovery {number} {}", proposal_detail(propose)));
        Self { detail, ..Self::default() }
    }

    /// Returns the audit fields that the command body alone provides. They are used for refused
    /// commands and for commands that need no other fields.
    #[expect(clippy::too_many_lines, reason = "an exhaustive match with one arm for each command")]
    pub(super) fn of_body(body: &CommandBody) -> Self {
        let of_detail = |detail| Self { detail, ..Self::default() };
        match body {
            CommandBody::Escrow(escrow) => Self::of_escrow(escrow),
            CommandBody::ReportCompliance(report) => {
                Self { device: Some(report.device), ..Self::default() }
            }
            CommandBody::FindKeys(query) => Self::of_query(query),
            CommandBody::Disclose(disclose) => Self::of_disclosure(disclose),
            CommandBody::DisclosureFailed(failed) => Self::of_failure(failed),
            CommandBody::Bootstrap(_)
            | CommandBody::Grant { .. }
            | CommandBody::Revoke { .. }
            | CommandBody::Deny { .. }
            | CommandBody::AdmitNode { .. }
            | CommandBody::Allow { .. } => of_detail(access_detail(body)),
            CommandBody::AuditRead { detail }
            | CommandBody::ClusterChange { detail }
            | CommandBody::RenewOperator { detail }
            | CommandBody::Restore { detail, .. } => of_detail(detail.clone()),
            CommandBody::RaiseVersion(_)
            | CommandBody::BeginBackup
            | CommandBody::FinishBackup(_)
            | CommandBody::RecordRehearsal(_)
            | CommandBody::ConfirmRestore => of_detail(cluster_detail(body)),
            CommandBody::Seal { .. }
            | CommandBody::Unseal(_)
            | CommandBody::Rotate(_)
            | CommandBody::Reseal(_)
            | CommandBody::Rekey(_)
            | CommandBody::RenewSigner(_) => of_detail(keyring_detail(body)),
            CommandBody::CreateAgentCa(_)
            | CommandBody::IssueToken(_)
            | CommandBody::RevokeToken(_)
            | CommandBody::Enrol(_)
            | CommandBody::Renew(_) => Self::of_enrolment(body),
            CommandBody::AssignUser(change) | CommandBody::RemoveUser(change) => Self {
                user: Some(change.user.clone()),
                ..Self::of_device(change.device, detail_text(change.installation.to_string()))
            },
            CommandBody::AddToGroup { device, group }
            | CommandBody::RemoveFromGroup { device, group } => Self {
                device: Some(*device),
                detail: detail_text(format!("group {group}")),
                ..Self::default()
            },
            CommandBody::OrderRotation { device, volume } => {
                Self { device: Some(*device), volume: *volume, ..Self::default() }
            }
            CommandBody::ChangeDeviceState(change) => {
                Self::of_device(change.device, change.reason.clone())
            }
            CommandBody::AuditEvidence(device) => Self::of_device(*device, Text::default()),
            CommandBody::RequestApproval(request) => Self::of_request(request),
            CommandBody::SetDisclosurePolicy(_)
            | CommandBody::DecideApproval(_)
            | CommandBody::ProposeMassRecovery(_)
            | CommandBody::ConfirmMassRecovery(_)
            | CommandBody::ApproveChange(_)
            | CommandBody::CancelChange(_)
            | CommandBody::ApplyDueChanges
            | CommandBody::EndMassRecovery(_) => of_detail(controls_detail(body)),
            CommandBody::SetCompliancePolicy(_)
            | CommandBody::RequestExemption(_)
            | CommandBody::DecideExemption(_)
            | CommandBody::NoteTotal(_) => Self::of_compliance(body),
            CommandBody::EditSettings(_)
            | CommandBody::DeleteDevice { .. }
            | CommandBody::CancelDeletion(_)
            | CommandBody::Retention(_) => Self::of_retention(body),
            CommandBody::DiscloseOwn(own) => Self::of_self_service(own),
            CommandBody::EraseUser(erase) => Self {
                user: Some(erase.person.user.clone()),
                ..of_detail(detail_text(erase.to_string()))
            },
            CommandBody::ImportKeys(_)
            | CommandBody::ReportSync(_)
            | CommandBody::ForgetSync(_)
            | CommandBody::MergeDevice { .. }
            | CommandBody::UnmergeDevice { .. }
            | CommandBody::EndInheritance { .. } => Self::of_import(body),
            CommandBody::NoteForwarded(_)
            | CommandBody::ContinueErasure { .. }
            | CommandBody::RetireSilentDevices(_)
            | CommandBody::CheckIns(_)
            | CommandBody::KeepSession(_)
            | CommandBody::CountLoginAttempt(_)
            | CommandBody::ClearLoginAttempts(_)
            | CommandBody::EndSession(_) => Self::default(),
            CommandBody::Refusals(counts) => {
                of_detail(detail_text(format!("{} refusals", counts.len())))
            }
        }
    }

    /// Returns the audit fields of a key import or of a command that links devices, or empty fields
    /// for any other command.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
    fn of_import(body: &CommandBody) -> Self {
        match body {
            CommandBody::ImportKeys(keys) if keys.is_empty() => Self {
                detail: detail_text("keys are compared with those that are here".to_owned()),
                ..Self::default()
            },
            CommandBody::ImportKeys(keys) => {
                Self { detail: detail_text(format!("{} keys", keys.len())), ..Self::default() }
            }
            CommandBody::ReportSync(report) => Self {
                detail: detail_text(format!("status of sync source {}", report.source)),
                ..Self::default()
            },
            CommandBody::ForgetSync(source) => Self {
                detail: detail_text(format!("sync source {source} is forgotten")),
                ..Self::default()
            },
            CommandBody::MergeDevice { old, new } => Self {
                device: Some(*new),
                detail: detail_text(format!("{old} is merged into it")),
                ..Self::default()
            },
            CommandBody::UnmergeDevice { old } => Self { device: Some(*old), ..Self::default() },
            CommandBody::EndInheritance { volume, device } => {
                Self { device: *device, volume: Some(*volume), ..Self::default() }
            }
            _ => Self::default(),
        }
    }

    /// Returns the audit fields of an enrolment or certificate command, or empty fields for any
    /// other command.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
    fn of_enrolment(body: &CommandBody) -> Self {
        match body {
            CommandBody::CreateAgentCa(NewAgentCa { ca, .. }) => Self {
                detail: detail_text(format!("{} {}", ca.number, Fingerprint::of(&ca.certificate))),
                ..Self::default()
            },
            CommandBody::IssueToken(issue) => Self {
                device: match issue.binding {
                    TokenBinding::Device(device) => Some(device),
                    TokenBinding::Group { .. } => None,
                },
                detail: detail_text(format!("{} for {}", issue.id, issue.binding)),
                ..Self::default()
            },
            CommandBody::RevokeToken(token) => {
                Self { detail: detail_text(token.to_string()), ..Self::default() }
            }
            CommandBody::Enrol(enrol) => Self {
                device: Some(enrol.device),
                detail: detail_text(format!("with token {}", enrol.token)),
                ..Self::default()
            },
            CommandBody::Renew(renew) => Self { device: Some(renew.device), ..Self::default() },
            _ => Self::default(),
        }
    }

    /// Returns the audit fields of a compliance command, or empty fields for any other command.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the caller has matched the command")]
    fn of_compliance(body: &CommandBody) -> Self {
        let with_detail = |detail| Self { detail: detail_text(detail), ..Self::default() };
        match body {
            CommandBody::RequestExemption(request) => Self {
                device: request.device,
                volume: request.subject.volume(),
                user: request.subject.user().cloned(),
                detail: request.reason.clone(),
                ..Self::default()
            },
            CommandBody::DecideExemption(decide) => Self {
                device: decide.device,
                volume: decide.subject.volume(),
                user: decide.subject.user().cloned(),
                ticket: decide.reason.clone(),
                ..match decide.approve {
                    true => with_detail(format!("for {} days", decide.days)),
                    false => Self::default(),
                }
            },
            CommandBody::SetCompliancePolicy(set) => {
                with_detail(format!("in the place of version {}", set.replaces))
            }
            CommandBody::NoteTotal(total) => with_detail(format!("total of day {}", total.day)),
            _ => Self::default(),
        }
    }

    /// Returns the audit fields of an event that concerns a device as a whole.
    pub(super) fn of_device(device: DeviceId, detail: Text) -> Self {
        Self { device: Some(device), detail, ..Self::default() }
    }

    fn of_escrow(escrow: &Escrow) -> Self {
        Self {
            device: Some(escrow.device),
            volume: Some(escrow.volume),
            protector: Some(escrow.protector),
            detail: detail_text(format!("expected version {}", escrow.expected_version)),
            ..Self::default()
        }
    }

    fn of_self_service(own: &DiscloseOwn) -> Self {
        Self {
            protector: Some(own.protector),
            reason: Some(own.reason.clone()),
            detail: detail_text(AuditRecord::SELF_SERVICE.to_owned()),
            ..Self::default()
        }
    }

    fn of_disclosure(disclose: &Disclose) -> Self {
        let approval = disclose.approval.map(|id| detail_text(format!("approval {id}")));
        Self {
            protector: Some(disclose.protector),
            version: disclose.version,
            reason: Some(disclose.reason.clone()),
            user: disclose.user.clone(),
            ticket: disclose.ticket.clone(),
            detail: approval.unwrap_or_default(),
            ..Self::default()
        }
    }

    fn of_failure(failed: &DisclosureFailed) -> Self {
        Self {
            protector: Some(failed.key.protector),
            version: failed.key.version,
            detail: detail_text(format!(
                "the key of record {} did not open: nobody got it",
                failed.record
            )),
            ..Self::default()
        }
    }

    fn of_request(request: &RequestApproval) -> Self {
        Self {
            protector: Some(request.protector),
            version: request.version,
            reason: Some(request.reason.clone()),
            user: request.user.clone(),
            ticket: request.ticket.clone(),
            ..Self::default()
        }
    }

    fn of_query(query: &FindQuery) -> Self {
        match query {
            FindQuery::Prefix(prefix) => {
                Self { detail: detail_text(format!("key id prefix {prefix}")), ..Self::default() }
            }
            FindQuery::Protector(protector) => {
                Self { protector: Some(*protector), ..Self::default() }
            }
            FindQuery::Term(term) => match query.key_id_query() {
                Some(by_id) => Self::of_query(&by_id),
                None => {
                    Self { detail: detail_text(format!("search for {term}")), ..Self::default() }
                }
            },
            FindQuery::Device(device) => Self { device: Some(*device), ..Self::default() },
            FindQuery::Volume(device, volume) => {
                Self { device: Some(*device), volume: Some(*volume), ..Self::default() }
            }
        }
    }
}

fn unsealed_by(by: &UnsealedBy) -> String {
    match by {
        UnsealedBy::Order => "nodes may read the root key again".to_owned(),
        UnsealedBy::Shares { node, numbers } => {
            let numbers: Vec<_> = numbers.iter().map(u8::to_string).collect();
            format!("node {node} by shares {}", numbers.join(", "))
        }
        UnsealedBy::Peer { node, giver } => {
            format!("node {node} by the root key that node {giver} gives it")
        }
    }
}

/// Returns the audit action of a command.
#[allow(clippy::too_many_lines, reason = "an exhaustive match that lists every command")]
pub(super) const fn action_of(body: &CommandBody) -> AuditAction {
    match body {
        CommandBody::Bootstrap(_) => AuditAction::Bootstrap,
        CommandBody::Escrow(_) => AuditAction::Escrow,
        CommandBody::ReportCompliance(_) | CommandBody::CheckIns(_) | CommandBody::NoteTotal(_) => {
            AuditAction::Report
        }
        CommandBody::FindKeys(_) => AuditAction::Find,
        CommandBody::Disclose(_)
        | CommandBody::DiscloseOwn(_)
        | CommandBody::DisclosureFailed(_) => AuditAction::Disclose,
        CommandBody::Grant { .. } => AuditAction::Grant,
        CommandBody::Revoke { .. } => AuditAction::Revoke,
        CommandBody::AuditRead { .. } | CommandBody::NoteForwarded(_) => AuditAction::AuditRead,
        CommandBody::Refusals(_) => AuditAction::Refuse,
        CommandBody::ClusterChange { .. }
        | CommandBody::RaiseVersion(_)
        | CommandBody::BeginBackup
        | CommandBody::FinishBackup(_)
        | CommandBody::Restore { .. }
        | CommandBody::RecordRehearsal(_)
        | CommandBody::ConfirmRestore => AuditAction::ClusterChange,
        CommandBody::AdmitNode { .. } => AuditAction::NodeAdmit,
        CommandBody::Deny { .. } => AuditAction::Deny,
        CommandBody::Allow { .. } => AuditAction::Allow,
        CommandBody::Seal { .. } => AuditAction::Seal,
        CommandBody::Unseal(_) => AuditAction::Unseal,
        CommandBody::Rotate(_) => AuditAction::Rotate,
        CommandBody::Reseal(_) => AuditAction::Reseal,
        CommandBody::Rekey(_) => AuditAction::Rekey,
        CommandBody::RenewSigner(_) => AuditAction::SignerRenew,
        CommandBody::RenewOperator { .. } => AuditAction::OperatorRenew,
        CommandBody::CreateAgentCa(_) => AuditAction::AgentCa,
        CommandBody::IssueToken(_) => AuditAction::TokenIssue,
        CommandBody::RevokeToken(_) => AuditAction::TokenRevoke,
        CommandBody::Enrol(_) => AuditAction::Enrol,
        CommandBody::Renew(renew) if renew.expired => AuditAction::RenewExpired,
        CommandBody::Renew(_) => AuditAction::Renew,
        CommandBody::AssignUser(_) => AuditAction::UserAssign,
        CommandBody::RemoveUser(_) => AuditAction::UserRemove,
        CommandBody::AddToGroup { .. } => AuditAction::GroupAdd,
        CommandBody::RemoveFromGroup { .. } => AuditAction::GroupRemove,
        CommandBody::OrderRotation { .. } => AuditAction::RotationOrder,
        CommandBody::ChangeDeviceState(change) => change.transition.action(),
        CommandBody::RetireSilentDevices(_) => AuditAction::DeviceRetire,
        CommandBody::AuditEvidence(_) => AuditAction::DeviceEvidence,
        CommandBody::SetDisclosurePolicy(_) => AuditAction::DisclosurePolicy,
        CommandBody::RequestApproval(_) => AuditAction::ApprovalRequest,
        CommandBody::DecideApproval(decide) => action_of_decision(decide),
        CommandBody::ProposeMassRecovery(_) => AuditAction::MassRecoveryPropose,
        CommandBody::ConfirmMassRecovery(_) => AuditAction::MassRecoveryConfirm,
        CommandBody::EndMassRecovery(_) => AuditAction::MassRecoveryEnd,
        CommandBody::ApproveChange(_) => AuditAction::ChangeApprove,
        CommandBody::CancelChange(_) => AuditAction::ChangeCancel,
        CommandBody::ApplyDueChanges => AuditAction::ChangeDue,
        CommandBody::EraseUser(_) => AuditAction::UserErase,
        CommandBody::ContinueErasure { .. } => AuditAction::Erasure,
        CommandBody::EditSettings(_) => AuditAction::SettingChange,
        CommandBody::DeleteDevice { .. } => AuditAction::DeletionSchedule,
        CommandBody::CancelDeletion(_) => AuditAction::DeletionCancel,
        CommandBody::Retention(step) => step.action(),
        CommandBody::SetCompliancePolicy(_) => AuditAction::CompliancePolicy,
        CommandBody::RequestExemption(_) => AuditAction::ExemptionRequest,
        CommandBody::DecideExemption(decide) if decide.approve => AuditAction::ExemptionGrant,
        CommandBody::DecideExemption(_) => AuditAction::ExemptionDeny,
        CommandBody::KeepSession(_)
        | CommandBody::CountLoginAttempt(_)
        | CommandBody::ClearLoginAttempts(_) => AuditAction::Login,
        CommandBody::EndSession(_) => AuditAction::Logout,
        CommandBody::ImportKeys(_) | CommandBody::ReportSync(_) | CommandBody::ForgetSync(_) => {
            AuditAction::Import
        }
        CommandBody::MergeDevice { .. } => AuditAction::DeviceMerge,
        CommandBody::UnmergeDevice { .. } => AuditAction::DeviceUnmerge,
        CommandBody::EndInheritance { .. } => AuditAction::InheritanceEnd,
    }
}

/// Converts a string to an audit detail. The string's parts must be bounded far below the free-text
/// limit and contain no control characters; an invalid string yields empty text.
pub(super) fn detail_text(text: String) -> Text {
    Text::free("detail", text).unwrap_or_default()
}

/// Returns the audit action of an approval decision.
pub(super) const fn action_of_decision(decide: &DecideApproval) -> AuditAction {
    if decide.approve { AuditAction::ApprovalGrant } else { AuditAction::ApprovalDeny }
}
