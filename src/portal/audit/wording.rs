//! The words in which pages show the names, codes and details of audit records. The downloads have
//! the recorded values instead.

use std::collections::BTreeMap;

use holdfast_auth::Operation;
use holdfast_core::domain::{Actor, AuditAction, AuditCode, AuditDetails, Detail, DetailKind};

use crate::controls::changes::{setting_label, setting_line};
use crate::layout::cell::{Cell, sentence};

/// The disclosure limits, each with the details of its previous and its new value.
const LIMITS: [(&str, Detail, Detail); 5] = [
    ("Keys per person and hour", Detail::OldRequesterPerHour, Detail::RequesterPerHour),
    ("Keys per person and day", Detail::OldRequesterPerDay, Detail::RequesterPerDay),
    ("Keys per hour in total", Detail::OldClusterPerHour, Detail::ClusterPerHour),
    ("Seconds for which an approval is valid", Detail::OldApprovalSeconds, Detail::ApprovalSeconds),
    ("Groups under dual control", Detail::OldDualControl, Detail::DualControl),
];

/// Returns the title of the action with this name.
pub(super) fn action(name: &str) -> String {
    let title = match name.parse() {
        Ok(AuditAction::Bootstrap) => "Create cluster",
        Ok(AuditAction::Escrow) => "Escrow key",
        Ok(AuditAction::Find) => "Search for key",
        Ok(AuditAction::Disclose) => "Disclose key",
        Ok(AuditAction::Grant) => "Grant role",
        Ok(AuditAction::GrantConfirm) => "Confirm role",
        Ok(AuditAction::UserLink) => "Link credentials",
        Ok(AuditAction::Revoke) => "Revoke role",
        Ok(AuditAction::AuditRead) => "Read audit log",
        Ok(AuditAction::Refuse) => "Attempt",
        Ok(AuditAction::NodeAdmit) => "Admit server",
        Ok(AuditAction::Deny) => "Deny access",
        Ok(AuditAction::Allow) => "Allow access",
        Ok(AuditAction::Rotate) => "Rotate escrow key",
        Ok(AuditAction::Reseal) => "Re-encrypt keys",
        Ok(AuditAction::Rekey) => "Change root key",
        Ok(AuditAction::SignerRenew) => "Renew escrow signer",
        Ok(AuditAction::OperatorRenew) => "Renew user certificate",
        Ok(AuditAction::AgentCa) => "Create enrolment CA",
        Ok(AuditAction::TokenIssue) => "Issue token",
        Ok(AuditAction::TokenRevoke) => "Revoke token",
        Ok(AuditAction::ServiceTokenIssue) => "Create service token",
        Ok(AuditAction::ServiceTokenRevoke) => "Revoke service token",
        Ok(AuditAction::Renew) => "Renew device certificate",
        Ok(AuditAction::RenewExpired) => "Renew expired certificate",
        Ok(AuditAction::IdConflict) => "Shared device ID",
        Ok(AuditAction::IdConflictEnd) => "End of shared device ID",
        Ok(AuditAction::GroupAdd) => "Add to group",
        Ok(AuditAction::GroupRemove) => "Remove from group",
        Ok(AuditAction::UserAssign) => "Assign user",
        Ok(AuditAction::UserRemove) => "Remove user",
        Ok(AuditAction::ApprovalRequest) => "Request key",
        Ok(AuditAction::ApprovalGrant) => "Approve key request",
        Ok(AuditAction::ApprovalDeny) => "Deny key request",
        Ok(AuditAction::DisclosurePolicy) => "Change disclosure limits",
        Ok(AuditAction::MassRecoveryPropose) => "Propose mass recovery",
        Ok(AuditAction::MassRecoveryConfirm) => "Confirm mass recovery",
        Ok(AuditAction::MassRecoveryStart) => "Start mass recovery",
        Ok(AuditAction::ModeChange) => "Switch mode",
        Ok(AuditAction::MassRecoveryEnd) => "End mass recovery",
        Ok(AuditAction::ChangePropose) => "Propose change",
        Ok(AuditAction::ChangeApprove) => "Approve change",
        Ok(AuditAction::ChangeCancel) => "Discard change",
        Ok(AuditAction::TpmOrder) => "Order TPM enrolment",
        Ok(AuditAction::FindingsDismiss) => "Dismiss findings",
        Ok(AuditAction::CompliancePolicy) => "Change policy",
        Ok(AuditAction::ExemptionRequest) => "Request exemption",
        Ok(AuditAction::ExemptionGrant) => "Approve exemption",
        Ok(AuditAction::ExemptionDeny) => "Deny exemption",
        Ok(AuditAction::DeviceRetire) => "Retire device",
        Ok(AuditAction::HoldPlace) => "Place legal hold",
        Ok(AuditAction::HoldLift) => "Lift legal hold",
        Ok(AuditAction::UserErase) => "Erase user",
        Ok(AuditAction::SettingChange) => "Change setting",
        Ok(AuditAction::DeletionSchedule) => "Schedule deletion",
        Ok(AuditAction::DeletionCancel) => "Cancel deletion",
        Ok(AuditAction::KeyDelete) => "Delete key",
        Ok(AuditAction::DeviceDelete) => "Delete device",
        Ok(AuditAction::BindingCreate) => "Create binding",
        Ok(AuditAction::BindingTest) => "Test binding",
        Ok(AuditAction::BindingRevoke) => "Revoke binding",
        _ => return sentence(name),
    };
    title.to_owned()
}

