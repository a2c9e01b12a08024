//! The table of all commands: for each one, the lowest state version at which it may be written,
//! its audit action and its audit fields.

use holdfast_core::domain::{
    AuditAction as Action, AuditCode as Code, AuditDetails, Detail, Fingerprint, Role,
};

use super::audit_fields::{self as of, AuditFields};
use crate::{CommandBody, StateVersion};

const V1: StateVersion = StateVersion::FIRST;

/// Defines one method for each column, so that reading a command's version does not compute its
/// audit fields. The table has no wildcard, so a new command does not compile without a row.
macro_rules! table {
    ($($command:pat => $version:expr, $action:expr, $fields:expr;)+) => {
        #[allow(unused_variables, reason = "each column uses only some of a row's bindings")]
        #[allow(clippy::match_same_arms, clippy::too_many_lines, reason = "a row for each command")]
        impl CommandBody {
            /// Returns the lowest state version at which this command may be written.
            pub fn required_version(&self) -> StateVersion {
                use CommandBody::*;
                match self { $($command => $version),+ }
            }

            /// Returns the action under which the command, or its refusal, is audited.
            pub(super) fn audit_action(&self) -> Action {
                use CommandBody::*;
                match self { $($command => $action),+ }
            }

            /// Returns the audit fields that the command alone provides. They are used for refused
            /// and pending commands, and for commands that need no other fields.
            pub(super) fn audit_fields(&self) -> AuditFields {
                use CommandBody::*;
                match self { $($command => AuditFields::from($fields)),+ }
            }
        }
    };
}

