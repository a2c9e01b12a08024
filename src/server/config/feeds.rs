//! Validated destinations of the audit log: a file, a syslog server and a webhook.

use std::path::{Component, Path, PathBuf};

use holdfast_auth::fetch::Fetcher;
use holdfast_core::crypto::Authority;
use holdfast_core::domain::SettingGroup;
use holdfast_core::settings::{ConfigError, invalid_setting, required};
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use super::reader::SettingsReader;
use super::syslog::SyslogTarget;

/// Checks that a path for checkpoints, forwarded audit records or backups is absolute and outside
/// the data directory. Replacing the data directory with an old copy must not roll these files back
/// too.
pub(super) fn check_outside_data_dir(
    key: &'static str,
    path: &Path,
    data_dir: &Path,
) -> Result<(), ConfigError> {
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(invalid_setting(key, "must be an absolute path without `..`"));
    }
    if path.starts_with(data_dir) {
        return Err(invalid_setting(key, "must not be in data_dir"));
    }
    Ok(())
}

/// Returns the file to which the leader appends audit records, or `None` if there is none.
pub(crate) fn records_file(
    reader: SettingsReader<'_>,
    data_dir: &Path,
) -> Result<Option<PathBuf>, ConfigError> {
    let key = "audit.records_file";
    let Some(path) = reader.text(key).map(PathBuf::from) else { return Ok(None) };
    check_outside_data_dir(key, &path, data_dir)?;
    // An administrator of the cluster must not be able to append to a host's keys or configuration.
    if path.extension().is_none_or(|extension| extension != "jsonl") {
        return Err(invalid_setting(key, "must end in .jsonl"));
    }
    Ok(Some(path))
}

/// The syslog server that receives checkpoints and audit records.
pub(crate) struct SyslogConfig {
    pub(crate) target: SyslogTarget,
    /// The CA that verifies the syslog server; `None` for plain TCP.
    pub(crate) ca: Option<Authority>,
}

impl SyslogConfig {
    /// Validates the settings. Returns `None` if none of them is set.
    pub(crate) fn read(reader: SettingsReader<'_>) -> Result<Option<Self>, ConfigError> {
        if !reader.settings.has_group(SettingGroup::Syslog) {
            return Ok(None);
        }
        let target = required("audit.syslog", reader.text("audit.syslog"))?.parse::<SyslogTarget>();
        let target = target.map_err(|what| invalid_setting("audit.syslog", what))?;
        let invalid = |what: &str| invalid_setting("audit.syslog_ca", what);
        let ca = match (target.tls, reader.certificates("audit.syslog_ca")?) {
            (true, Some(all)) => Some(
                Authority::from_der("collector", all).map_err(|why| invalid(&why.to_string()))?,
            ),
            (true, None) => return Err(invalid("is missing: tls:// needs the syslog server's CA")),
            (false, Some(_)) => return Err(invalid("is only allowed with a tls:// syslog server")),
            (false, None) => None,
        };
        Ok(Some(Self { target, ca }))
    }
}

/// The webhook that audit records are posted to.
#[derive(Clone)]
pub(crate) struct WebhookConfig {
    /// The `https://` URL to which audit records are posted.
    pub(crate) url: String,
    /// The CAs that verify the webhook server.
    pub(crate) ca: Vec<CertificateDer<'static>>,
    /// The secret that signs the webhook requests.
    pub(crate) secret: Zeroizing<String>,
}

impl WebhookConfig {
    /// Validates the settings. Returns `None` if none of them is set.
    pub(crate) fn read(reader: SettingsReader<'_>) -> Result<Option<Self>, ConfigError> {
        if !reader.settings.has_group(SettingGroup::Webhook) {
            return Ok(None);
        }
        let url = required("audit.webhook", reader.text("audit.webhook"))?;
        if !Fetcher::accepts_url(&url) {
            return Err(invalid_setting("audit.webhook", "must be an https:// URL without a user"));
        }
        Ok(Some(Self {
            url,
            ca: required("audit.webhook_ca", reader.certificates("audit.webhook_ca")?)?,
            secret: required("audit.webhook_secret", reader.secret("audit.webhook_secret")?)?,
        }))
    }
}
