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

/// Maximum number of addresses in `mail.administrators`. A mail test must be able to send to all of
/// them within its timeout.
const MAX_ADMINISTRATOR_ADDRESSES: usize = 10;

/// User name and password for SMTP authentication.
pub(crate) struct SmtpLogin {
    pub(crate) user: String,
    pub(crate) password: Zeroizing<String>,
}

/// Settings for notifying a device's users of disclosures by email.
pub(crate) struct MailConfig {
    /// URL of the mail server, without a password.
    pub(crate) server: String,
    /// The CAs that verify the mail server.
    pub(crate) cas: TrustedCas,
    /// Sender address of the disclosure notification emails.
    pub(crate) from: String,
    /// The login at the mail server; `None` if it needs none.
    pub(crate) credentials: Option<SmtpLogin>,
    /// For each account domain, the template that turns an account name into an email address, such
    /// as `{name}@corp.example`.
    pub(crate) addresses: BTreeMap<String, String>,
    /// The recipients of mail for the administrators. If empty, their addresses are derived from
    /// the templates.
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

    let mut addresses = Vec::new();
    for entry in entries {
        let Ok(address) = entry.parse::<Address>() else {
            let problem = format!("{entry:?} is not a mail address such as ruth@example.org");
            return Err(invalid_setting(key, problem));
        };
        addresses.push(address);
    }

    Ok(addresses)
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
        let authority = server
            .split_once("://")
            .and_then(|(_, rest)| rest.split('/').next())
            .unwrap_or_default();
        if authority.contains('@') {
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

        let templates = reader.settings.table("mail.addresses");
        let templates = if templates.is_empty() { None } else { Some(templates) };
        let addresses = required("mail.addresses", templates)?;
        if let Some(rule) = addresses.values().find(|rule| !rule.contains(NAME_PLACEHOLDER)) {
            let problem =
                format!("{rule:?} has no {NAME_PLACEHOLDER}: all mail would go to one address");
            return Err(invalid_setting("mail.addresses", problem));
        }

        let from = required("mail.from", reader.text("mail.from"))?;
        let cas = TrustedCas::new(reader.certificates("mail.ca")?);
        let administrators = administrator_addresses(reader.settings)?;
        let credentials = user.zip(password).map(|(user, password)| SmtpLogin { user, password });

        Ok(Some(Self { server, cas, from, credentials, addresses, administrators }))
    }
}
