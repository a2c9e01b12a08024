//! The table of all commands: for each one, the lowest state version at which it may be written,
//! its class, its audit action and its audit fields.

use holdfast_core::crypto::service_token;
use holdfast_core::domain::{
    AuditAction as Action, AuditCode as Code, AuditDetails, DenialSubject, Detail, DeviceId,
    Fingerprint, KeyVersion, Role, SettingEdits,
};

use super::audit::fields::{self as of, AuditFields};
use crate::{CommandBody, ImportAmendment, StateVersion, Transition};

const V1: StateVersion = StateVersion::FIRST;

/// What a command needs besides the caller's permission. `apply_or_hold` enforces it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Class<'a> {
    /// The command applies at once in both modes.
    Alone,
    /// The command needs a second administrator in two-person mode.
    Two,
    /// The class is `Two` if one of these devices or of their keys is restricted, and else `Alone`.
    TwoIfRestricted(Vec<DeviceId>),
    /// The class is `Two`, unless lifting this denial ends the caller's invitation of a server.
    TwoUnlessInvited(&'a DenialSubject),
    /// The command needs what `Two` needs, and then waits in both modes.
    Destructive,
    /// The class is the strictest that the catalogue states for the changed settings.
    OfSettings(&'a SettingEdits),
}

impl CommandBody {
    /// Returns whether the command can become a pending change.
    pub(crate) fn can_wait(&self) -> bool {
        self.class() != Class::Alone
    }
}

/// Defines one method for each column, so that reading a command's version does not compute its
/// audit fields. The table has no wildcard, so a new command does not compile without a row.
macro_rules! table {
    ($($command:pat => $version:expr, $class:expr, $action:expr, $fields:expr;)+) => {
        #[allow(unused_variables, reason = "each column uses only some of a row's bindings")]
        #[allow(clippy::match_same_arms, clippy::too_many_lines, reason = "a row for each command")]
        impl CommandBody {
            /// Returns the lowest state version at which this command may be written.
            pub fn required_version(&self) -> StateVersion {
                use CommandBody::*;
                match self { $($command => $version),+ }
            }

            /// Returns what the command needs besides the caller's permission.
            pub(super) fn class(&self) -> Class<'_> {
                use {Class::*, CommandBody::*};
                match self { $($command => $class),+ }
            }

            /// Returns the action under which the command, or its refusal, is audited.
            pub(crate) fn audit_action(&self) -> Action {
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
    Bootstrap(bootstrap) => V1, Alone, Action::Bootstrap,
        of::grant(&bootstrap.administrator.clone().into(), Role::Administrator);
    Escrow(escrow) => V1, Alone, Action::Escrow, of::escrow(escrow);
    ReportCompliance(report) => V1, Alone, Action::Report, report.device;
    CheckIns(_) => V1, Alone, Action::Report, AuditFields::default();
    ReportUnlockChange(change) => V1, Alone, Action::UnlockChange, of::unlock_change(change);
    NoteTotal(total) => V1, Alone, Action::Report, AuditDetails::of(Detail::Day, total.day);
    Refusals(counts) => V1, Alone, Action::Refuse, AuditDetails::of(Detail::Refusals, counts.len());

    FindKeys(query) => V1, Alone, Action::Find, of::query(query);
    Disclose(disclose) => V1, Alone, Action::Disclose, of::disclosure(disclose);
    DiscloseOwn(own) => V1, Alone, Action::Disclose, of::self_service(own);
    DisclosureFailed(failed) => V1, Alone, Action::Disclose, of::failure(failed);
    RequestApproval(request) => V1, Alone, Action::ApprovalRequest, of::approval_request(request);
    DecideApproval(decide) => V1, Alone,
        if decide.approve { Action::ApprovalGrant } else { Action::ApprovalDeny },
        AuditDetails::of(Detail::Approval, decide.approval).with_reason(&decide.reason);
    SetDisclosurePolicy(set) => V1, Two, Action::DisclosurePolicy,
        of::disclosure_policy(&set.policy);
    StartMassRecovery(start) => V1, Two, Action::MassRecoveryStart,
        of::period(start.duration_ms).with_reason(&start.reason);
    EndMassRecovery(number) => V1, Alone, Action::MassRecoveryEnd,
        AuditDetails::of(Detail::MassRecovery, number);

    Grant { grantee, role, reach } => V1, Two, Action::Grant,
        of::grant(grantee, *role).with_all(Detail::Groups, reach.groups());
    Revoke { grantee, role } => V1, Alone, Action::Revoke, of::grant(grantee, *role);
    LinkCredentials { credentials } => V1, Two, Action::UserLink,
        AuditDetails::default().with_all(Detail::Credentials, credentials);
    IssueServiceToken { account, digest, ttl_ms } => V1, Two, Action::ServiceTokenIssue,
        super::access::service_tokens::details(account, service_token::id(digest))
            .with(Detail::Seconds, ttl_ms / 1000);
    RevokeServiceToken(id) => V1, Alone, Action::ServiceTokenRevoke,
        AuditDetails::of(Detail::Token, id);
    RecordLogin => V1, Alone, Action::Login, AuditFields::default();
    Deny { subject, reason } => V1, Alone, Action::Deny, of::denial(subject).with_reason(reason);
    Allow { subject } => V1, TwoUnlessInvited(subject), Action::Allow, of::denial(subject);
    RenewOperator { details } => V1, Alone, Action::OperatorRenew, details.clone();
    KeepSession(_) | CountLoginAttempt(_) | ClearLoginAttempts(_) => V1, Alone, Action::Login,
        AuditFields::default();
    EndSession(_) => V1, Alone, Action::Logout, AuditFields::default();
    UnlockLogin(login) => V1, Alone, Action::LoginUnlock, AuditDetails::of(Detail::Identity, login);
    CreateLoginLink(link) => V1, Alone, Action::LoginLink,
        AuditDetails::of(Detail::Certificate, link.certificate.first);
    UseLoginLink(_) => V1, Alone, Action::Login, of::event(Code::LoginLinkUsed);
    SetMode(mode) => V1, Two, Action::ModeChange, AuditDetails::of(Detail::Mode, mode);
    // The root key takes the place of the second administrator.
    AppointAdministrator(appointment) => V1, Alone, Action::Grant, of::appointment(appointment);
    ApproveChange(id) => V1, Alone, Action::ChangeApprove, AuditDetails::of(Detail::Change, id);
    CancelChange(id) => V1, Alone, Action::ChangeCancel, AuditDetails::of(Detail::Change, id);
    ApplyDueChanges => V1, Alone, Action::ChangeDue, AuditFields::default();

    AuditRead { details } => V1, Alone, Action::AuditRead, details.clone();
    NoteForwarded(_) => V1, Alone, Action::AuditRead, AuditFields::default();
    EraseUser(erase) => V1, Destructive, Action::UserErase, of::erasure(erase);
    ContinueErasure { .. } => V1, Alone, Action::Erasure, AuditFields::default();
    Retention(step) => V1, Alone, step.action(), of::retention(step);
    EditSettings(edits) => V1, OfSettings(edits), Action::SettingChange, of::settings(edits);

    ClusterChange { details } | Restore { details, .. } => V1, Alone, Action::ClusterChange,
        details.clone();
    RaiseVersion(to) => *to, Alone, Action::ClusterChange,
        AuditDetails::of(Detail::StateVersion, to);
    BeginBackup(_) => V1, Alone, Action::ClusterChange, of::event(Code::BackupBegun);
    FinishBackup(stored) => V1, Alone, Action::ClusterChange,
        of::event(Code::BackupStored).with(Detail::File, &stored.name);
    FailBackup(error) => V1, Alone, Action::ClusterChange,
        of::event(Code::BackupFailed).with_reason(error);
    ForgetFile(name) => V1, Alone, Action::ClusterChange,
        of::event(Code::FileForgotten).with(Detail::File, name);
    RecordMailTest(_) => V1, Alone, Action::ClusterChange, of::event(Code::TestMailAccepted);
    RecordRehearsal(backup) => V1, Alone, Action::ClusterChange,
        of::event(Code::RestoreRehearsed).with(Detail::File, backup);
    Fence(step) => V1, Alone, Action::ClusterChange, of::fence(step);
    ConfirmRestore => V1, Alone, Action::ClusterChange, of::event(Code::RestoreConfirmed);
    Rollback { details, .. } => V1, Alone, Action::ClusterChange, details.clone();
    AcceptClock => V1, Two, Action::ClusterChange, of::event(Code::ClockAccepted);
    AdmitNode { node, host, certificate } => V1, Alone, Action::NodeAdmit,
        AuditDetails::of(Detail::Node, node)
            .with(Detail::Host, host)
            .with(Detail::Certificate, certificate);

    Seal { reason } => V1, Alone, Action::Seal, AuditDetails::default().with_reason(reason);
    Unseal(unseal) => V1, Alone, Action::Unseal, of::unseal(&unseal.by);
    Rotate(rotate) => V1, Alone, Action::Rotate,
        AuditDetails::of(Detail::Epoch, rotate.epoch.epoch)
            .with(Detail::Suite, rotate.epoch.public_key.suite())
            .with_flag(Detail::AllowDowngrade, rotate.allow_downgrade);
    Reseal(reseal) => V1, Alone, Action::Reseal,
        AuditDetails::of(Detail::Keys, reseal.keys.len()).with(Detail::Epoch, reseal.epoch);
    Rekey(rekey) => V1, Alone, Action::Rekey, of::rekey(rekey);
    RenewSigner(renew) => V1, Alone, Action::SignerRenew,
        AuditDetails::default()
            .with_all(Detail::Certificate, renew.chain.first().map(|der| Fingerprint::of(der)));

    CreateAgentCa(new) => V1, Alone, Action::AgentCa,
        AuditDetails::of(Detail::AgentCa, new.ca.number)
            .with(Detail::Certificate, Fingerprint::of(&new.ca.certificate));
    IssueToken(issue) => V1, Alone, Action::TokenIssue, of::token(issue);
    RevokeToken(token) => V1, Alone, Action::TokenRevoke, AuditDetails::of(Detail::Token, token);
    Enrol(enrol) => V1, Alone, Action::Enrol,
        (enrol.device, AuditDetails::of(Detail::Token, enrol.token));
    Renew(renew) => V1, Alone,
        if renew.expired { Action::RenewExpired } else { Action::Renew }, renew.device;

    AssignUser(change) => V1, Two, Action::UserAssign, of::user_change(change);
    RemoveUser(change) => V1, Alone, Action::UserRemove, of::user_removal(change);
    // A repeated enrolment chooses the group of keys whose restrictions a restore has lost.
    RegisterDevice(new) => V1,
        match new.certificate.is_some() && new.group.is_some() {
            true => Two,
            false => TwoIfRestricted(vec![new.device]),
        },
        Action::DeviceRegister, of::registration(new);
    AddToGroup { device, group } => V1, TwoIfRestricted(vec![*device]), Action::GroupAdd,
        (*device, AuditDetails::of(Detail::Group, group));
    RemoveFromGroup { device, group } => V1, TwoIfRestricted(vec![*device]), Action::GroupRemove,
        (*device, AuditDetails::of(Detail::Group, group));
    CreateGroup(group) => V1, Alone, Action::GroupCreate, AuditDetails::of(Detail::Group, group);
    DeleteGroup(group) => V1, Alone, Action::GroupDelete, AuditDetails::of(Detail::Group, group);
    OrderRotation { device, volume } => V1, Alone, Action::RotationOrder,
        AuditFields { volume: *volume, ..(*device).into() };
    OrderTpmEnrolment { device, volume } => V1, Alone, Action::TpmOrder,
        AuditFields { volume: *volume, ..(*device).into() };
    ChangeDeviceState(change) => V1,
        match change.transition {
            Transition::MarkFound | Transition::LiftHold => Two,
            Transition::Retire | Transition::MarkLost | Transition::PlaceHold => Alone,
        },
        change.transition.action(),
        (change.device, AuditDetails::default().with_reason(&change.reason));
    RetireSilentDevices(_) => V1, Alone, Action::DeviceRetire, AuditFields::default();
    AuditEvidence(device) => V1, Alone, Action::DeviceEvidence, *device;
    DeleteDevice { device, reason } => V1, Destructive, Action::DeletionSchedule,
        (*device, AuditDetails::default().with_reason(reason));
    CancelDeletion(device) => V1, Alone, Action::DeletionCancel, *device;
    MergeDevice { old, new, automatic } => V1, TwoIfRestricted(vec![*old, *new]),
        Action::DeviceMerge,
        (*new, AuditDetails::of(Detail::OtherDevice, old).with_flag(Detail::NameMatch, *automatic));
    UnmergeDevice { old } => V1, Two, Action::DeviceUnmerge, *old;
    EndInheritance { volume, device } => V1, Two, Action::InheritanceEnd,
        AuditFields { device: *device, volume: Some(*volume), ..AuditFields::default() };

    SetCompliancePolicy(set) => V1, Alone, Action::CompliancePolicy, of::compliance_policy(set);
    DismissFindings { device, volume, reason } => V1, Alone, Action::FindingsDismiss,
        AuditFields {
            volume: *volume, ..(*device, AuditDetails::default().with_reason(reason)).into()
        };
    RequestExemption(request) => V1, Alone, Action::ExemptionRequest,
        of::exemption(&request.subject, request.device, &request.reason, None);
    DecideExemption(decide) => V1, Alone,
        if decide.approve { Action::ExemptionGrant } else { Action::ExemptionDeny },
        of::exemption(
            &decide.subject, decide.device, &decide.reason, decide.approve.then_some(decide.days),
        );

    ImportKeys(keys) => V1, Alone, Action::Import, match keys.len() {
        0 => of::event(Code::Comparison),
        count => AuditDetails::of(Detail::Keys, count),
    };
    AmendImports { keys, correct } => V1,
        if *correct { TwoIfRestricted(ImportAmendment::devices(keys)) } else { Alone },
        Action::Import,
        of::event(if *correct { Code::ImportCorrected } else { Code::ImportFilledIn })
            .with(Detail::Keys, keys.len());
    MarkKeyReplaced { protector } => V1, Alone, Action::Import,
        AuditFields {
            protector: Some(*protector), version: KeyVersion::IMPORTED,
            ..of::event(Code::KeyReplaced).into()
        };
    ReportSync(report) => V1, Alone, Action::Import,
        of::event(Code::SyncStatus).with(Detail::Source, &report.source);
    ForgetSync(source) => V1, Alone, Action::Import,
        of::event(Code::SyncForgotten).with(Detail::Source, source);
}