table! {
    // This command must stay at the first version, because it specifies the initial version.
    Bootstrap(bootstrap) => V1, Action::Bootstrap,
        of::grant(&bootstrap.administrator.clone().into(), Role::Administrator);
    Escrow(escrow) => V1, Action::Escrow, of::escrow(escrow);
    ReportCompliance(report) => V1, Action::Report, report.device;
    CheckIns(_) => V1, Action::Report, AuditFields::default();
    ReportUnlockChange(change) => V1, Action::UnlockChange, of::unlock_change(change);
    NoteTotal(total) => V1, Action::Report, AuditDetails::of(Detail::Day, total.day);
    Refusals(counts) => V1, Action::Refuse, AuditDetails::of(Detail::Refusals, counts.len());

    FindKeys(query) => V1, Action::Find, of::query(query);
    Disclose(disclose) => V1, Action::Disclose, of::disclosure(disclose);
    DiscloseOwn(own) => V1, Action::Disclose, of::self_service(own);
    DisclosureFailed(failed) => V1, Action::Disclose, of::failure(failed);
    RequestApproval(request) => V1, Action::ApprovalRequest, of::approval_request(request);
    DecideApproval(decide) => V1,
        if decide.approve { Action::ApprovalGrant } else { Action::ApprovalDeny },
        AuditDetails::of(Detail::Approval, decide.approval).with_reason(&decide.reason);
    SetDisclosurePolicy(set) => V1, Action::DisclosurePolicy, of::disclosure_policy(&set.policy);
    ProposeMassRecovery(propose) => V1, Action::MassRecoveryPropose,
        of::period(propose.duration_ms).with_reason(&propose.reason);
    ConfirmMassRecovery(number) => V1, Action::MassRecoveryConfirm,
        AuditDetails::of(Detail::MassRecovery, number);
    EndMassRecovery(number) => V1, Action::MassRecoveryEnd,
        AuditDetails::of(Detail::MassRecovery, number);

    Grant { grantee, role, reach } => V1, Action::Grant,
        of::grant(grantee, *role).with_all(Detail::Groups, reach.groups());
    Revoke { grantee, role } => V1, Action::Revoke, of::grant(grantee, *role);
    LinkCredentials { credentials } => V1, Action::UserLink,
        AuditDetails::default().with_all(Detail::Credentials, credentials);
    RecordLogin => V1, Action::Login, AuditFields::default();
    Deny { subject, reason } => V1, Action::Deny, of::denial(subject).with_reason(reason);
    Allow { subject } => V1, Action::Allow, of::denial(subject);
    RenewOperator { details } => V1, Action::OperatorRenew, details.clone();
    KeepSession(_) | CountLoginAttempt(_) | ClearLoginAttempts(_) => V1, Action::Login,
        AuditFields::default();
    EndSession(_) => V1, Action::Logout, AuditFields::default();
    UnlockLogin(login) => V1, Action::LoginUnlock, AuditDetails::of(Detail::Identity, login);
    CreateLoginLink(link) => V1, Action::LoginLink,
        AuditDetails::of(Detail::Certificate, link.certificate.first);
    UseLoginLink(_) => V1, Action::Login, of::event(Code::LoginLinkUsed);
    ApproveChange(id) => V1, Action::ChangeApprove, AuditDetails::of(Detail::Change, id);
    CancelChange(id) => V1, Action::ChangeCancel, AuditDetails::of(Detail::Change, id);
    ApplyDueChanges => V1, Action::ChangeDue, AuditFields::default();

    AuditRead { details } => V1, Action::AuditRead, details.clone();
    NoteForwarded(_) => V1, Action::AuditRead, AuditFields::default();
    EraseUser(erase) => V1, Action::UserErase, of::erasure(erase);
    ContinueErasure { .. } => V1, Action::Erasure, AuditFields::default();
    Retention(step) => V1, step.action(), of::retention(step);
    EditSettings(edits) => V1, Action::SettingChange, of::settings(edits);

    ClusterChange { details } | Restore { details, .. } => V1, Action::ClusterChange,
        details.clone();
    RaiseVersion(to) => *to, Action::ClusterChange, AuditDetails::of(Detail::StateVersion, to);
    BeginBackup(_) => V1, Action::ClusterChange, of::event(Code::BackupBegun);
    FinishBackup(stored) => V1, Action::ClusterChange,
        of::event(Code::BackupStored).with(Detail::File, &stored.name);
    FailBackup(error) => V1, Action::ClusterChange,
        of::event(Code::BackupFailed).with_reason(error);
    ForgetFile(name) => V1, Action::ClusterChange,
        of::event(Code::FileForgotten).with(Detail::File, name);
    RecordRehearsal(backup) => V1, Action::ClusterChange,
        of::event(Code::RestoreRehearsed).with(Detail::File, backup);
    Fence(step) => V1, Action::ClusterChange, of::fence(step);
    ConfirmRestore => V1, Action::ClusterChange, of::event(Code::RestoreConfirmed);
    Rollback { details, .. } => V1, Action::ClusterChange, details.clone();
    AcceptClock => V1, Action::ClusterChange, of::event(Code::ClockAccepted);
    AdmitNode { node, host, certificate } => V1, Action::NodeAdmit,
        AuditDetails::of(Detail::Node, node)
            .with(Detail::Host, host)
            .with(Detail::Certificate, certificate);

    Seal { reason } => V1, Action::Seal, AuditDetails::default().with_reason(reason);
    Unseal(unseal) => V1, Action::Unseal, of::unseal(&unseal.by);
    Rotate(rotate) => V1, Action::Rotate,
        AuditDetails::of(Detail::Epoch, rotate.epoch.epoch)
            .with(Detail::Suite, rotate.epoch.public_key.suite())
            .with_flag(Detail::AllowDowngrade, rotate.allow_downgrade);
    Reseal(reseal) => V1, Action::Reseal,
        AuditDetails::of(Detail::Keys, reseal.keys.len()).with(Detail::Epoch, reseal.epoch);
    Rekey(rekey) => V1, Action::Rekey, of::rekey(rekey);
    RenewSigner(renew) => V1, Action::SignerRenew,
        AuditDetails::default()
            .with_all(Detail::Certificate, renew.chain.first().map(|der| Fingerprint::of(der)));

    CreateAgentCa(new) => V1, Action::AgentCa,
        AuditDetails::of(Detail::AgentCa, new.ca.number)
            .with(Detail::Certificate, Fingerprint::of(&new.ca.certificate));
    IssueToken(issue) => V1, Action::TokenIssue, of::token(issue);
    RevokeToken(token) => V1, Action::TokenRevoke, AuditDetails::of(Detail::Token, token);
    Enrol(enrol) => V1, Action::Enrol, (enrol.device, AuditDetails::of(Detail::Token, enrol.token));
    Renew(renew) => V1,
        if renew.expired { Action::RenewExpired } else { Action::Renew }, renew.device;

    AssignUser(change) => V1, Action::UserAssign, of::user_change(change);
    RemoveUser(change) => V1, Action::UserRemove, of::user_removal(change);
    RegisterDevice(new) => V1, Action::DeviceRegister, of::registration(new);
    AddToGroup { device, group } => V1, Action::GroupAdd,
        (*device, AuditDetails::of(Detail::Group, group));
    RemoveFromGroup { device, group } => V1, Action::GroupRemove,
        (*device, AuditDetails::of(Detail::Group, group));
    CreateGroup(group) => V1, Action::GroupCreate, AuditDetails::of(Detail::Group, group);
    DeleteGroup(group) => V1, Action::GroupDelete, AuditDetails::of(Detail::Group, group);
    OrderRotation { device, volume } => V1, Action::RotationOrder,
        AuditFields { volume: *volume, ..(*device).into() };
    OrderTpmEnrolment { device, volume } => V1, Action::TpmOrder,
        AuditFields { volume: *volume, ..(*device).into() };
    ChangeDeviceState(change) => V1, change.transition.action(),
        (change.device, AuditDetails::default().with_reason(&change.reason));
    RetireSilentDevices(_) => V1, Action::DeviceRetire, AuditFields::default();
    AuditEvidence(device) => V1, Action::DeviceEvidence, *device;
    DeleteDevice { device, reason } => V1, Action::DeletionSchedule,
        (*device, AuditDetails::default().with_reason(reason));
    CancelDeletion(device) => V1, Action::DeletionCancel, *device;
    MergeDevice { old, new, automatic } => V1, Action::DeviceMerge,
        (*new, AuditDetails::of(Detail::OtherDevice, old).with_flag(Detail::NameMatch, *automatic));
    UnmergeDevice { old } => V1, Action::DeviceUnmerge, *old;
    EndInheritance { volume, device } => V1, Action::InheritanceEnd,
        AuditFields { device: *device, volume: Some(*volume), ..AuditFields::default() };

    SetCompliancePolicy(set) => V1, Action::CompliancePolicy, of::compliance_policy(set);
    RequestExemption(request) => V1, Action::ExemptionRequest,
        of::exemption(&request.subject, request.device, &request.reason, None);
    DecideExemption(decide) => V1,
        if decide.approve { Action::ExemptionGrant } else { Action::ExemptionDeny },
        of::exemption(
            &decide.subject, decide.device, &decide.reason, decide.approve.then_some(decide.days),
        );

    ImportKeys(keys) => V1, Action::Import, match keys.len() {
        0 => of::event(Code::Comparison),
        count => AuditDetails::of(Detail::Keys, count),
    };
    ReportSync(report) => V1, Action::Import,
        of::event(Code::SyncStatus).with(Detail::Source, &report.source);
    ForgetSync(source) => V1, Action::Import,
        of::event(Code::SyncForgotten).with(Detail::Source, source);
}
