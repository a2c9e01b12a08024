//! The device groups that commands and stored rules name.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    CompliancePolicy, GroupName, NetworkUnlockScope, PolicyText, SettingGroup, Settings,
};

use crate::query::{
    Source, grants_from, pending_changes_from, policy_from, policy_version_from, settings_from,
    tokens_from,
};
use crate::{CommandBody, StateMeta, Store, StoreError};

impl CommandBody {
    /// Returns the groups that must exist for the command to be accepted.
    #[expect(clippy::wildcard_enum_match_arm, reason = "few commands name a group")]
    pub fn named_groups(&self) -> BTreeSet<GroupName> {
        match self {
            Self::AddToGroup { group, .. } | Self::RemoveFromGroup { group, .. } => {
                [group.clone()].into()
            }
            Self::IssueToken(issue) => [issue.binding.group.clone()].into(),
            Self::RegisterDevice(registration) => registration.group.iter().cloned().collect(),
            Self::Grant { reach, .. } => reach.groups().cloned().collect(),
            Self::SetDisclosurePolicy(set) => set.policy.parts().dual_control,
            Self::SetCompliancePolicy(set) => set.groups.clone(),
            Self::EditSettings(edits) => groups_in_settings(&Settings::default().with(edits)),
            _ => BTreeSet::new(),
        }
    }
}

/// Returns the groups of a policy, whose syntax the proposing node has checked.
fn groups_in_policy(text: &PolicyText) -> BTreeSet<GroupName> {
    CompliancePolicy::parse(text.as_str())
        .iter()
        .flat_map(CompliancePolicy::groups)
        .cloned()
        .collect()
}

/// Returns the groups that are excluded from self-service.
pub(crate) fn groups_without_self_service(
    source: &impl Source,
) -> Result<Vec<GroupName>, StoreError> {
    Ok(Vec::from_iter(groups_in_settings(&settings_from(source, &[SettingGroup::Login])?)))
}

/// Returns the groups in the settings, whose syntax the proposing node has checked.
fn groups_in_settings(settings: &Settings) -> BTreeSet<GroupName> {
    settings
        .list("self_service.without")
        .into_iter()
        .flat_map(str::parse)
        .chain(NetworkUnlockScope::of(settings).groups)
        .collect()
}

/// Returns the groups that a usable token, a grant, the policy, dual control, a setting or a
/// proposed change names.
pub fn groups_of_rules(store: &impl Store) -> Result<BTreeSet<GroupName>, StoreError> {
    let meta = StateMeta::load(store)?;
    let mut groups = groups_in_settings(&settings_from(store, &SettingGroup::ALL)?);
    let policy = policy_version_from(store, meta.compliance_policy)?;
    groups.extend(policy.iter().flat_map(|policy| groups_in_policy(&policy.text)));
    groups.extend(policy_from(store)?.iter().flat_map(|record| record.policy.parts().dual_control));
    groups.extend(grants_from(store, &[])?.iter().flat_map(|grant| grant.reach.groups()).cloned());

    for token in tokens_from(store, None, usize::MAX)? {
        if !token.revoked && meta.time < token.expires_at {
            groups.insert(token.binding.group);
        }
    }
    for change in pending_changes_from(store, 0, usize::MAX)? {
        groups.extend(change.command.body.named_groups());
    }

    Ok(groups)
}
