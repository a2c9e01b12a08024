//! The replicated settings of a cluster, which `holdfast settings` shows and changes.
//!
//! The API and the state store carry each setting as a key and a text, so a new setting needs no
//! new message. This file is the only place that parses and formats them.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::{FieldError, SelfServiceUsers, UserDomains, limits};

/// The text of a period that is disabled.
const OFF: &str = "off";

/// The settings that the state machine applies, which are the same on every server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The days without contact after which a device is retired; `None` if devices are retired only
    /// by an administrator.
    pub retire_after_days: Option<u32>,
    /// The days after its expiry for which a device certificate can still be renewed; 0 if an
    /// expired certificate cannot be renewed.
    pub expired_renewal_days: u32,
    /// The users of an installation who may recover its keys through self-service.
    pub self_service_users: SelfServiceUsers,
    /// The domains within which equal user names belong to the same person.
    pub user_domains: UserDomains,
    /// The age in days at which audit records are archived and dropped; `None` to keep them all.
    pub audit_retention_days: Option<u32>,
    /// The days after its retirement at which a device's deletion is scheduled; `None` to keep
    /// retired devices.
    pub retired_retention_days: Option<u32>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            retire_after_days: None,
            expired_renewal_days: limits::DEFAULT_EXPIRED_RENEWAL_DAYS,
            self_service_users: SelfServiceUsers::default(),
            user_domains: UserDomains::default(),
            audit_retention_days: None,
            retired_retention_days: None,
        }
    }
}

/// The name of one of the [`Settings`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SettingKey {
    RetireAfterDays,
    ExpiredRenewalDays,
    SelfServiceUsers,
    UserDomains,
    AuditRetentionDays,
    RetiredRetentionDays,
}

/// A valid value for one of the [`Settings`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingValue {
    RetireAfterDays(Option<u32>),
    ExpiredRenewalDays(u32),
    SelfServiceUsers(SelfServiceUsers),
    UserDomains(UserDomains),
    AuditRetentionDays(Option<u32>),
    RetiredRetentionDays(Option<u32>),
}

impl Settings {
    /// Returns the current value of a setting.
    pub fn get(&self, key: SettingKey) -> SettingValue {
        match key {
            SettingKey::RetireAfterDays => SettingValue::RetireAfterDays(self.retire_after_days),
            SettingKey::ExpiredRenewalDays => {
                SettingValue::ExpiredRenewalDays(self.expired_renewal_days)
            }
            SettingKey::SelfServiceUsers => SettingValue::SelfServiceUsers(self.self_service_users),
            SettingKey::UserDomains => SettingValue::UserDomains(self.user_domains.clone()),
            SettingKey::AuditRetentionDays => {
                SettingValue::AuditRetentionDays(self.audit_retention_days)
            }
            SettingKey::RetiredRetentionDays => {
                SettingValue::RetiredRetentionDays(self.retired_retention_days)
            }
        }
    }

    /// Replaces the value of one setting.
    pub fn set(&mut self, value: SettingValue) {
        match value {
            SettingValue::RetireAfterDays(days) => self.retire_after_days = days,
            SettingValue::ExpiredRenewalDays(days) => self.expired_renewal_days = days,
            SettingValue::SelfServiceUsers(users) => self.self_service_users = users,
            SettingValue::UserDomains(domains) => self.user_domains = domains,
            SettingValue::AuditRetentionDays(days) => self.audit_retention_days = days,
            SettingValue::RetiredRetentionDays(days) => self.retired_retention_days = days,
        }
    }

    /// Returns whether the new value lets more people obtain a key or a certificate, or removes
    /// data sooner, than the current value does.
    pub fn is_loosened_by(&self, value: &SettingValue) -> bool {
        let is_shorter = |old: Option<u32>, new: Option<u32>| {
            new.is_some_and(|new| old.is_none_or(|old| new < old))
        };
        match value {
            // A retired device keeps its keys, and any administrator can retire one.
            SettingValue::RetireAfterDays(_) => false,
            SettingValue::ExpiredRenewalDays(days) => *days > self.expired_renewal_days,
            SettingValue::SelfServiceUsers(users) => {
                *users == SelfServiceUsers::Recent && self.self_service_users != *users
            }
            SettingValue::UserDomains(domains) => *domains != self.user_domains,
            SettingValue::AuditRetentionDays(days) => is_shorter(self.audit_retention_days, *days),
            SettingValue::RetiredRetentionDays(days) => {
                is_shorter(self.retired_retention_days, *days)
            }
        }
    }
}

impl SettingKey {
    /// All settings, in the order in which they are shown.
    pub const ALL: [Self; 6] = [
        Self::RetireAfterDays,
        Self::ExpiredRenewalDays,
        Self::SelfServiceUsers,
        Self::UserDomains,
        Self::AuditRetentionDays,
        Self::RetiredRetentionDays,
    ];

