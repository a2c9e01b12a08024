//! The replicated settings.

use holdfast_core::domain::{AuditAction, AuditOutcome, Right, SettingValue, limits};

use super::audit_fields::{AuditFields, detail_text};
use super::{Batch, Context, RuleResult};
use crate::query::{setting_history_from, settings_from};
use crate::records::{RememberedResponse, keys};
use crate::{Accepted, Store, StoreError, Table, codec};

impl<S: Store> Batch<'_, S> {
    /// Changes a setting. The audit record has the old value and the new one.
    pub(super) fn set_setting(
        &mut self,
        context: &Context<'_>,
        value: &SettingValue,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeSettings)? {
            return Ok(accepted);
        }
        if let Some(held) = self.hold_if_loosening(context)? {
            return Ok(held);
        }
        let mut settings = settings_from(&self.txn)?;
        let old = settings.get(value.key());
        let changed = old != *value;
        if changed {
            settings.set(value.clone());
            self.txn.put(Table::Controls, &keys::SETTINGS.into(), codec::encode(&settings))?;
        }
        let detail = detail_text(old.describe_change(value));
        let audit_fields = AuditFields { detail, ..AuditFields::default() };
        self.record(context, AuditAction::SettingChange, AuditOutcome::Ok, audit_fields);
        if changed {
            self.extend_setting_history(self.meta.audit.sequence)?;
        }
        if !context.is_released {
            self.remember(context, RememberedResponse::GrantedChanged(changed))?;
            self.void_outdated_changes(context)?;
        }
        Ok(Accepted::Done { changed })
    }

    /// Returns a summary of the change if the new value loosens a control.
    pub(super) fn setting_loosening(
        &self,
        value: &SettingValue,
    ) -> Result<Option<String>, StoreError> {
        let settings = settings_from(&self.txn)?;
        let summary = || format!("change {}", settings.get(value.key()).describe_change(value));
        Ok(settings.is_loosened_by(value).then(summary))
    }

    /// Adds the audit records from `first` to the newest one to the history of the settings.
    pub(super) fn extend_setting_history(&mut self, first: u64) -> Result<(), StoreError> {
        let mut history = setting_history_from(&self.txn)?;
        history.sequences.extend(first..=self.meta.audit.sequence);
        let excess = history.sequences.len().saturating_sub(limits::MAX_SETTING_HISTORY);
        history.sequences.drain(..excess);
        self.txn.put(Table::Controls, &keys::SETTING_HISTORY.into(), codec::encode(&history))
    }
}
