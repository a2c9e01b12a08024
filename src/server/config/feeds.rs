//! Validated destinations of the audit log: a file, a syslog server and a webhook.

use std::io::{self, Read as _};
use std::path::PathBuf;

use holdfast_auth::fetch::Fetcher;
use holdfast_core::crypto::Authority;
use holdfast_core::domain::SettingGroup;
use holdfast_core::settings::{ConfigError, invalid_setting, required};
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use super::reader::SettingsReader;
use super::reserved::ReservedPaths;
use super::syslog::SyslogTarget;
use crate::checkpoints::open_or_create;

/// The beginning of every line of the records file.
const RECORD_START: &[u8] = b"{\"time\":\"";

/// The file to which the leader appends audit records.
#[derive(Clone)]
pub(crate) struct RecordsFile {
    pub(crate) path: PathBuf,
    reserved: ReservedPaths,
}

impl RecordsFile {
    /// Validates the setting. Returns `None` if it is not set.
    pub(crate) fn read(
        reader: SettingsReader<'_>,
        reserved: &ReservedPaths,
    ) -> Result<Option<Self>, ConfigError> {
        let key = "audit.records_file";
        let Some(path) = reader.text(key).map(PathBuf::from) else { return Ok(None) };

        reserved.check_name(key, &path)?;
        // Require this extension, so that an administrator of the cluster cannot make the server
        // append to a host's key files or configuration files.
        if path.extension().is_none_or(|extension| extension != "jsonl") {
            return Err(invalid_setting(key, "must end in .jsonl"));
        }

        Ok(Some(Self { path, reserved: reserved.clone() }))
    }

    /// Creates the file if it is missing, and checks that records may be appended to it. The file
    /// must not be one of the server's own files, and must not hold JSON lines of another kind,
    /// such as those of an audit archive.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        self.reserved.check_target(&self.path)?;

        let file = open_or_create(&self.path)?.file;
        let mut start = Vec::new();
        file.take(RECORD_START.len() as u64).read_to_end(&mut start)?;
        // Refuse only JSON that does not begin like a record. Other content is accepted, because a
        // crash may have left a partial line or zeros.
        if start.starts_with(b"{") && !RECORD_START.starts_with(&start) {
            return Err(io::Error::other("it contains something other than forwarded records"));
        }

        Ok(())
    }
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

        let target = required("audit.syslog", reader.text("audit.syslog"))?
            .parse::<SyslogTarget>()
            .map_err(|problem| invalid_setting("audit.syslog", problem))?;

        let invalid_ca_error = |problem: &str| invalid_setting("audit.syslog_ca", problem);
        let ca = match (target.tls, reader.certificates("audit.syslog_ca")?) {
            (true, Some(certificates)) => Some(
                Authority::from_der("collector", certificates)
                    .map_err(|error| invalid_ca_error(&error.to_string()))?,
            ),
            (true, None) => {
                return Err(invalid_ca_error("is missing: tls:// needs the syslog server's CA"));
            }
            (false, Some(_)) => {
                return Err(invalid_ca_error("is only allowed with a tls:// syslog server"));
            }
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
    /// The secret that signs the webhook requests, or the value of their `Authorization` header.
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
