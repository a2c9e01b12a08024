//! Validated `mail.*` settings.

use std::collections::BTreeMap;

use holdfast_auth::TrustedCas;
use holdfast_core::domain::{SettingGroup, Settings};
use holdfast_core::settings::{ConfigError, invalid_setting, required};
use lettre::Address;
use zeroize::Zeroizing;

use super::reader::SettingsReader;

/// The placeholder for the account name in an address template.
pub(crate) const NAME_PLACEHOLDER: &str = "{name}";

/// Maximum number of entered addresses. A test sends to all of them within its timeout.
const MAX_ADMINISTRATOR_ADDRESSES: usize = 10;

/// Settings for notifying a device's users of disclosures by email.
pub(crate) struct MailConfig {
    /// URL of the mail server, without a password.
    pub(crate) server: String,
    /// The CAs that verify the mail server.
    pub(crate) cas: TrustedCas,
    /// Sender address of the disclosure notification emails.
    pub(crate) from: String,
    /// User name and password for SMTP authentication.
    pub(crate) credentials: Option<(String, Zeroizing<String>)>,
    /// For each account domain, the template that turns an account name into an email address, such
    /// as `{name}@corp.example`.
    pub(crate) addresses: BTreeMap<String, String>,
    /// The addresses that get the administrators' mail; empty if the templates decide.
    pub(crate) administrators: Vec<Address>,
}

/// Returns the addresses in `mail.administrators`.
pub(crate) fn administrator_addresses(settings: &Settings) -> Result<Vec<Address>, ConfigError> {
    let key = "mail.administrators";
    let entries = settings.list(key);
    if entries.len() > MAX_ADMINISTRATOR_ADDRESSES {
        let problem =
            format!("has more than {MAX_ADMINISTRATOR_ADDRESSES} addresses: use a mailing list");
        return Err(invalid_setting(key, problem));
    }

    let parse = |entry: &str| {
        let problem = format!("{entry:?} is not a mail address such as ruth@example.org");
        entry.parse().map_err(|_| invalid_setting(key, problem))
    };
    entries.into_iter().map(parse).collect()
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

impl MailConfig {
    /// Validates the settings. Returns `None` if none of them is set.
    pub(crate) fn read(reader: SettingsReader<'_>) -> Result<Option<Self>, ConfigError> {
        if !reader.settings.has_group(SettingGroup::Mail) {
            return Ok(None);
        }

        let server = required("mail.server", reader.text("mail.server"))?;
        let authority = server.split_once("://").map_or("", |(_, rest)| rest);
        if authority.split('/').next().unwrap_or_default().contains('@') {
            let problem = "must not hold a user: see mail.user, mail.password";
            return Err(invalid_setting("mail.server", problem));
        }

        let user = reader.text("mail.user");
        let password = reader.secret("mail.password")?;
        if user.is_some() != password.is_some() {
            return Err(invalid_setting("mail.password", "must be set together with mail.user"));
        }
        if user.is_some() && !is_encrypted(&server) {
            let problem = "would receive the password of mail.user without TLS: use smtps://HOST \
                 or smtp://HOST?tls=required, or remove mail.user if the server needs no password";
            return Err(invalid_setting("mail.server", problem));
        }

        let addresses =
            Some(reader.settings.table("mail.addresses")).filter(|templates| !templates.is_empty());
        let addresses = required("mail.addresses", addresses)?;
        if let Some(rule) = addresses.values().find(|rule| !rule.contains(NAME_PLACEHOLDER)) {
            let problem =
                format!("{rule:?} has no {NAME_PLACEHOLDER}: all mail would go to one address");
            return Err(invalid_setting("mail.addresses", problem));
        }

        let from = required("mail.from", reader.text("mail.from"))?;
        let cas = TrustedCas::new(reader.certificates("mail.ca")?);
        let administrators = administrator_addresses(reader.settings)?;
        let credentials = user.zip(password);

        Ok(Some(Self { server, cas, from, credentials, addresses, administrators }))
    }
}
