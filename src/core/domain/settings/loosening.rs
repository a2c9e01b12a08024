//! The changes of settings that one administrator cannot apply alone.
//!
//! Each row of the catalogue states which changes of its setting loosen a control. This file
//! evaluates the rows, and has the rules that relate several settings.

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};

use super::secrets::recipients_of;
use super::{Loosening, SettingDefinition, SettingEdit, SettingGroup, SettingKind, Settings};
use crate::domain::{AuditDetails, Detail, User};

const SECOND_FACTOR: [&str; 2] = ["oidc.second_factor_acr", "oidc.second_factor_amr"];
const EXCLUDED_GROUPS: &str = "self_service.without";
/// The addresses at which people enter their password, and the provider delivers its code.
const LOGIN_URLS: [&str; 2] = ["portal.url", "portal.self_service_url"];

impl SettingEdit {
    /// Returns whether one change affects the settings with which the other was validated, or that
    /// were shown to its approver.
    pub fn overlap(some: &[Self], others: &[Self]) -> bool {
        !Self::scope(some).is_disjoint(&Self::scope(others))
    }

    /// Returns the groups that the edits affect, with the setting if it is independent of its group.
    pub(super) fn scope(edits: &[Self]) -> BTreeSet<(SettingGroup, Option<&'static str>)> {
        let mut scope = BTreeSet::new();
        for Self { definition, key, .. } in edits {
            let is_independent = definition.group.is_applied_by_state_machine();
            scope.insert((definition.group, is_independent.then_some(definition.name)));
            if LOGIN_URLS.contains(&key.as_str()) {
                scope.insert((SettingGroup::Login, None));
            }
        }
        scope
    }

    /// Returns whether a pending change that includes this edit expires without an approval.
    pub fn needs_approval(&self) -> bool {
        self.definition.loosening == Loosening::ShorterOnApproval
    }
}

impl Settings {
    /// Returns whether a login must prove a second factor.
    pub fn requires_second_factor(&self) -> bool {
        SECOND_FACTOR.iter().any(|key| !self.list(key).is_empty())
    }

    /// Describes a change for its approver: every difference to `new`, and then the unchanged values
    /// that one administrator may have prepared for it. Those are all values of a login that is
    /// switched on, and the recipient of a new secret.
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
        let line = |set: &SettingEdit| {
            AuditDetails::of(Detail::Setting, set.key())
                .with(Detail::KeptValue, new.audited(set.key()))
        };
        self.describe_changes(new).into_iter().chain(kept.filter(is_relevant).map(line)).collect()
    }

    /// Returns whether replacing these settings with `new` could give a person another identity or
    /// more access, remove data sooner, send audit records or mail to another recipient, or stop or
    /// redirect the backups. `has_received` reports whether a group's destination has ever worked:
    /// until then it can be removed at once, and the location of the backups can be corrected.
    pub fn is_loosened_by(&self, new: &Self, has_received: impl Fn(SettingGroup) -> bool) -> bool {
        let has_worked = |group| self.has_group(group) && has_received(group);
        let is_in_use = |group| match group {
            SettingGroup::Device | SettingGroup::Retention | SettingGroup::User => true,
            // A new destination receives the audit log without the role of an auditor.
            SettingGroup::RecordsFile | SettingGroup::Syslog | SettingGroup::Webhook => {
                new.has_group(group) || has_worked(group)
            }
            // Only the root key opens a backup, and a cluster must not wait for its first one.
            SettingGroup::Backup => has_worked(group),
            // The state does not record whether the mail server has ever accepted a mail.
            SettingGroup::Mail => new.has_group(group) || self.has_group(group),
            SettingGroup::Login | SettingGroup::Portal => new.has_login(),
        };
        // Login links lead to this URL even while no login is configured, and its page can read
        // their secret. So can a host that has the key of the portal's certificate. Without that
        // certificate, HSTS keeps browsers out until a new one has waited, so a removal waits too.
        let is_new = |key| new.get(key).is_some() && new.get(key) != self.get(key);
        let redirects_links =
            is_new("portal.url") || new.get("portal.certificate") != self.get("portal.certificate");
        redirects_links || self.lifts_restriction(new) || self.is_loosened_in(new, is_in_use)
    }

    /// Returns whether `new` loosens a setting of the groups that `is_selected` accepts, in the
    /// direction that the setting's row states.
    pub fn is_loosened_in(&self, new: &Self, is_selected: impl Fn(SettingGroup) -> bool) -> bool {
        self.changed_keys(new).any(|key| {
            SettingDefinition::of(key)
                .is_none_or(|row| is_selected(row.group) && self.is_looser(new, key, row))
        })
    }

    /// Returns whether the value of `key`, which differs in `new`, is looser there.
    fn is_looser(&self, new: &Self, key: &str, row: &SettingDefinition) -> bool {
        match row.loosening {
            Loosening::Any => true,
            // `lifts_restriction` compares the restrictions together.
            Loosening::Never | Loosening::Lifted => false,
            Loosening::Longer => new.days(key) > self.days(key),
            Loosening::Shorter | Loosening::ShorterOnApproval => {
                // A text that is not a number counts as the shortest period, unless it means `off`.
                let off = matches!(row.kind, SettingKind::Days(..)).then_some(u64::MAX);
                let period = |all: &Self| all.get_or_default(key).parse::<u64>().ok().or(off);
                period(new) < period(self)
            }
            Loosening::To(value) => new.get_or_default(key) == value,
            Loosening::UnlessRemoved => new.entries().any(|set| set.definition.name == row.name),
        }
    }

    /// Returns whether people can log in with an OIDC provider or with Active Directory.
    pub fn has_login(&self) -> bool {
        self.get("oidc.issuer").or(self.get("directory.controllers")).is_some()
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

    fn set_of(&self, key: &str) -> BTreeSet<&str> {
        self.list(key).into_iter().collect()
    }

    fn lifts_restriction(&self, new: &Self) -> bool {
        let needs_factor = |all: &Self| SECOND_FACTOR.iter().any(|key| all.get(key).is_some());
        let has_new_proof = |key: &&str| !new.set_of(key).is_subset(&self.set_of(key));
        !self.set_of(EXCLUDED_GROUPS).is_subset(&new.set_of(EXCLUDED_GROUPS))
            || needs_factor(self) && (!needs_factor(new) || SECOND_FACTOR.iter().any(has_new_proof))
    }
}