    /// Returns the key as it is typed and stored, such as `retire-after-days`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RetireAfterDays => "retire-after-days",
            Self::ExpiredRenewalDays => "expired-renewal-days",
            Self::SelfServiceUsers => "self-service-users",
            Self::UserDomains => "user-domains",
            Self::AuditRetentionDays => "audit-retention-days",
            Self::RetiredRetentionDays => "retired-retention-days",
        }
    }

    /// Returns a short description of the setting for listings.
    pub const fn description(self) -> &'static str {
        match self {
            Self::RetireAfterDays => "Days without contact until a device is retired",
            Self::ExpiredRenewalDays => "Days for which an expired certificate can be renewed",
            Self::SelfServiceUsers => "Users of a device who get self-service",
            Self::UserDomains => "Domains in which equal names are one person",
            Self::AuditRetentionDays => "Days until audit records are archived and dropped",
            Self::RetiredRetentionDays => "Days until a retired device is scheduled for deletion",
        }
    }

    /// Parses a value of this setting.
    pub fn parse(self, text: &str) -> Result<SettingValue, FieldError> {
        let invalid = |what: &dyn fmt::Display| FieldError::new("value", format!("{self} {what}"));
        let days = |range: RangeInclusive<u32>| match text.parse() {
            _ if text == OFF => Ok(None),
            Ok(days) if range.contains(&days) => Ok(Some(days)),
            Ok(_) | Err(_) => Err(invalid(&format_args!(
                "must be a number of days from {} to {}, or `{OFF}`",
                range.start(),
                range.end()
            ))),
        };
        let nested = |error: FieldError| invalid(&error.what);
        Ok(match self {
            Self::RetireAfterDays => {
                SettingValue::RetireAfterDays(days(limits::RETIRE_AFTER_DAYS)?)
            }
            Self::ExpiredRenewalDays => {
                SettingValue::ExpiredRenewalDays(days(limits::EXPIRED_RENEWAL_DAYS)?.unwrap_or(0))
            }
            Self::SelfServiceUsers => SettingValue::SelfServiceUsers(text.parse().map_err(nested)?),
            Self::UserDomains => SettingValue::UserDomains(text.parse().map_err(nested)?),
            Self::AuditRetentionDays => {
                SettingValue::AuditRetentionDays(days(limits::AUDIT_RETENTION_DAYS)?)
            }
            Self::RetiredRetentionDays => {
                SettingValue::RetiredRetentionDays(days(limits::RETIRED_RETENTION_DAYS)?)
            }
        })
    }
}

impl fmt::Display for SettingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for SettingKey {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        Self::ALL.into_iter().find(|key| key.name() == text).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            FieldError::new("key", format!("must be one of {names}"))
        })
    }
}

impl SettingValue {
    /// Describes the change from this value to `new`.
    pub fn describe_change(&self, new: &Self) -> String {
        format!("{} from \"{self}\" to \"{new}\"", new.key())
    }

    /// Returns the setting to which the value belongs.
    pub const fn key(&self) -> SettingKey {
        match self {
            Self::RetireAfterDays(_) => SettingKey::RetireAfterDays,
            Self::ExpiredRenewalDays(_) => SettingKey::ExpiredRenewalDays,
            Self::SelfServiceUsers(_) => SettingKey::SelfServiceUsers,
            Self::UserDomains(_) => SettingKey::UserDomains,
            Self::AuditRetentionDays(_) => SettingKey::AuditRetentionDays,
            Self::RetiredRetentionDays(_) => SettingKey::RetiredRetentionDays,
        }
    }
}

/// Formats the value as [`SettingKey::parse`] reads it.
impl fmt::Display for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RetireAfterDays(None)
            | Self::ExpiredRenewalDays(0)
            | Self::AuditRetentionDays(None)
            | Self::RetiredRetentionDays(None) => f.write_str(OFF),
            Self::RetireAfterDays(Some(days))
            | Self::ExpiredRenewalDays(days)
            | Self::AuditRetentionDays(Some(days))
            | Self::RetiredRetentionDays(Some(days)) => days.fmt(f),
            Self::SelfServiceUsers(users) => users.fmt(f),
            Self::UserDomains(domains) => domains.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_read_back_from_its_text() {
        for key in SettingKey::ALL {
            let value = Settings::default().get(key);
            assert_eq!(value.key(), key);
            assert_eq!(key.name().parse(), Ok(key));
            assert_eq!(key.parse(&value.to_string()), Ok(value));
        }
        assert_eq!("retire".parse::<SettingKey>().unwrap_err().field, "key");
    }

    #[test]
    fn periods_are_off_or_within_their_bounds() {
        for (key, range) in [
            (SettingKey::RetireAfterDays, limits::RETIRE_AFTER_DAYS),
            (SettingKey::ExpiredRenewalDays, limits::EXPIRED_RENEWAL_DAYS),
            (SettingKey::AuditRetentionDays, limits::AUDIT_RETENTION_DAYS),
            (SettingKey::RetiredRetentionDays, limits::RETIRED_RETENTION_DAYS),
        ] {
            let (low, high) = range.into_inner();
            for text in [low.to_string(), high.to_string(), OFF.to_owned()] {
                assert_eq!(key.parse(&text).unwrap().to_string(), text);
            }
            for text in [&(low - 1).to_string(), &(high + 1).to_string(), "", "-1", "1y"] {
                let error = key.parse(text).unwrap_err().to_string();
                assert!(error.contains(&format!("from {low} to {high}, or `off`")), "{error}");
            }
        }
    }

    #[test]
    fn only_more_access_or_earlier_removal_loosens() {
        for (key, old, new, loosens) in [
            ("expired-renewal-days", "365", "366", true),
            ("expired-renewal-days", "365", "off", false),
            ("self-service-users", "primary", "recent", true),
            ("self-service-users", "recent", "primary", false),
            ("audit-retention-days", "off", "3000", true),
            ("audit-retention-days", "400", "399", true),
            ("audit-retention-days", "400", "401", false),
            ("audit-retention-days", "400", "off", false),
            ("retired-retention-days", "off", "3000", true),
            ("retired-retention-days", "400", "400", false),
            ("retire-after-days", "off", "90", false),
        ] {
            let key: SettingKey = key.parse().unwrap();
            let mut settings = Settings::default();
            settings.set(key.parse(old).unwrap());
            assert_eq!(settings.is_loosened_by(&key.parse(new).unwrap()), loosens, "{key} {new}");
        }
    }
}