/// Returns the reason for a refusal in words. Most codes consist of the right words.
pub(super) fn refusal(code: &str) -> String {
    sentence(match code {
        "ROLE_MISSING" | "NOT_GRANTED" => "no role permits this",
        "OUTSIDE_GROUPS" => "the device is outside the person's groups",
        "CERTIFICATE_DENIED" => "the caller is denied access",
        "FOREIGN_DEVICE" | "FOREIGN_VOLUME" => "this belongs to another device",
        "POLICY_CHANGED" | "STALE_VERSION" => "changed in the meantime",
        "APPROVAL_DECIDED" | "EXEMPTION_DECIDED" => "already decided",
        _ => return sentence(&code.to_lowercase().replace('_', " ")),
    })
}

/// Returns the short name of an actor.
pub(super) fn actor(actor: &Actor) -> String {
    match actor {
        Actor::Node(id) => format!("Server {id}"),
        Actor::Agent(id) => format!("Device {:.8}", id.to_string()),
        Actor::Operator(name) => name.to_string(),
        Actor::Service(name) => format!("Service account {name}"),
        Actor::Oidc(login) => login.subject().to_owned(),
    }
}

/// Returns what a caller tried to do with the RPC of this name.
fn operation(name: &str) -> String {
    let known = Operation::ALL.iter().find(|one| one.name() == name && !one.is_for_devices());
    if let Some(right) = known.and_then(|one| one.right()) {
        return right.description().to_owned();
    }
    let spaced = name.chars().flat_map(|c| c.is_uppercase().then_some(' ').into_iter().chain([c]));
    spaced.collect::<String>().trim().to_lowercase()
}

/// Returns what a record changed from and to, and the details that this text covers. `applied` is
/// the record's action, or `None` if it was refused.
pub(super) fn difference(
    applied: Option<AuditAction>,
    details: &AuditDetails,
) -> (String, Vec<Detail>) {
    let list = |detail, empty: &str| match details.all(detail) {
        [] => empty.to_owned(),
        values => values.join(", "),
    };
    if let Some(key) = details.get(Detail::Setting) {
        let old = details.get(Detail::OldValue).or(details.get(Detail::KeptValue));
        let covered = vec![Detail::Setting, Detail::OldValue, Detail::KeptValue, Detail::NewValue];
        return (
            setting_line(key, old.unwrap_or_default(), details.get(Detail::NewValue)),
            covered,
        );
    }
    let (text, covered) = match applied {
        Some(action @ (AuditAction::Grant | AuditAction::Revoke)) => {
            let scope = |is_granted| if is_granted { "all devices" } else { "not granted" };
            let old = list(Detail::OldGroups, scope(details.has(Detail::OldAllDevices)));
            let new = list(Detail::Groups, scope(action == AuditAction::Grant));
            (
                format!("from {old} to {new}"),
                vec![Detail::Groups, Detail::OldGroups, Detail::OldAllDevices],
            )
        }
        Some(AuditAction::DisclosurePolicy) => {
            let changed =
                LIMITS.into_iter().filter(|(_, old, new)| details.all(*old) != details.all(*new));
            let lines = changed.map(|(label, old, new)| {
                format!("{label}: from {} to {}", list(old, "none"), list(new, "none"))
            });
            (
                lines.collect::<Vec<_>>().join(" · "),
                LIMITS.into_iter().flat_map(|(_, old, new)| [old, new]).collect(),
            )
        }
        Some(AuditAction::CompliancePolicy) => {
            let text =
                details.get(Detail::PolicyVersion).map(|one| format!("What version {one} changed"));
            (text.unwrap_or_default(), vec![Detail::PolicyVersion, Detail::ReplacedVersion])
        }
        // Each value that is changed has a record with its own setting.
        Some(AuditAction::SettingChange)
            if details.has(Detail::Settings) && !details.has(Detail::Event) =>
        {
            (String::new(), vec![Detail::Settings])
        }
        _ => return Default::default(),
    };
    (if text.is_empty() { "Nothing changed".to_owned() } else { text }, covered)
}

