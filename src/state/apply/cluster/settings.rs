//! The replicated settings.

use holdfast_core::domain::{
    Actor, AuditAction, AuditCode, AuditOutcome, Detail, Mode, Right, SettingEdit, SettingEdits,
    SettingGroup, Settings, limits,
};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{Source as _, setting_history_from, settings_from, settings_version};
use crate::records::{GroupSettings, RememberedResponse, keys};
use crate::{Accepted, CommandBody, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    /// Changes settings. Each changed value has an audit record with the old value and the
    /// new one.
    pub(in crate::apply) fn edit_settings(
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

        let changes = old.describe_changes(&new);
        if changes.is_empty() {
            return self.finish_change(context, false);
        }

        for group in SettingEdit::groups(edits) {
            self.put_settings(&new, group)?;
        }
        if old.group(SettingGroup::Login) != new.group(SettingGroup::Login) {
            self.apply_login_change(context, &old, &new)?;
        }

        if old.provider_digest() != new.provider_digest() {
            // These name identities of the previous provider. With a new identity, the proposer
            // could approve their own change.
            self.void_changes(context, AuditCode::ProviderChanged, |command| {
                matches!(command.actor, Actor::Oidc(_))
                    || matches!(command.body, CommandBody::LinkCredentials { .. })
            })?;
        }

        let first = self.meta.audit.sequence + 1;
        for details in changes {
            self.record(context, AuditAction::SettingChange, AuditOutcome::Ok, details.into());
        }
        self.extend_setting_history(first)?;

        self.remember(context, RememberedResponse::GrantedChanged(true))?;
        Ok(Accepted::Done { changed: true })
    }

    fn put_settings(&mut self, settings: &Settings, group: SettingGroup) -> Result<(), StoreError> {
        let key = keys::settings(group);
        let values = settings.group(group);
        if values.is_empty() {
            self.txn.remove(Table::Controls, &key)
        } else {
            self.txn.put(Table::Controls, &key, codec::encode(&GroupSettings { values }))
        }
    }

    /// Removes the setting and the records of automatic deletion from a preview's restored state.
    pub(super) fn remove_automatic_deletion(&mut self) -> Result<(), StoreError> {
        let prefix = keys::PREVIEW_RETENTION_PREFIX;
        for (key, _) in self.txn.range(Table::Deletions, prefix, &[], usize::MAX)? {
            self.txn.remove(Table::Deletions, &key)?;
        }

        // The decoder omits the removed setting.
        let settings = settings_from(&self.txn, &[SettingGroup::Retention])?;
        self.put_settings(&settings, SettingGroup::Retention)
    }

    /// Audits each value of the pending change `id`.
    pub(in crate::apply) fn record_proposed_settings(
        &mut self,
        context: &Context<'_>,
        edits: &SettingEdits,
        id: u64,
    ) -> Result<(), StoreError> {
        let old = settings_from(&self.txn, &SettingGroup::ALL)?;
        for details in old.describe_proposal(&old.clone().with(edits)) {
            let fields = details.with(Detail::Change, id).into();
            self.record(context, AuditAction::ChangePropose, AuditOutcome::Ok, fields);
        }
        Ok(())
    }

    /// Ends the sessions whose claims a change of the login makes outdated, except those of the
    /// people who make the change, who may have to correct it. A login link has no such claims.
    fn apply_login_change(
        &mut self,
        context: &Context<'_>,
        old: &Settings,
        new: &Settings,
    ) -> Result<(), StoreError> {
        let is_outdated = old.login_digest() != new.login_digest();
        // Only two people can vouch for claims from the old settings.
        let is_approved = context.approver.is_some();
        let changes_factor = old.changed_keys(new).any(|key| key.starts_with("oidc.second_factor"));
        // With a session under the old identity and another under the new one, one person could
        // approve their own changes.
        let keeps_authors =
            self.meta.mode == Mode::Standard || old.provider_digest() == new.provider_digest();
        let authors = [Some(&context.command.actor), context.approver];

        self.update_sessions(|mut session| {
            let is_author = keeps_authors
                && authors.contains(&Some(&session.person))
                && !session.claims.is_self_service_only;
            session.has_changed_login |= is_author;
            if is_author && is_approved && session.certificate.is_none() {
                session.claims.login_digest = new.login_digest();
            }

            if is_outdated {
                session.accounts.clear();
            }
            if changes_factor {
                session.claims.lacks_second_factor = new.requires_second_factor();
            }

            (!is_outdated || is_author || session.certificate.is_some()).then_some(session)
        })
    }

    /// Records an accepted test mail. The tested settings may never be saved, so the evidence for
    /// those in force is kept.
    pub(in crate::apply) fn record_mail_test(
        &mut self,
        context: &Context<'_>,
        digest: u64,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeSettings)? {
            return Ok(accepted);
        }

        let in_force = settings_from(&self.txn, &[SettingGroup::Mail])?.mail_digest();
        self.meta.mail_tests.retain(|tested| *tested == in_force);
        self.meta.mail_tests.insert(digest);

        self.finish_change(context, true)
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
