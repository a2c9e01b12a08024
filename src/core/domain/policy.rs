//! The compliance policy: what is wanted of drives, on all devices and on those of some groups.
//!
//! An administrator writes it as a TOML file, and it is kept as it was written. Where several sections are about a device, the stricter of
//! two rules counts. The rules are those that MBAM has as settings of Group Policy.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CipherStrength, FieldError, GroupName, Reach, VolumeKind, limits};

/// Whether something has to be so, or must not be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Demand {
    /// It has to be.
    Required,
    /// It must not be.
    Forbidden,
}

/// What unlocks the volume of the operating system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TpmUse {
    /// The TPM, with whatever else.
    Required,
    /// The TPM and a PIN.
    WithPin,
}

/// What is wanted of a device. A rule that is left out wants nothing. Servers of an older version can't read a policy with a rule that they don't know:
/// whoever adds one raises the version of the state, and has it refused below that.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    /// Encryption of the volume that the operating system runs from.
    pub encrypt_operating_system: Option<Demand>,
    /// Encryption of fixed data volumes.
    pub encrypt_fixed_data: Option<Demand>,
    /// Encryption of removable data volumes.
    pub encrypt_removable_data: Option<Demand>,
    /// The weakest cipher.
    pub cipher: Option<CipherStrength>,
    /// What unlocks the volume of the operating system.
    pub tpm: Option<TpmUse>,
    /// A password for data volumes.
    pub password: Option<Demand>,
    /// Automatic unlocking of data volumes.
    pub auto_unlock: Option<Demand>,
    /// Days that a device has from its first call until the policy counts.
    pub grace_days: Option<u16>,
    /// Longest time between two reports, in minutes.
    pub report_minutes: Option<u16>,
    /// Whether BitLocker's key packages are escrowed with recovery passwords. They are, unless this is false.
    pub escrow_key_packages: Option<bool>,
}

/// The policy of one device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DevicePolicy {
    /// The strictest of all rules that are about it.
    pub rules: Rules,
    /// Whether two of them contradict each other, so that no device can meet both.
    pub conflict: bool,
}

/// The text of a policy, as it is kept: somebody has read it as one before.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyText(String);

impl PolicyText {
    /// A text.
    ///
    /// # Errors
    /// If it is too long.
    pub fn new(text: String) -> Result<Self, FieldError> {
        if text.len() > limits::POLICY_BYTES {
            let what =
                format!("has {} bytes, at most {} are allowed", text.len(), limits::POLICY_BYTES);
            return Err(FieldError::new("policy", what));
        }
        Ok(Self(text))
    }

    /// As it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CompliancePolicy {
    all: Rules,
    groups: BTreeMap<GroupName, Rules>,
}

impl CompliancePolicy {
    /// Reads a policy.
    ///
    /// # Errors
    /// If a key is unknown or has a wrong value; the line is named.
    pub fn parse(text: &str) -> Result<Self, FieldError> {
        let fault = |what: String| FieldError::new("policy", what);
        let policy: Self = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.matches('\n').count() + 1;
            let written = text.lines().nth(line - 1).unwrap_or_default().trim();
            fault(format!("line {line} ({written}): {}", error.message().replace('\n', ", ")))
        })?;
        for (section, rules) in policy.sections() {
            rules.check().map_err(|(key, what)| fault(format!("{section}.{key}: {what}")))?;
        }
        Ok(policy)
    }

    /// The one that counts where nobody has set another.
    pub fn usual() -> Self {
        let rules = Rules {
            encrypt_operating_system: Some(Demand::Required),
            encrypt_fixed_data: Some(Demand::Required),
            ..Rules::default()
        };
        Self { all: rules, groups: BTreeMap::new() }
    }

    /// Its sections by name.
    pub fn sections(&self) -> impl Iterator<Item = (String, &Rules)> {
        let groups = self.groups.iter().map(|(group, rules)| (format!("groups.{group}"), rules));
        std::iter::once(("all".to_owned(), &self.all)).chain(groups)
    }

    /// Returns the policy without the sections of groups outside `reach`.
    #[must_use]
    pub fn within(mut self, reach: &Reach) -> Self {
        self.groups.retain(|group, _| reach.includes(group));
        self
    }

    /// The groups that it has a section for.
    pub fn groups(&self) -> impl Iterator<Item = &GroupName> {
        self.groups.keys()
    }

    /// What is wanted of a device that is in these groups.
    pub fn of(&self, groups: &BTreeSet<GroupName>) -> DevicePolicy {
        let own = groups.iter().filter_map(|group| self.groups.get(group));
        let first = DevicePolicy { rules: self.all.clone(), conflict: false };
        own.fold(first, |policy, rules| {
            let (rules, conflict) = policy.rules.and(rules);
            DevicePolicy { rules, conflict: conflict || policy.conflict }
        })
    }
}

impl fmt::Display for CompliancePolicy {
    /// As it would be written.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (section, rules) in self.sections() {
            match section.strip_prefix("groups.").filter(|group| group.contains('.')) {
                // Unquoted, a dot in the name would begin a nested table.
                Some(group) => writeln!(f, "[groups.\"{group}\"]")?,
                None => writeln!(f, "[{section}]")?,
            }
            for (key, value) in rules.entries() {
                writeln!(f, "{key} = {value}")?;
            }
        }
        Ok(())
    }
}

