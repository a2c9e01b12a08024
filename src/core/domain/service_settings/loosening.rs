//! The changes of service settings that one administrator cannot apply alone.
//!
//! Only the changes that are known to be harmless are listed, so a new setting waits by default.

use std::collections::BTreeSet;

use super::{ServiceSettings, SettingDefinition, SettingEdit, SettingGroup};

const SECOND_FACTOR: [&str; 2] = ["oidc.second_factor_acr", "oidc.second_factor_amr"];
const EXCLUDED_GROUPS: &str = "self_service.without";
/// The addresses at which people enter their password, and the provider delivers its code.
const LOGIN_URLS: [&str; 2] = ["portal.url", "portal.self_service_url"];

/// Each secret, with the settings that decide which host receives it or a signature made with it.
pub(super) const RECIPIENTS: [(&str, &[&str]); 5] = [
    ("audit.webhook_secret", &["audit.webhook", "audit.webhook_ca"]),
    ("mail.password", &["mail.server"]),
    // The region is a part of the host name unless there is an endpoint.
    ("backup.secret_access_key", &["backup.endpoint", "backup.region", "backup.ca"]),
    ("directory.password", &["directory.controllers", "directory.ca"]),
    ("portal.client_secret", &["oidc.issuer", "oidc.ca"]),
];

/// The restrictions that stay in force while their section is switched off, so that switching it
/// off and on again cannot drop them unnoticed.
pub(super) const RESTRICTIONS: [&str; 3] = [SECOND_FACTOR[0], SECOND_FACTOR[1], EXCLUDED_GROUPS];

impl SettingEdit {
    /// Returns whether one change affects the settings with which the other was validated, or that
    /// were shown to its approver.
    pub fn overlap(some: &[Self], others: &[Self]) -> bool {
        let scope = |edits: &[Self]| {
            let mut groups = Self::groups(edits);
            if edits.iter().any(|edit| LOGIN_URLS.contains(&edit.key())) {
                groups.insert(SettingGroup::Login);
            }
            groups
        };
        !scope(some).is_disjoint(&scope(others))
    }
}

fn recipients_of(secret: &str) -> &'static [&'static str] {
    RECIPIENTS.iter().find(|(name, _)| *name == secret).map_or(&[], |(_, recipients)| recipients)
}

impl ServiceSettings {
    /// Returns whether `new` may use the secret of this name with another host.
    pub fn changes_recipient(&self, new: &Self, secret: &str) -> bool {
        let is_new = |key: &&str| new.get(key).is_some() && new.get(key) != self.get(key);
        recipients_of(secret).iter().any(is_new)
    }

    /// Returns a stored secret that `new` keeps and may use with another host. A change that
    /// supplies the secret again reveals nothing to its author.
    pub fn redirected_secret(&self, new: &Self) -> Option<&'static str> {
        RECIPIENTS.into_iter().map(|(secret, _)| secret).find(|secret| {
            let is_kept = self.get(secret).is_some() && self.get(secret) == new.get(secret);
            is_kept && self.changes_recipient(new, secret)
        })
    }

    /// Describes a change for its approver: every difference to `new`, and then the unchanged values
    /// that one administrator may have prepared for it. Those are all values of a login that is
    /// switched on, and the recipient of a new secret.
    pub fn describe_proposal(&self, new: &Self) -> Vec<String> {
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
        let line = |set: &SettingEdit| format!("{} stays \"{}\"", set.key(), new.shown(set.key()));
        self.describe_changes(new).into_iter().chain(kept.filter(is_relevant).map(line)).collect()
    }

    /// Returns whether replacing these settings with `new` could give a person another identity or
    /// more access, or stop or redirect the audit records, the mail or the backups. `has_received`
    /// reports whether a group's destination has ever worked: until then a mistake in it can be
    /// corrected at once.
    pub fn is_loosened_by(&self, new: &Self, has_received: impl Fn(SettingGroup) -> bool) -> bool {
        let loosens = |key: &str, definition: &SettingDefinition| match definition.group {
            group @ (SettingGroup::RecordsFile | SettingGroup::Syslog | SettingGroup::Webhook) => {
                self.has_group(group) && has_received(group)
            }
            // The state does not record whether the mail server has ever accepted a mail.
            SettingGroup::Mail => self.has_group(SettingGroup::Mail),
            group @ SettingGroup::Backup => {
                self.has_group(group) && has_received(group) && !self.keeps_backups(new, key)
            }
            SettingGroup::Login => new.has_login() && !self.restricts_login(new, key, definition),
            SettingGroup::Portal => new.has_login() && LOGIN_URLS.contains(&key),
        };
        self.lifts_restriction(new)
            || self
                .changed_keys(new)
                .any(|key| SettingDefinition::of(key).is_none_or(|found| loosens(key, found)))
    }

    fn has_login(&self) -> bool {
        self.get("oidc.issuer").or(self.get("directory.controllers")).is_some()
    }

    fn set_of(&self, key: &str) -> BTreeSet<&str> {
        self.list(key).into_iter().collect()
    }

    fn lifts_restriction(&self, new: &Self) -> bool {
        let needs_factor = |all: &Self| SECOND_FACTOR.iter().any(|key| all.get(key).is_some());
        let has_new_proof = |key: &&str| !new.set_of(key).is_subset(&self.set_of(key));
        !self.set_of(EXCLUDED_GROUPS).is_subset(&new.set_of(EXCLUDED_GROUPS))
            || needs_factor(self) && (!needs_factor(new) || SECOND_FACTOR.iter().any(has_new_proof))
    }

    /// Returns whether the change of `key` gives no login more than it has now.
    fn restricts_login(&self, new: &Self, key: &str, definition: &SettingDefinition) -> bool {
        match definition.name {
            "oidc.roles" | "directory.roles" => new.set_of(key).is_subset(&self.set_of(key)),
            // The remaining domains decide whom a user name without a domain belongs to.
            "self_service.claims" => new.table(definition.name).is_empty(),
            "oidc.audience" | "portal.client_id" => new.get(key).is_none(),
            // These prove the server's identity to a provider that has not changed.
            "directory.password" | "portal.client_secret" => true,
            name => RESTRICTIONS.contains(&name),
        }
    }

    /// Returns whether the change of `key` leaves at least the same backups at the same location.
    fn keeps_backups(&self, new: &Self, key: &str) -> bool {
        let number = |all: &Self| all.get_or_default(key).parse::<u64>().ok();
        key == "backup.at" || key.starts_with("backup.keep_") && number(new) >= number(self)
    }
}
