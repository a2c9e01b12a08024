//! The loosening rule: which commands one administrator cannot apply alone.
//!
//! This file decides what counts as loosening; `pending.rs` holds such commands back. To put
//! another command under the rule, name it in [`CommandBody::setting`] and in
//! [`Batch::loosening`], and call [`Batch::hold_if_loosening`] in its rule.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, Grantee, GroupName, Role, SettingEdit, VolumeId,
};

use super::people::link_summary;
use super::users::assignment_summary;
use super::{Batch, RuleResult};
use crate::query::{
    device_restrictions, groups_from, is_before_first_key, is_unplaced, last_known_grants,
};
use crate::records::{MarkKind, moves_imports};
use crate::{CommandBody, DataSubject, StateChange, Store, StoreError, Transition, UserChange};

/// A setting whose change can loosen dual control: a grant, a denial, a group membership, a device
/// merge or the disclosure policy. Each setting has at most one pending change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Setting<'a> {
    Grant(&'a Grantee, Role),
    Link(&'a BTreeSet<Actor>),
    Denial(&'a DenialSubject),
    GroupMembership(DeviceId, &'a GroupName),
    User(&'a UserChange),
    LostMark(DeviceId),
    LegalHold(DeviceId),
    Merge(DeviceId),
    Inheritance(VolumeId, Option<DeviceId>),
    DisclosurePolicy,
    Erasure(&'a DataSubject),
    Edits(&'a [SettingEdit]),
    Deletion(DeviceId),
    Clock,
}

impl CommandBody {
    /// Returns the setting that the command changes, if that setting is under the loosening rule.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands change no such setting")]
    pub(crate) const fn setting(&self) -> Option<Setting<'_>> {
        match self {
            Self::Grant { grantee, role, .. } | Self::Revoke { grantee, role } => {
                Some(Setting::Grant(grantee, *role))
            }
            Self::LinkCredentials { credentials } => Some(Setting::Link(credentials)),
            Self::Deny { subject, .. } | Self::Allow { subject } => Some(Setting::Denial(subject)),
            Self::AssignUser(change) => Some(Setting::User(change)),
            Self::RegisterDevice(crate::Registration { device, group: Some(group), .. }) => {
                Some(Setting::GroupMembership(*device, group))
            }
            Self::AddToGroup { device, group, .. } | Self::RemoveFromGroup { device, group } => {
                Some(Setting::GroupMembership(*device, group))
            }
            Self::MergeDevice { old, .. } | Self::UnmergeDevice { old } => {
                Some(Setting::Merge(*old))
            }
            Self::EndInheritance { volume, device } => Some(Setting::Inheritance(*volume, *device)),
            Self::ChangeDeviceState(change) => match change.transition {
                Transition::MarkFound => Some(Setting::LostMark(change.device)),
                Transition::LiftHold => Some(Setting::LegalHold(change.device)),
                Transition::Retire | Transition::MarkLost | Transition::PlaceHold => None,
            },
            Self::SetDisclosurePolicy(_) => Some(Setting::DisclosurePolicy),
            Self::EraseUser(erase) => Some(Setting::Erasure(&erase.person)),
            Self::EditSettings(edits) => Some(Setting::Edits(edits.values.as_slice())),
            Self::DeleteDevice { device, .. } => Some(Setting::Deletion(*device)),
            Self::AcceptClock => Some(Setting::Clock),
            _ => None,
        }
    }
}

impl<S: Store> Batch<'_, S> {
    /// Returns whether the cluster has never stored a key. Deleting all keys does not restore this.
    pub(super) fn is_before_first_key(&self) -> Result<bool, StoreError> {
        is_before_first_key(&self.txn, &self.meta)
    }

    /// Returns a summary of how the command loosens a control, or `None` if it does not.
    pub(super) fn loosening(&self, body: &CommandBody) -> RuleResult<Option<String>> {
        if let CommandBody::RegisterDevice(new) = body
            && let Some(group) = new.group.clone()
        {
            if self.repeats_enrolment(new)?
                && self.meta.unconfirmed_restore().is_none()
                && self.policy()?.policy.has_dual_control()
            {
                return Ok(Some(format!("place device {} in group {group}", new.device)));
            }
            return self.loosening(&CommandBody::AddToGroup { device: new.device, group });
        }
        match self.unconditional_loosening(body)? {
            Some(summary) => Ok(Some(summary)),
            None => self.dual_control_loosening(body),
        }
    }

    /// Returns a summary of a command that waits even if no group is under dual control, or `None`
    /// for any other command.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands cannot loosen anything")]
    fn unconditional_loosening(&self, body: &CommandBody) -> RuleResult<Option<String>> {
        Ok(match body {
            CommandBody::ChangeDeviceState(change) => state_loosening(change),
            CommandBody::LinkCredentials { credentials } => Some(link_summary(credentials)),
            CommandBody::Allow { subject } => self
                .could_become_second_person(subject)?
                .then(|| format!("lift the denial of {subject}")),
            // Grants that are limited to the new group could then request and approve its keys.
            CommandBody::AddToGroup { device, group, .. } => {
                (device_restrictions(&self.txn, *device)?.lost.is_some()
                    && !groups_from(&self.txn, *device)?.contains(group))
                .then(|| format!("add lost device {device} to group {group}"))
            }
            // This merge gives each device's groups access to the keys of the other.
            CommandBody::MergeDevice { old, new, automatic: false }
                if moves_imports(*old, *new) =>
            {
                let is_lost = |id| device_restrictions(&self.txn, id).map(|all| all.lost.is_some());
                ((is_lost(*old)? || is_lost(*new)?)
                    && groups_from(&self.txn, *old)? != groups_from(&self.txn, *new)?)
                .then(|| format!("merge the groups of {old} and {new}, one of which is lost"))
            }
            CommandBody::UnmergeDevice { old } => Some(format!("undo the merge of device {old}")),
            CommandBody::EndInheritance { volume, device: Some(device) } => {
                Some(format!("end the restrictions that device {device} has from volume {volume}"))
            }
            CommandBody::EndInheritance { volume, device: None } => {
                Some(format!("end the restrictions that any device has from volume {volume}"))
            }
            CommandBody::AssignUser(change) => Some(assignment_summary(change)),
            CommandBody::EditSettings(edits) => self.edits_loosening(edits)?,
            CommandBody::EraseUser(erase) => Some(format!("erase the personal data of {erase}")),
            CommandBody::DeleteDevice { device, .. } => Some(self.deletion_summary(*device)?),
            CommandBody::AcceptClock => self.clock_summary(),
            _ => None,
        })
    }

    /// Returns a summary of how the command loosens dual control, or `None` if it does not.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most commands cannot loosen anything")]
    fn dual_control_loosening(&self, body: &CommandBody) -> RuleResult<Option<String>> {
        let policy = self.policy()?.policy;
        // Until the first key is stored there is nothing to protect, so that a single
        // administrator can set a cluster up in any order.
        if !policy.has_dual_control() || self.is_before_first_key()? {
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
            // The device may have been under dual control before the restore.
            CommandBody::AddToGroup { device, group }
                if !policy.requires_dual_control(group) && is_unplaced(&self.txn, *device)? =>
            {
                Some(format!("place device {device} in group {group}, without dual control"))
            }
            // Grants that are limited to the new group could then request and approve its keys.
            // Assigning a marked group that a token gave only extends it to the earlier keys.
            CommandBody::AddToGroup { device, group, .. } => {
                let groups = groups_from(&self.txn, *device)?;
                (is_marked(&device_restrictions(&self.txn, *device)?.groups)
                    && !(policy.requires_dual_control(group) && groups.contains(group)))
                .then(|| format!("add dual-control device {device} to group {group}"))
            }
            // This merge adds the device to the groups that were assigned to the imported name.
            CommandBody::MergeDevice { old: imported, new: device, automatic: false }
                if moves_imports(*imported, *device) =>
            {
                let mut added = groups_from(&self.txn, *imported)?;
                let groups = groups_from(&self.txn, *device)?;
                // It also gives the device's groups access to the imported keys.
                if is_marked(&added) && !groups.is_subset(&added) {
                    return Ok(Some(format!(
                        "give the dual-control keys of {imported} to {device}"
                    )));
                }
                let assigned = groups_from(&self.txn, *device)?;
                added.retain(|group| {
                    !(assigned.contains(group)
                        || policy.requires_dual_control(group) && groups.contains(group))
                });
                let restricting = device_restrictions(&self.txn, *device)?.groups;
                (is_marked(&restricting) && !added.is_empty()).then(|| {
                    format!("add dual-control device {device} to the groups of {imported}")
                })
            }
            _ => None,
        })
    }

    /// Returns whether lifting a denial could give one administrator the second person whom an
    /// approval requires, because the grants of a denied credential stay confirmed.
    fn could_become_second_person(&self, subject: &DenialSubject) -> RuleResult<bool> {
        if !can_act_as_operator(subject) {
            return Ok(false);
        }
        let is_administrator = match subject {
            // The owner of a fingerprint is unknown, and so are the current groups of a login.
            DenialSubject::Certificate(_) | DenialSubject::Identity(Actor::Oidc(_)) => true,
            DenialSubject::Identity(actor) => last_known_grants(&self.txn, actor)?
                .iter()
                .any(|grant| grant.role == Role::Administrator),
            DenialSubject::AgentCa(_) => false,
        };
        let is_guarded = is_administrator || self.policy()?.policy.has_dual_control();
        Ok(is_guarded && !self.is_before_first_key()?
            || self.count_marked(MarkKind::Lost, 1)? > 0
            || self.count_marked(MarkKind::Hold, 1)? > 0)
    }
}

/// Returns a summary of a change that removes a lost mark or a legal hold, or `None` for a change
/// that sets a mark.
fn state_loosening(StateChange { device, transition, reason }: &StateChange) -> Option<String> {
    match transition {
        Transition::MarkFound => Some(format!("mark lost device {device} as found: {reason}")),
        Transition::LiftHold => Some(format!("lift the legal hold of device {device}: {reason}")),
        Transition::Retire | Transition::MarkLost | Transition::PlaceHold => None,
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
