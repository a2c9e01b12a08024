//! The class of a change of settings, and the rules that relate several settings.

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};

use super::secrets::recipients_of;
use super::{SettingClass, SettingDefinition, SettingEdit, SettingGroup, SettingKind, Settings};
use crate::domain::{AuditDetails, Detail, NetworkUnlockScope, User};

const SECOND_FACTOR: [&str; 2] = ["oidc.second_factor_acr", "oidc.second_factor_amr"];
const EXCLUDED_GROUPS: &str = "self_service.without";
/// The addresses at which people enter their password, and the provider delivers its code.
const LOGIN_URLS: [&str; 2] = ["portal.url", "portal.self_service_url"];

impl SettingDefinition {
    /// Returns whether the setting stays when its section is switched off, so that switching the
    /// section off and on neither drops a restriction of logins nor shortens the retention of
    /// backups.
    pub(super) fn outlasts_section(&self) -> bool {
        let is_backup_retention =
            self.group == SettingGroup::Backup && self.class == SettingClass::Destructive;
        SECOND_FACTOR.contains(&self.name) || self.name == EXCLUDED_GROUPS || is_backup_retention
    }
}

/// A part of the settings that a change affects.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AffectedSettings {
    group: SettingGroup,
    /// The name of the setting, if it is independent of its group.
    independent_setting: Option<&'static str>,
}

impl SettingEdit {
    /// Returns whether two changes overlap: one of them affects settings that the other change was
    /// validated against, or that were shown to the other change's approver.
    pub fn overlap(edits: &[Self], others: &[Self]) -> bool {
        !Self::scope(edits).is_disjoint(&Self::scope(others))
    }

    /// Returns whether the edits affect a setting of `group`.
    pub(super) fn affect_group(edits: &[Self], group: SettingGroup) -> bool {
        Self::scope(edits).iter().any(|affected| affected.group == group)
    }

    /// Returns the parts of the settings that the edits affect. An independent setting affects only
    /// itself. Any other setting affects its group as a whole.
    fn scope(edits: &[Self]) -> BTreeSet<AffectedSettings> {
        let mut scope = BTreeSet::new();
        for Self { definition, key, .. } in edits {
            let is_independent = definition.group.is_applied_by_state_machine()
                || (definition.class != SettingClass::Two
                    && definition.kind != SettingKind::Secret);
            scope.insert(AffectedSettings {
                group: definition.group,
                independent_setting: is_independent.then_some(definition.name),
            });

            if LOGIN_URLS.contains(&key.as_str()) {
                scope.insert(AffectedSettings {
                    group: SettingGroup::Login,
                    independent_setting: None,
                });
            }
        }

        scope
    }
}

impl Settings {
    /// Returns whether a login must prove a second factor.
    pub fn requires_second_factor(&self) -> bool {
        SECOND_FACTOR.iter().any(|key| !self.list(key).is_empty())
    }

    /// Describes a change for its approver: first every difference to `new`, then the unchanged
    /// values on which the change relies, because one administrator may have set them in advance.
    /// If the change switches on login, these are all login settings. If it sets a secret, they are
    /// the settings that decide which host receives the secret.
    pub fn describe_proposal(&self, new: &Self) -> Vec<AuditDetails> {
        let enables_login = !self.has_login() && new.has_login();
        let recipients: Vec<_> = self.changed_keys(new).flat_map(recipients_of).copied().collect();

        let mut lines = self.describe_changes(new);
        for set in new.entries() {
            let is_unchanged = self.get(set.key()) == Some(set.value());
            let is_relevant =
                recipients.contains(&set.key()) || (enables_login && new.affects_login(set));
            if is_unchanged && is_relevant {
                lines.push(new.describe_kept(set));
            }
        }

        lines
    }

    /// Returns whether a setting has an effect on the kind of login that is configured.
    fn affects_login(&self, set: &SettingEdit) -> bool {
        let definition = set.definition();
        // Without an issuer, the login uses Active Directory. Any remaining `oidc` settings, such
        // as the second factor, then have no effect.
        let is_idle = definition.section() == "oidc" && self.get("oidc.issuer").is_none();
        let is_login = definition.group == SettingGroup::Login && !is_idle;
        is_login || LOGIN_URLS.contains(&set.key())
    }

