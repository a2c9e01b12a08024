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
        SECOND_FACTOR.contains(&self.name)
            || self.name == EXCLUDED_GROUPS
            || self.group == SettingGroup::Backup && self.class == SettingClass::Destructive
    }
}

impl SettingEdit {
    /// Returns whether one change affects the settings with which the other was validated, or that
    /// were shown to its approver.
    pub fn overlap(edits: &[Self], others: &[Self]) -> bool {
        !Self::scope(edits).is_disjoint(&Self::scope(others))
    }

    /// Returns the groups that the edits affect, with the setting if it is independent of its
    /// group.
    pub(super) fn scope(edits: &[Self]) -> BTreeSet<(SettingGroup, Option<&'static str>)> {
        let mut scope = BTreeSet::new();
        for Self { definition, key, .. } in edits {
            let is_independent = definition.group.is_applied_by_state_machine()
                || definition.class != SettingClass::Two && definition.kind != SettingKind::Secret;
            scope.insert((definition.group, is_independent.then_some(definition.name)));

            if LOGIN_URLS.contains(&key.as_str()) {
                scope.insert((SettingGroup::Login, None));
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

    /// Describes a change for its approver: every difference to `new`, and then the unchanged
    /// values that one administrator may have prepared for it. Those are all values of a login that
    /// is switched on, and the recipient of a new secret.
    pub fn describe_proposal(&self, new: &Self) -> Vec<AuditDetails> {
        let enables_login = !self.has_login() && new.has_login();
        let recipients: Vec<_> = self.changed_keys(new).flat_map(recipients_of).copied().collect();
        let is_relevant = |set: &&SettingEdit| {
            let definition = set.definition();
            // The second factor has no effect on a login with Active Directory.
            let is_idle = definition.section() == "oidc" && new.get("oidc.issuer").is_none();
            let is_login = definition.group == SettingGroup::Login && !is_idle;
            recipients.contains(&set.key())
                || enables_login && (is_login || LOGIN_URLS.contains(&set.key()))
        };

        let kept = new.entries().filter(|set| self.get(set.key()) == Some(set.value()));
        let line = |set| new.describe_kept(set);
        self.describe_changes(new).into_iter().chain(kept.filter(is_relevant).map(line)).collect()
    }

    /// Returns the strictest class among the settings that differ in `new`. Without `has_backups`,
    /// the retention of backups has nothing to destroy.
    pub fn class_of_change(&self, new: &Self, has_backups: bool) -> SettingClass {
        let class = |row: &SettingDefinition| match row.class {
            _ if row.group == SettingGroup::NetworkUnlock
                && NetworkUnlockScope::of(self).includes(&NetworkUnlockScope::of(new)) =>
            {
                SettingClass::Alone
            }
            SettingClass::Destructive if new.period(row) >= self.period(row) => SettingClass::Alone,
            SettingClass::Destructive if row.group == SettingGroup::Backup && !has_backups => {
                SettingClass::Two
            }
            SettingClass::Alone | SettingClass::Two | SettingClass::Destructive => row.class,
        };

        let changed = self.changed_keys(new).filter_map(SettingDefinition::of);
        changed.map(class).max().unwrap_or(SettingClass::Alone)
    }

    /// Returns the length of a retention period. An unknown text counts as the shortest.
    fn period(&self, row: &SettingDefinition) -> Option<u64> {
        match self.get_or_default(row.name) {
            // With these values, the servers delete nothing.
            super::OFF | "store" => Some(u64::MAX),
            value => value.parse().ok(),
        }
    }

    /// Returns the settings that one administrator can no longer change in two-person mode, for
    /// the approver of the switch.
    pub fn describe_for_review(&self) -> Vec<AuditDetails> {
        let reviewed = self.entries().filter(|set| set.definition.class != SettingClass::Alone);
        reviewed.map(|set| self.describe_kept(set)).collect()
    }

    fn describe_kept(&self, set: &SettingEdit) -> AuditDetails {
        AuditDetails::of(Detail::Setting, set.key())
            .with(Detail::KeptValue, self.audited(set.key()))
    }

    /// Returns a digest of the mail server, its CA, the account, the sender, and the settings that
    /// give the administrators their addresses.
    pub fn mail_digest(&self) -> u64 {
        let keys = ["mail.server", "mail.ca", "mail.user", "mail.from"];
        let mut parts = keys.map(|key| self.get_or_default(key).to_owned()).to_vec();
        match self.get("mail.administrators") {
            Some(entered) => parts.push(entered.to_owned()),
            None => parts.extend(self.table("mail.addresses").into_values()),
        }

        let hash = Sha256::digest(parts.join("\0"));
        hash.first_chunk().copied().map_or(0, u64::from_be_bytes)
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

        (!parts.is_empty()).then(|| Sha256::digest(parts.join("\0")).into())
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
