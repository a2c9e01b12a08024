//! The changes of service settings that one administrator cannot apply alone.
//!
//! Only the changes that are known to be harmless are listed, so a new setting waits by default.

use std::collections::BTreeSet;

use super::{ServiceSettings, SettingDefinition, SettingGroup};

const SECOND_FACTOR: [&str; 2] = ["oidc.second_factor_acr", "oidc.second_factor_amr"];
const EXCLUDED_GROUPS: &str = "self_service.without";

/// The restrictions that stay in force while their section is switched off, so that switching it
/// off and on again cannot drop them unnoticed.
pub(super) const RESTRICTIONS: [&str; 3] = [SECOND_FACTOR[0], SECOND_FACTOR[1], EXCLUDED_GROUPS];

impl ServiceSettings {
    /// Returns whether replacing these settings with `new` could give a person another identity or
    /// more access, send a stored secret elsewhere, or stop or redirect the audit records, the mail
    /// or the backups. `has_received` reports whether a group's destination has ever worked: until
    /// then a mistake in it can be corrected at once.
    pub fn is_loosened_by(&self, new: &Self, has_received: impl Fn(SettingGroup) -> bool) -> bool {
        let loosens = |key: &str, definition: &SettingDefinition| match definition.group {
            group @ (SettingGroup::RecordsFile | SettingGroup::Syslog | SettingGroup::Webhook) => {
                self.has_group(group) && has_received(group)
            }
            // The mail server receives the password, whether or not it has accepted a mail yet.
            SettingGroup::Mail => self.has_group(SettingGroup::Mail),
            group @ SettingGroup::Backup => {
                self.has_group(group) && has_received(group) && !self.keeps_backups(new, key)
            }
            SettingGroup::Login => new.has_login() && !self.restricts_login(new, key, definition),
            // People enter their password, and the provider delivers its code, at these URLs.
            SettingGroup::Portal => new.has_login() && key.ends_with("url"),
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