/// Returns the phrase of a detail on a page, or `None` if only the downloads have the detail.
const fn phrase(detail: Detail) -> Option<&'static str> {
    Some(match detail {
        Detail::Operation => "tried to {}",
        Detail::RefusingNode => " on server {}",
        Detail::GranteeGroup => " of the members of {}",
        Detail::Node => "server {}",
        Detail::FromNode => " with the root key from server {}",
        Detail::BackupNode => "backup of server {}",
        Detail::MissingNodes => "without servers {}",
        Detail::CopiedNodes => "copies of servers {}",
        Detail::AgentCa => "enrolment CA {}",
        Detail::DetectedMs => "detected {}",
        Detail::BackupTimeMs => "created {}",
        Detail::FilterSinceMs => "since {}",
        Detail::FilterUntilMs => "until {}",
        Detail::Days | Detail::Seconds => " for {}",
        Detail::Devices | Detail::Keys => "{}",
        // The row has the mark of the clock at its end, where it cannot be cut off.
        Detail::ClockInDoubt
        | Detail::BackupIndex
        | Detail::Incarnation
        | Detail::PolicyDigest
        | Detail::ShareSet
        | Detail::Installation
        | Detail::PresentedCertificate
        | Detail::PreviousCertificate => return None,
        _ => detail.phrase(),
    })
}

fn value(details: &AuditDetails, detail: Detail, value: &str) -> String {
    let number = details.number(detail).unwrap_or_default();
    let counted =
        |count: u64, unit: &str| format!("{count} {unit}{}", if count == 1 { "" } else { "s" });
    match detail {
        Detail::Event | Detail::Cause => {
            details.code(detail).map_or("", AuditCode::phrase).to_owned()
        }
        Detail::Operation => operation(value),
        Detail::ProposedAction | Detail::FilterAction => action(value),
        Detail::Blocker => refusal(value),
        Detail::Settings => setting_label(value),
        Detail::Role | Detail::VolumeKind | Detail::TestResult => value.replace('-', " "),
        Detail::Token
        | Detail::Binding
        | Detail::OtherDevice
        | Detail::FilterDevice
        | Detail::FilterKey => {
            format!("{value:.8}")
        }
        Detail::Roles => match value.split_once(':') {
            Some((role, group)) => format!("{} for {group}", role.replace('-', " ")),
            None => value.replace('-', " "),
        },
        Detail::Certificate => format!("{value:.15}…"),
        Detail::DetectedMs
        | Detail::BackupTimeMs
        | Detail::FilterSinceMs
        | Detail::FilterUntilMs => Cell::at(number).text,
        Detail::Days => counted(number, "day"),
        Detail::Devices => counted(number, "device"),
        Detail::Keys => counted(number, "key"),
        Detail::Seconds => {
            let mut units = [(86_400, "day"), (3600, "hour"), (60, "minute")].into_iter();
            let (size, unit) =
                units.find(|(size, _)| number.is_multiple_of(*size)).unwrap_or((1, "second"));
            counted(number / size, unit)
        }
        _ => value.to_owned(),
    }
}

/// Renders the details that are not `covered`. `names` has the name of each identity in them.
pub(super) fn details(
    details: &AuditDetails,
    covered: &[Detail],
    names: &BTreeMap<&str, String>,
) -> String {
    details.render(
        |detail| phrase(detail).filter(|_| !covered.contains(&detail)),
        |detail, text| match names.get(text) {
            Some(name) if detail.kind() == DetailKind::Login => name.clone(),
            _ => value(details, detail, text),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_phrase_or_operation_has_an_internal_name_and_typed_text_is_unchanged() {
        for text in Detail::ALL.iter().filter_map(|one| phrase(*one)) {
            assert!(!["/", "node", "Unix", "index"].iter().any(|bad| text.contains(bad)), "{text}");
        }
        assert!(Operation::ALL.iter().all(|one| !operation(one.name()).contains(one.name())));
        let rita = "oidc/https://idp#rita";
        let all = AuditDetails::of(Detail::Approver, rita).with(Detail::Reason, rita);
        assert_eq!(
            details(&all, &[], &[(rita, "Rita".to_owned())].into()),
            format!("by Rita: {rita}")
        );
    }
}
