//! The loosening rule: which commands one administrator cannot apply alone.
//!
//! This file decides what counts as loosening; `pending.rs` holds such commands back. To put
//! another command under the rule, name it in [`CommandBody::setting`] and in
//! [`Batch::loosening`], and call [`Batch::hold_if_loosening`] in its rule.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, DenialSubject, DeviceId, GroupName, OperatorName, Right, Role};

use super::{Batch, RuleResult};
use crate::query::{Source as _, assigned_groups_from, granted_from, groups_from};
use crate::{CommandBody, Store, Table};

/// Rights that let an identity be one of the two people that dual control asks for. An
/// administrator who gives one of them to a second identity of their own is both people.
const DUAL_CONTROL_RIGHTS: [Right; 3] =
    [Right::DiscloseKeys, Right::ApproveDisclosures, Right::DecidePendingChanges];

/// A setting whose change can loosen dual control: a grant, a denial, a group membership, a device
/// merge or the disclosure policy. Each setting has at most one pending change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Setting<'a> {
    Grant(&'a OperatorName, Role),
    Denial(&'a DenialSubject),
    GroupMembership(DeviceId, &'a GroupName),
    Join(DeviceId),
    DisclosurePolicy,
}

impl CommandBody {
    /// Returns the setting that the command changes, if that setting is under the loosening rule.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands change no such setting")]
    pub(crate) const fn setting(&self) -> Option<Setting<'_>> {
        match self {
            Self::Grant { operator, role, .. } | Self::Revoke { operator, role } => {
                Some(Setting::Grant(operator, *role))
            }
            Self::Deny { subject, .. } | Self::Allow { subject } => Some(Setting::Denial(subject)),
            Self::AddToGroup { device, group } | Self::RemoveFromGroup { device, group } => {
                Some(Setting::GroupMembership(*device, group))
            }
            Self::JoinDevice { imported, .. } | Self::UnjoinDevice { imported } => {
                Some(Setting::Join(*imported))
            }
            Self::SetDisclosurePolicy(_) => Some(Setting::DisclosurePolicy),
            _ => None,
        }
    }
}

impl<S: Store> Batch<'_, S> {
    /// Returns a summary of how the command loosens dual control, or `None` if it does not.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands cannot loosen anything")]
    pub(super) fn loosening(&self, body: &CommandBody) -> RuleResult<Option<String>> {
        let policy = self.policy()?.policy;
        // Until the first key is stored there is nothing to protect, so that a single
        // administrator can set a cluster up in any order. Keys are never deleted.
        if !policy.has_dual_control() || self.txn.range(Table::Keys, &[], &[], 1)?.is_empty() {
            return Ok(None);
        }
        let is_marked = |groups: &BTreeSet<GroupName>| {
            groups.iter().any(|one| policy.requires_dual_control(one))
        };
        Ok(match body {
            CommandBody::SetDisclosurePolicy(set) => {
                let loosened = policy.loosened_by(&set.policy);
                (!loosened.is_empty()).then(|| loosened.join("; "))
            }
            // Also if another group keeps the device under dual control: that group may be about
            // to leave the policy by a pending change that looked harmless.
            CommandBody::RemoveFromGroup { device, group } => (policy.requires_dual_control(group)
                && groups_from(&self.txn, *device)?.contains(group))
            .then(|| format!("remove device {device} from dual-control group {group}")),
            // Grants that are limited to the new group could then request and approve its keys.
            // Assigning a marked group that a token gave only extends it to the earlier keys.
            CommandBody::AddToGroup { device, group } => {
                let groups = groups_from(&self.txn, *device)?;
                (is_marked(&groups)
                    && !(policy.requires_dual_control(group) && groups.contains(group)))
                .then(|| format!("add dual-control device {device} to group {group}"))
            }
            // A join adds the device to the groups that were assigned to the imported name.
            CommandBody::JoinDevice { imported, device } => {
                let mut added = assigned_groups_from(&self.txn, *imported)?;
                let groups = groups_from(&self.txn, *device)?;
                // It also gives the device's groups access to the imported keys.
                if is_marked(&added) && !groups.is_subset(&added) {
                    return Ok(Some(format!(
                        "give the dual-control keys of {imported} to {device}"
                    )));
                }
                let assigned = assigned_groups_from(&self.txn, *device)?;
                added.retain(|group| {
                    !(assigned.contains(group)
                        || policy.requires_dual_control(group) && groups.contains(group))
                });
                (is_marked(&groups) && !added.is_empty()).then(|| {
                    format!("add dual-control device {device} to the groups of {imported}")
                })
            }
            CommandBody::Grant { operator, role, reach } => {
                let granted = granted_from(&self.txn, operator)?;
                let widens = granted.scope_of(*role).is_none_or(|old| !old.contains(reach));
                (widens && DUAL_CONTROL_RIGHTS.iter().any(|right| right.roles().contains(role)))
                    .then(|| format!("grant {role} to {operator} for {reach}"))
            }
            CommandBody::Allow { subject } => {
                can_act_as_operator(subject).then(|| format!("lift the denial of {subject}"))
            }
            _ => None,
        })
    }
}

/// Returns whether the subject of a denial may be able to request or approve a disclosure. The
/// owner of a fingerprint is unknown, and a node can propose commands in any name.
const fn can_act_as_operator(subject: &DenialSubject) -> bool {
    match subject {
        DenialSubject::Identity(Actor::Operator(_) | Actor::Oidc(_) | Actor::Node(_))
        | DenialSubject::Certificate(_) => true,
        DenialSubject::Identity(Actor::Agent(_)) | DenialSubject::AgentCa(_) => false,
    }
}
