//! The replicated settings of a cluster, which `holdfast settings` shows and changes.
//!
//! They are stored as texts under dotted names. This module checks only names, sizes and the kinds
//! that the state machine reads, so that the state machine never depends on a library's idea of a
//! valid URL or certificate. The server checks what the other texts mean before it proposes a
//! change, and again when it applies one.

mod catalogue;
mod classes;
mod secrets;
#[cfg(test)]
mod tests;
mod version;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use super::{AuditDetails, Detail, FieldError, UserDomains, limits};

pub use catalogue::{SETTINGS, SettingClass, SettingDefinition, SettingGroup, SettingKind};
pub use version::{PendingEdits, SettingEdits, SettingsVersion};

/// The setting with which the previews deleted retired devices automatically. Their backups and
/// audit logs may contain it.
pub const REMOVED_SETTING: &str = "retention.retired_device_days";
/// The explanation for an administrator who still relies on [`REMOVED_SETTING`].
pub const REMOVED_SETTING_NOTICE: &str = "retention.retired_device_days no longer exists, and no \
    device is deleted automatically: use `holdfast device delete --retired-days DAYS`";

/// The text of a period that is disabled.
const OFF: &str = "off";
/// Maximum size of an encrypted secret in Base64, with the largest encapsulated key.
const MAX_ENCRYPTED_SECRET_BYTES: usize = 2 * limits::MAX_SETTING_SECRET_BYTES;
/// What each entry adds to the size of its group besides its name and its value, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 16;

/// One step of a change: a value for a setting or a table entry, or the removal of a setting, an
/// entry or a whole table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingEdit {
    definition: &'static SettingDefinition,
    key: String,
    value: String,
}

impl SettingEdit {
    /// Creates an edit. An empty value removes `key`. A secret must be encrypted already.
    pub fn new(key: &str, value: &str) -> Result<Self, FieldError> {
        let problem_if_unknown = match key {
            REMOVED_SETTING => REMOVED_SETTING_NOTICE,
            _ => "is not the name of a setting: see `holdfast settings show`",
        };
        let definition =
            SettingDefinition::of(key).ok_or(FieldError::new("key", problem_if_unknown))?;
        let invalid_setting_error = |problem: String| FieldError::new(definition.name, problem);

        let entry = definition.entry(key);
        if entry.is_some_and(|entry| entry.len() > limits::MAX_NAME_BYTES) {
            let max = limits::MAX_NAME_BYTES;
            return Err(invalid_setting_error(format!(
                "the name of an entry has more than {max} bytes"
            )));
        }
        if key.chars().chain(value.chars()).any(is_invisible) {
            return Err(invalid_setting_error(
                "must not contain control or invisible characters".to_owned(),
            ));
        }

        let value = if value.is_empty() {
            String::new()
        } else if definition.kind == SettingKind::Table && entry.is_none() {
            return Err(invalid_setting_error(format!("is a table: set an entry, as {key}.NAME")));
        } else {
            canonicalize(definition.kind, value).map_err(invalid_setting_error)?
        };

        Ok(Self { definition, key: key.to_owned(), value })
    }

    /// Returns the edits that switch off a section such as `oidc`; none if the section does not
    /// exist. The settings for the second factor, the exclusions from self-service and the
    /// retention of backups are kept. They can be removed only individually, by name.
    pub fn unset_section(section: &str) -> Vec<Self> {
        SETTINGS
            .iter()
            .filter(|definition| definition.section() == section)
            .filter(|definition| !definition.outlasts_section())
            .map(|definition| Self {
                definition,
                key: definition.name.into(),
                value: String::new(),
            })
            .collect()
    }

    /// Returns the definition of the setting or table that is edited.
    pub const fn definition(&self) -> &'static SettingDefinition {
        self.definition
    }

    /// Returns the name of the setting or the table entry.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the new value, which is empty for a removal.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Returns the groups that `edits` concern.
    pub fn groups(edits: &[Self]) -> BTreeSet<SettingGroup> {
        edits.iter().map(|edit| edit.definition.group).collect()
    }
}

/// Returns the form in which a value of this kind is stored and compared, or what is wrong with it.
fn canonicalize(kind: SettingKind, value: &str) -> Result<String, String> {
    let accept_if_within = |size: usize, max: usize| {
        if size > max {
            return Err(format!("has {size} bytes, at most {max} are allowed"));
        }
        Ok(value.to_owned())
    };

    match kind {
        SettingKind::Text | SettingKind::List | SettingKind::Table => {
            accept_if_within(value.len(), limits::MAX_TEXT_BYTES)
        }
        SettingKind::File => {
            let content = STANDARD.decode(value).map_err(|_| "is not Base64")?;
            accept_if_within(content.len(), limits::MAX_SETTING_FILE_BYTES)
        }
        SettingKind::Secret => accept_if_within(value.len(), MAX_ENCRYPTED_SECRET_BYTES),
        SettingKind::Days(min, max) => match value.parse::<u32>() {
            Ok(days) if (min..=max).contains(&days) => Ok(days.to_string()),
            Err(_) if value == OFF => Ok(value.to_owned()),
            Ok(_) | Err(_) => Err(format!("must be {kind}")),
        },
        SettingKind::Choice(words) if words.contains(&value) => Ok(value.to_owned()),
        SettingKind::Choice(_) => Err(format!("must be {kind}")),
        SettingKind::Domains => match value.parse::<UserDomains>() {
            Ok(domains) => Ok(domains.to_string()),
            Err(error) => Err(error.problem.to_string()),
        },
    }
}

