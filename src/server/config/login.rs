//! Validated settings of the logins: an OIDC provider or Active Directory, and self-service.

use holdfast_auth::directory::Directory;
use holdfast_auth::oidc::{LoginClient, Reauthentication, TokenVerifier};
use holdfast_core::settings::{ConfigError, invalid_setting};

use super::directory::read_directory;
use super::oidc::read_oidc;
use super::reader::SettingsReader;
use super::self_service::account_claims;

/// The clients with which a server verifies logins other than those with a certificate.
#[derive(Default)]
pub struct LoginConfig {
    /// The verifier of the OIDC provider's tokens; `None` without a provider.
    pub tokens: Option<TokenVerifier>,
    /// The portal's registration at the provider; `None` if people do not log in there.
    pub client: Option<LoginClient>,
    /// The client of Active Directory; `None` if people do not log in with it.
    pub directory: Option<Directory>,
}

impl LoginConfig {
    /// Validates the settings, and creates the clients without connecting to anything.
    pub fn read(reader: SettingsReader<'_>) -> Result<Self, ConfigError> {
        let claims = account_claims(reader)?;
        let directory = read_directory(reader, claims.keys().cloned().collect())?;
        let tokens = read_oidc(reader, claims)?;

        let secret = reader.secret("portal.client_secret")?;
        let max_login_age_s = reader.number("portal.max_login_age_s", 300..=28_800)?;
        let key = "portal.reauthentication";
        let reauthentication = Reauthentication::parse(reader.settings.get_or_default(key))
            .ok_or_else(|| invalid_setting(key, "must be strict, max-age, prompt or off"))?;
        let client = reader.text("portal.client_id").map(|client_id| LoginClient {
            client_id,
            secret,
            scope: reader.text("portal.scope"),
            resource: reader.text("portal.resource"),
            max_login_age_s,
            reauthentication,
        });

        if client.is_some() && tokens.is_none() {
            let problem = "requires oidc.issuer: set that, or remove this value";
            return Err(invalid_setting("portal.client_id", problem));
        }

        Ok(Self { tokens, client, directory })
    }

    /// Checks that `portal.url` is set if people log in to the portal, because login cookies are
    /// bound to one host name.
    pub(super) fn check_url(reader: SettingsReader<'_>) -> Result<(), ConfigError> {
        let is_set = |key| reader.settings.get(key).is_some();
        let has_login = is_set("portal.client_id") || is_set("directory.controllers");
        if has_login && !is_set("portal.url") {
            let problem = "is missing: portal.client_id and directory.controllers require it";
            return Err(invalid_setting("portal.url", problem));
        }

        Ok(())
    }
}
