//! The replicated settings.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    AuditAction, AuditOutcome, Detail, Right, SettingDefinition, SettingEdit, SettingEdits,
    SettingGroup, Settings, limits,
};

use super::{Batch, Context, RuleResult};
use crate::query::{
    backups_from, forwarded_from, setting_history_from, settings_from, settings_version,
};
use crate::records::{GroupSettings, RememberedResponse, keys};
use crate::{Accepted, Destination, Rejection, Store, StoreError, Table, codec};

impl<S: Store> Batch<'_, S> {
    /// Changes settings. Each changed value has an audit record with the old value and the
    /// new one, and so has each value that a pending change proposes.
    pub(super) fn edit_settings(
        &mut self,
        context: &Context<'_>,
        edits: &SettingEdits,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeSettings)? {
            return Ok(accepted);
        }
        let old = settings_from(&self.txn, &SettingGroup::ALL)?;
        let new = old.clone().with(edits);
        // The server has checked this before it proposed the command, so another change came first.
        old.check_stored_secrets(&new).map_err(|_| Rejection::SettingsChanged)?;
        let pending = self.pending_changes()?;
        if !context.is_released && edits.is_outdated(&settings_version(&old, &pending)) {
            // A form that is sent twice conflicts only with itself.
            if old == new {
                return Ok(Accepted::Done { changed: false });
            }
            if pending.iter().all(|change| change.command.body != context.command.body) {
                return Err(Rejection::SettingsChanged.into());
            }
        }
        let proposed = self.meta.changes_proposed;
        if let Some(held) = self.hold_if_loosening(context)? {
            let id = self.meta.changes_proposed;
            for details in old.describe_proposal(&new).into_iter().filter(|_| id != proposed) {
                let fields = details.with(Detail::Change, id).into();
                self.record(context, AuditAction::ChangePropose, AuditOutcome::Ok, fields);
            }
            return Ok(held);
        }
        let changes = old.describe_changes(&new);
        if changes.is_empty() {
            return self.finish_change(context, false);
        }
        for group in SettingEdit::groups(edits) {
            let (key, values) = (keys::settings(group), new.group(group));
            if values.is_empty() {
                self.txn.remove(Table::Controls, &key)?;
            } else {
                self.txn.put(Table::Controls, &key, codec::encode(&GroupSettings { values }))?;
            }
        }
        if changes_who_logs_in(&old, &new) {
            self.end_sessions(|_| true)?;
        }
        if old.provider_digest() != new.provider_digest() {
            self.void_changes_of_provider(context)?;
        }
        let first = self.meta.audit.sequence + 1;
        for details in changes {
            self.record(context, AuditAction::SettingChange, AuditOutcome::Ok, details.into());
        }
        self.extend_setting_history(first)?;
        if !context.is_released {
            self.remember(context, RememberedResponse::GrantedChanged(true))?;
            self.void_outdated_changes(context)?;
        }
        Ok(Accepted::Done { changed: true })
    }

    /// Returns a summary of the edits if they loosen a control. The summary names no value, because
    /// a part of a change must not be mistaken for all of it.
    pub(super) fn edits_loosening(
        &self,
        edits: &[SettingEdit],
    ) -> Result<Option<String>, StoreError> {
        let old = settings_from(&self.txn, &SettingGroup::ALL)?;
        let new = old.clone().with(edits);
        let summary = || {
            let changed = old.changed_keys(&new).filter_map(SettingDefinition::of);
            let groups: Vec<_> = changed.map(|definition| definition.group).collect();
            let values = if groups.len() == 1 { "value" } else { "values" };
            let names = describe_groups(groups.iter().copied().collect());
            format!("change {} {values} of the {names}", groups.len())
        };
        if self.is_before_first_key()? {
            let is_loosened = old.is_loosened_in(&new, SettingGroup::is_applied_by_state_machine);
            return Ok(is_loosened.then(summary));
        }
        let forwarded = forwarded_from(&self.txn)?;
        let has_backup = backups_from(&self.txn)?.is_some_and(|last| !last.stored.is_empty());
        let has_received = |group| match group {
            SettingGroup::RecordsFile => forwarded.last(Destination::File) > 0,
            SettingGroup::Syslog => forwarded.last(Destination::Syslog) > 0,
            SettingGroup::Webhook => forwarded.last(Destination::Webhook) > 0,
            SettingGroup::Backup => has_backup,
            SettingGroup::Device
            | SettingGroup::Retention
            | SettingGroup::User
            | SettingGroup::Mail
            | SettingGroup::Login
            | SettingGroup::Portal => true,
        };
        Ok(old.is_loosened_by(&new, has_received).then(summary))
    }

    /// Adds the audit records from `first` to the newest one to the history of the settings.
    fn extend_setting_history(&mut self, first: u64) -> Result<(), StoreError> {
        let mut history = setting_history_from(&self.txn)?;
        history.sequences.extend(first..=self.meta.audit.sequence);
        let excess = history.sequences.len().saturating_sub(limits::MAX_SETTING_HISTORY);
        history.sequences.drain(..excess);
        self.txn.put(Table::Controls, &keys::SETTING_HISTORY.into(), codec::encode(&history))
    }
}

/// Names groups, such as `mail, login settings`.
fn describe_groups(groups: BTreeSet<SettingGroup>) -> String {
    let names: Vec<_> = groups.into_iter().map(SettingGroup::as_str).collect();
    format!("{} settings", names.join(", "))
}

/// Returns whether the identities, groups or accounts that sessions have stored may be outdated.
pub(super) fn changes_who_logs_in(old: &Settings, new: &Settings) -> bool {
    let prefixes = ["oidc.", "directory.", "self_service.claims", "portal.client_id"];
    old.changed_keys(new).any(|key| {
        key != "directory.password" && prefixes.iter().any(|prefix| key.starts_with(prefix))
    })
}