impl Rules {
    /// Whether a volume of this kind has to be encrypted.
    pub const fn encryption(&self, kind: VolumeKind) -> Option<Demand> {
        match kind {
            VolumeKind::OperatingSystem => self.encrypt_operating_system,
            VolumeKind::FixedData => self.encrypt_fixed_data,
            VolumeKind::RemovableData => self.encrypt_removable_data,
        }
    }

    /// Each rule and its value, as they are written.
    pub fn entries(&self) -> Vec<(String, String)> {
        let table = toml::Table::try_from(self).unwrap_or_default();
        table.into_iter().map(|(key, value)| (key, value.to_string())).collect()
    }

    fn check(&self) -> Result<(), (&'static str, String)> {
        let within = |key, value: Option<u16>, least: u16, most: u16| match value {
            Some(value) if !(least..=most).contains(&value) => {
                Err((key, format!("must be {least} to {most}")))
            }
            _ => Ok(()),
        };
        within("grace_days", self.grace_days, 0, limits::GRACE_DAYS)?;
        within("report_minutes", self.report_minutes, 5, 1440)
    }

    /// What both want together, and whether they contradict each other.
    fn and(&self, other: &Self) -> (Self, bool) {
        let mut conflict = false;
        let mut demand = |one: Option<Demand>, other: Option<Demand>| {
            conflict |= one.zip(other).is_some_and(|(one, other)| one != other);
            one.or(other)
        };
        let rules = Self {
            encrypt_operating_system: demand(
                self.encrypt_operating_system,
                other.encrypt_operating_system,
            ),
            encrypt_fixed_data: demand(self.encrypt_fixed_data, other.encrypt_fixed_data),
            encrypt_removable_data: demand(
                self.encrypt_removable_data,
                other.encrypt_removable_data,
            ),
            password: demand(self.password, other.password),
            auto_unlock: demand(self.auto_unlock, other.auto_unlock),
            cipher: stricter(self.cipher, other.cipher, CipherStrength::and),
            tpm: self.tpm.max(other.tpm),
            grace_days: stricter(self.grace_days, other.grace_days, u16::min),
            report_minutes: stricter(self.report_minutes, other.report_minutes, u16::min),
            escrow_key_packages: self.escrow_key_packages.max(other.escrow_key_packages),
        };
        (rules, conflict)
    }
}

fn stricter<T>(one: Option<T>, other: Option<T>, of: impl FnOnce(T, T) -> T) -> Option<T> {
    match (one, other) {
        (Some(one), Some(other)) => Some(of(one, other)),
        (one, other) => one.or(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
# Everybody.
[all]
encrypt_operating_system = "required"
cipher = "aes-256"
grace_days = 14

[groups.laptops]
cipher = "xts-aes-128"
tpm = "with-pin"
grace_days = 3

[groups.lab]
encrypt_operating_system = "forbidden"
"#;

    fn groups(names: &[&str]) -> BTreeSet<GroupName> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn the_strictest_rule_counts_and_a_contradiction_is_seen() {
        let policy = CompliancePolicy::parse(TEXT).unwrap();
        let office = policy.of(&groups(&["berlin"]));
        assert_eq!(office.rules.cipher, Some(CipherStrength::Aes256));
        let laptop = policy.of(&groups(&["berlin", "laptops"]));
        assert_eq!(laptop.rules.cipher, Some(CipherStrength::XtsAes256));
        assert_eq!((laptop.rules.tpm, laptop.rules.grace_days), (Some(TpmUse::WithPin), Some(3)));
        assert!(!laptop.conflict && policy.of(&groups(&["lab"])).conflict);
        let written = ("cipher".to_owned(), "\"aes-256\"".to_owned());
        assert!(office.rules.entries().contains(&written), "{:?}", office.rules.entries());
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line_or_key() {
        for (text, named) in [
            ("[all]\ncipher = \"rot13\"", "line 2 (cipher = \"rot13\")"),
            ("[all]\nciphers = \"aes-128\"", "unknown field `ciphers`"),
            ("[all]\ncipher = \"other\"", "line 2"),
            ("[groups.\"a/b\"]\n", "line 1"),
            ("[all]\nreport_minutes = 4", "all.report_minutes: must be 5 to 1440"),
            ("[groups.lab]\ngrace_days = 366", "groups.lab.grace_days: must be 0 to 365"),
            ("nonsense", "line 1"),
        ] {
            let error = CompliancePolicy::parse(text).unwrap_err();
            assert!(error.what.contains(named), "{text}: {error}");
        }
        let usual = CompliancePolicy::usual();
        assert_eq!(CompliancePolicy::parse(&usual.to_string()), Ok(usual));
        let long = "#".repeat(limits::POLICY_BYTES);
        assert!(PolicyText::new(long.clone()).is_ok());
        assert!(PolicyText::new(long + "#").is_err());
    }
}