    /// Returns the strictest class among the settings that differ in `new`. If `has_backups` is
    /// false, a shorter retention of backups cannot delete anything, so it does not count as
    /// destructive.
    pub fn class_of_change(&self, new: &Self, has_backups: bool) -> SettingClass {
        self.changed_keys(new)
            .filter_map(SettingDefinition::of)
            .map(|row| self.class_of_setting(new, row, has_backups))
            .max()
            .unwrap_or(SettingClass::Alone)
    }

    /// Returns the class of the change of one setting to its value in `new`.
    fn class_of_setting(
        &self,
        new: &Self,
        row: &SettingDefinition,
        has_backups: bool,
    ) -> SettingClass {
        let narrows_network_unlock = row.group == SettingGroup::NetworkUnlock
            && NetworkUnlockScope::of(self).includes(&NetworkUnlockScope::of(new));
        if narrows_network_unlock {
            return SettingClass::Alone;
        }

        match row.class {
            SettingClass::Destructive
                if new.retention_period(row) >= self.retention_period(row) =>
            {
                SettingClass::Alone
            }
            SettingClass::Destructive if row.group == SettingGroup::Backup && !has_backups => {
                SettingClass::Two
            }
            SettingClass::Alone | SettingClass::Two | SettingClass::Destructive => row.class,
        }
    }

    /// Returns the length of a retention period. An unknown text counts as the shortest.
    fn retention_period(&self, row: &SettingDefinition) -> Option<u64> {
        match self.get_or_default(row.name) {
            // With these values, the servers delete nothing.
            super::OFF | "store" => Some(u64::MAX),
            value => value.parse().ok(),
        }
    }

    /// Describes the settings that one administrator can no longer change alone in two-person mode.
    /// The administrator who approves the switch to that mode reviews them.
    pub fn describe_for_review(&self) -> Vec<AuditDetails> {
        self.entries()
            .filter(|set| set.definition.class != SettingClass::Alone)
            .map(|set| self.describe_kept(set))
            .collect()
    }

    fn describe_kept(&self, set: &SettingEdit) -> AuditDetails {
        AuditDetails::of(Detail::Setting, set.key())
            .with(Detail::KeptValue, self.audited_value(set.key()))
    }

    /// Returns a digest of the mail server, its CA, the account, the sender, and the settings that
    /// give the administrators their addresses.
    pub fn mail_digest(&self) -> u64 {
        let keys = ["mail.server", "mail.ca", "mail.user", "mail.from"];
        let mut parts = keys.map(|key| self.get_or_default(key).to_owned()).to_vec();
        match self.get("mail.administrators") {
            Some(addresses) => parts.push(addresses.to_owned()),
            None => parts.extend(self.table("mail.addresses").into_values()),
        }

        let hash: [u8; 32] = Sha256::digest(parts.join("\0")).into();
        let [a, b, c, d, e, f, g, h, ..] = hash;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }

    /// Returns whether people can log in with an OIDC provider or with Active Directory.
    pub fn has_login(&self) -> bool {
        self.get("oidc.issuer").or(self.get("directory.controllers")).is_some()
    }

    /// Returns a SHA-256 of the settings that determine the identity, the groups and the accounts
    /// of a login, or `None` if none of them is set.
    pub fn login_digest(&self) -> Option<[u8; 32]> {
        let prefixes = ["oidc.", "directory.", "self_service.claims", "portal.client_id"];
        let parts: Vec<&str> = self
            .entries()
            .filter(|set| set.definition().kind != SettingKind::Secret)
            .filter(|set| prefixes.iter().any(|prefix| set.key().starts_with(prefix)))
            .flat_map(|set| [set.key(), set.value()])
            .collect();

        if parts.is_empty() {
            return None;
        }

        Some(Sha256::digest(parts.join("\0")).into())
    }

    /// Returns a SHA-256 of the settings of the group [`SettingGroup::Login`] that determine the
    /// identity of a login. If it changes, every person may have another identity.
    pub fn provider_digest(&self) -> [u8; 32] {
        let account = self.get("directory.user").and_then(|user| user.parse::<User>().ok());
        let domain = account.map(|user| user.domain().to_ascii_lowercase()).unwrap_or_default();

        let issuer = self.get_or_default("oidc.issuer");
        let claim = if issuer.is_empty() { "" } else { self.get_or_default("oidc.subject_claim") };

        Sha256::digest([issuer, claim, &domain].join("\0")).into()
    }
}
