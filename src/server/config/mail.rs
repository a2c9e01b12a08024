//! Mail to users: `[mail]`, checked.

use std::collections::BTreeMap;
use std::path::PathBuf;

use holdfast_core::settings::{fault, required};
use serde::Serialize;

use super::{ConfigError, MailLayer};
use crate::mailer::{Mailer, NAME};

/// Mail about disclosures to the users of the device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MailConfig {
    /// URL of the mail server, without a password.
    pub server: String,
    /// Who it is from.
    pub from: String,
    /// Account at the mail server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// File with its password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// For each domain of accounts the rule for addresses.
    pub addresses: BTreeMap<String, String>,
}

/// Whether the transport takes this URL for a server that is asked for nothing before TLS. `tls=opportunistic` is no such thing: whoever
/// sits in between has it left out.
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

/// `None` if no server is named.
pub(super) fn mail(layer: MailLayer) -> Result<Option<MailConfig>, ConfigError> {
    let Some(server) = layer.server else {
        return match (layer.from, layer.addresses) {
            (None, None) => Ok(None),
            _ => Err(fault("mail.server", "is missing, and other keys of [mail] are not")),
        };
    };
    let authority = server.split_once("://").map_or("", |(_, rest)| rest);
    if authority.split('/').next().unwrap_or_default().contains('@') {
        return Err(fault(
            "mail.server",
            "must not hold a user: see mail.user, mail.password_file",
        ));
    }
    if layer.user.is_some() != layer.password_file.is_some() {
        return Err(fault("mail.password_file", "goes with mail.user, and one of them is missing"));
    }
    if layer.user.is_some() && !is_encrypted(&server) {
        let what = "would get the password of mail.user without TLS: take smtps://HOST, or smtp://HOST?tls=required; a server that wants no password needs no mail.user";
        return Err(fault("mail.server", what));
    }
    let addresses = required("mail.addresses", layer.addresses)?;
    if let Some(rule) = addresses.values().find(|rule| !rule.contains(NAME)) {
        let what = format!("{rule:?} has no {NAME}: all mail would go to one address");
        return Err(fault("mail.addresses", what));
    }
    let from = required("mail.from", layer.from)?;
    let (user, password_file) = (layer.user, layer.password_file);
    let config = MailConfig { server, from, user, password_file, addresses };
    Mailer::new(&config)?;
    Ok(Some(config))
}
