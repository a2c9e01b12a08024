//! Validated `[mail]` settings.

use std::collections::BTreeMap;
use std::path::PathBuf;

use holdfast_core::settings::{invalid_setting, required};
use serde::Serialize;

use super::{ConfigError, MailLayer};
use crate::mailer::{Mailer, NAME_PLACEHOLDER};

/// Settings for notifying a device's users of disclosures by email.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MailConfig {
    /// URL of the mail server, without a password.
    pub server: String,
    /// Sender address of the disclosure notification emails.
    pub from: String,
    /// User name for SMTP authentication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// File with the password for SMTP authentication; `None` if no user is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// For each account domain, the template that turns an account name into an email address, such
    /// as `{name}@corp.example`.
    pub addresses: BTreeMap<String, String>,
}

/// Returns whether this SMTP server URL enforces TLS before anything sensitive is sent.
/// `tls=opportunistic` does not qualify, because a man in the middle can strip STARTTLS.
fn is_encrypted(server: &str) -> bool {
    let Ok(url) = server.parse::<http::Uri>() else { return false };
    let mut query = form_urlencoded::parse(url.query().unwrap_or_default().as_bytes());
    match url.scheme_str() {
        Some("smtps") => true,
        Some("smtp") => {
            query.find(|(name, _)| name == "tls").is_some_and(|(_, tls)| tls == "required")
        }
        _ => false,
    }
}

/// Validates the `[mail]` settings. Returns `None` if no mail server is configured.
pub(super) fn mail(layer: MailLayer) -> Result<Option<MailConfig>, ConfigError> {
    let Some(server) = layer.server else {
        return match (layer.from, layer.user, layer.password_file, layer.addresses) {
            (None, None, None, None) => Ok(None),
            _ => {
                Err(invalid_setting("mail.server", "is missing, but other keys of [mail] are set"))
            }
        };
    };
    let authority = server.split_once("://").map_or("", |(_, rest)| rest);
    if authority.split('/').next().unwrap_or_default().contains('@') {
        return Err(invalid_setting(
            "mail.server",
            "must not hold a user: see mail.user, mail.password_file",
        ));
    }
    if layer.user.is_some() != layer.password_file.is_some() {
        return Err(invalid_setting("mail.password_file", "must be set together with mail.user"));
    }
    if layer.user.is_some() && !is_encrypted(&server) {
        let what = "would receive the password of mail.user without TLS: use smtps://HOST or smtp://HOST?tls=required, or remove mail.user if the server needs no password";
        return Err(invalid_setting("mail.server", what));
    }
    let addresses = required("mail.addresses", layer.addresses)?;
    if let Some(rule) = addresses.values().find(|rule| !rule.contains(NAME_PLACEHOLDER)) {
        let what = format!("{rule:?} has no {NAME_PLACEHOLDER}: all mail would go to one address");
        return Err(invalid_setting("mail.addresses", what));
    }
    let from = required("mail.from", layer.from)?;
    let (user, password_file) = (layer.user, layer.password_file);
    let config = MailConfig { server, from, user, password_file, addresses };
    Mailer::new(&config)?;
    Ok(Some(config))
}