/// Returns whether a character could hide or reorder a part of a change from its approver.
pub(super) fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{feff}')
}

/// The settings that differ from their defaults. Secrets are encrypted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings(BTreeMap<String, SettingEdit>);

impl Settings {
    /// Returns the settings after the edits, which are applied in order.
    #[must_use]
    pub fn with(mut self, edits: &[SettingEdit]) -> Self {
        for edit in edits {
            // An empty value and the default value both mean removal, because defaults are not
            // stored. Removing by the name of a definition also removes all entries of a table.
            if !edit.value.is_empty() && edit.value != edit.definition.default {
                self.0.insert(edit.key.clone(), edit.clone());
            } else if edit.key == edit.definition.name {
                self.0.retain(|_, set| set.definition.name != edit.key);
            } else {
                self.0.remove(&edit.key);
            }
        }
        self
    }

    /// Returns each setting and table entry that is set, ordered by name.
    pub fn entries(&self) -> impl Iterator<Item = &SettingEdit> {
        self.0.values()
    }

    /// Returns the settings and table entries of one group.
    pub fn group(&self, group: SettingGroup) -> Vec<SettingEdit> {
        self.entries().filter(|set| set.definition.group == group).cloned().collect()
    }

    /// Returns whether any setting of the group is set.
    pub fn has_group(&self, group: SettingGroup) -> bool {
        self.entries().any(|set| set.definition.group == group)
    }

    /// Returns whether any setting of a section such as `oidc` is set. Settings that stay when the
    /// section is switched off do not count.
    pub fn has_section(&self, section: &str) -> bool {
        self.entries()
            .map(SettingEdit::definition)
            .any(|definition| definition.section() == section && !definition.outlasts_section())
    }

    /// Returns the value of a setting or a table entry, or `None` if it is not set.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(SettingEdit::value)
    }

    /// Returns the value of a setting, or else its default, which may be empty.
    pub fn get_or_default(&self, key: &str) -> &str {
        self.get(key).or_else(|| Some(SettingDefinition::of(key)?.default)).unwrap_or_default()
    }

    /// Returns a period in days, or else its default; `None` if the period is `off`.
    pub fn days(&self, key: &str) -> Option<u32> {
        self.get_or_default(key).parse().ok()
    }

    /// Returns the items of a list, or of its default.
    pub fn list(&self, key: &str) -> Vec<&str> {
        let value = self.get_or_default(key);
        if value.is_empty() {
            return Vec::new();
        }

        value.split(',').map(str::trim).collect()
    }

    /// Returns the entries of a table, by their names within the table.
    pub fn table(&self, name: &str) -> BTreeMap<String, String> {
        self.entries()
            .filter(|set| set.definition.name == name)
            .filter_map(|set| Some((set.definition.entry(&set.key)?.to_owned(), set.value.clone())))
            .collect()
    }

    /// Returns the content of a file, or `None` if it is not set.
    pub fn file(&self, key: &str) -> Option<Vec<u8>> {
        STANDARD.decode(self.get(key)?).ok()
    }

    /// Returns a value as it is shown to people, or else its default, which may be empty.
    pub fn shown(&self, key: &str) -> String {
        let Some(set) = self.0.get(key) else { return self.get_or_default(key).to_owned() };

        match set.definition.kind {
            SettingKind::Secret => "(secret)".to_owned(),
            SettingKind::File => {
                let digest = Sha256::digest(self.file(key).unwrap_or_default());
                format!("(file with SHA-256 {})", hex::encode(digest))
            }
            SettingKind::Text
            | SettingKind::List
            | SettingKind::Table
            | SettingKind::Days(..)
            | SettingKind::Choice(_)
            | SettingKind::Domains => set.value.clone(),
        }
    }

    /// Returns the names of the settings and table entries whose value differs in `new`.
    pub fn changed_keys<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = &'a str> {
        let keys: BTreeSet<_> = self.0.keys().chain(new.0.keys()).map(String::as_str).collect();
        keys.into_iter().filter(|key| self.get(key) != new.get(key))
    }

    /// Returns a value in the form that audit records store. The markers `(secret)` and `sha256:`
    /// are part of the audit format.
    fn audited_value(&self, key: &str) -> String {
        let Some(set) = self.0.get(key) else { return self.get_or_default(key).to_owned() };

        if set.definition.kind == SettingKind::Secret {
            "(secret)".to_owned()
        } else if set.definition.kind == SettingKind::File {
            format!("sha256:{}", hex::encode(Sha256::digest(self.file(key).unwrap_or_default())))
        } else {
            set.value.clone()
        }
    }

    /// Returns every difference to `new`, with one item for each setting or table entry.
    pub fn describe_changes(&self, new: &Self) -> Vec<AuditDetails> {
        self.changed_keys(new)
            .map(|key| {
                AuditDetails::of(Detail::Setting, key)
                    .with(Detail::OldValue, self.audited_value(key))
                    .with(Detail::NewValue, new.audited_value(key))
            })
            .collect()
    }

    /// Checks that a group is small enough for the complete list of its changes to fit a response.
    pub fn check_size(&self, group: SettingGroup) -> Result<(), FieldError> {
        let total: usize = self
            .entries()
            .filter(|set| set.definition.group == group)
            .map(|set| set.key.len() + self.shown(&set.key).len() + ENTRY_OVERHEAD_BYTES)
            .sum();

        let name = group.as_str();
        let max = limits::MAX_SETTING_GROUP_BYTES;
        if total > max {
            let problem =
                format!("the {name} settings would have {total} bytes, at most {max} fit");
            return Err(FieldError::new("changes", problem));
        }

        Ok(())
    }
}
