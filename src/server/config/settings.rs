//! Validation of a change of the replicated settings, before it is proposed.

use std::collections::BTreeSet;

use holdfast_core::domain::{FieldError, NetworkUnlockScope, SettingGroup, SettingKind, Settings};
use holdfast_core::settings::ConfigError;
use holdfast_service::SettingSecrets;
use zeroize::Zeroizing;

use super::backup::BackupConfig;
use super::feeds::{RecordsFile, SyslogConfig, WebhookConfig};
use super::login::LoginConfig;
use super::mail::MailConfig;
use super::portal::PortalConfig;
use super::portal_certificate::PortalCertificate;
use super::reader::SettingsReader;
use super::reserved::ReservedPaths;
use crate::mailer::Mailer;
use crate::webhook::Webhook;

/// A value that is valid for every secret. It replaces the secrets that a change leaves alone,
/// which were validated when they were set, so that a sealed server can validate a change too.
const PLACEHOLDER_SECRET: &str = "whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Checks that a server could apply the `groups` of `new`, in which `secrets` are new. The other
/// groups are not checked, so that a mistake in one never prevents the repair of another.
pub fn check_change(
    new: &Settings,
    groups: &BTreeSet<SettingGroup>,
    mut secrets: SettingSecrets,
    reserved: &ReservedPaths,
) -> Result<(), FieldError> {
    for setting in new.entries().filter(|setting| setting.definition().kind == SettingKind::Secret)
    {
        let placeholder = || Zeroizing::new(PLACEHOLDER_SECRET.to_owned());
        secrets.entry(setting.definition().name).or_insert_with(placeholder);
    }

    let reader = SettingsReader { settings: new, secrets: &secrets };
    for group in groups {
        new.check_size(*group)?;
        if *group == SettingGroup::NetworkUnlock {
            NetworkUnlockScope::check(new)?;
        }
        check_group(reader, *group, reserved).map_err(field_error)?;
    }

    Ok(())
}

/// Converts the error of a setting to that of a request's field.
pub(crate) fn field_error(error: ConfigError) -> FieldError {
    match error {
        ConfigError::Key { key, problem } => FieldError::new(key, problem),
        other => FieldError::new("changes", other.to_string()),
    }
}

fn check_group(
    reader: SettingsReader<'_>,
    group: SettingGroup,
    reserved: &ReservedPaths,
) -> Result<(), ConfigError> {
    match group {
        // `SettingEdit::new` has checked these values.
        SettingGroup::Device | SettingGroup::Retention | SettingGroup::User => Ok(()),
        // The caller checks this group, because its errors are already those of a field.
        SettingGroup::NetworkUnlock => Ok(()),
        SettingGroup::RecordsFile => RecordsFile::read(reader, reserved).map(drop),
        SettingGroup::Syslog => SyslogConfig::read(reader).map(drop),
        SettingGroup::Webhook => {
            WebhookConfig::read(reader)?.as_ref().map(Webhook::new).transpose().map(drop)
        }
        SettingGroup::Mail => {
            MailConfig::read(reader)?.as_ref().map(Mailer::new).transpose().map(drop)
        }
        SettingGroup::Backup => BackupConfig::read(reader, reserved).map(drop),
        SettingGroup::Login => {
            LoginConfig::check_url(reader)?;
            LoginConfig::read(reader).map(drop)
        }
        SettingGroup::Portal => {
            LoginConfig::check_url(reader)?;
            PortalConfig::read(reader)?;
            PortalCertificate::chain(reader).map(drop)
        }
    }
}
