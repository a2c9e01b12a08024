//! Validated portal settings: `portal_listen` and `[portal]`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use holdfast_auth::fetch::Fetcher;
use holdfast_auth::oidc::LoginClient;
use holdfast_core::fs::text;
use holdfast_core::settings::{between, invalid_setting, is_host_and_port, readable, required};
use serde::Serialize;
use zeroize::Zeroizing;

use super::{ConfigError, OidcConfig, PortalLayer};
use crate::portal::Branding;

/// Maximum size of the OIDC client secret, in bytes.
const MAX_SECRET_BYTES: u64 = 4096;

/// Settings of the web portal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PortalConfig {
    /// The portal's single public URL, such as `https://keys.example.org`.
    pub url: String,
    /// PEM file with the portal's certificate chain, which browsers must trust.
    pub cert: PathBuf,
    /// PEM file with the private key of the portal's certificate.
    pub key: PathBuf,
    /// The portal's OIDC client id. With `None`, the portal uses no OIDC provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// File with the portal's OIDC client secret; `None` if the provider requires none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret_file: Option<PathBuf>,
    /// OAuth scopes that the portal requests from the OIDC provider at login; `None` selects them
    /// from the provider's metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Time after which a person must authenticate at the provider again, in seconds.
    pub max_login_age_s: u64,
    /// Resource indicator (RFC 8707), if the provider requires one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// Notice that portal users see first, such as the help desk's opening hours. May be empty.
    pub notice: String,
    /// Telephone number or URL of the help desk. May be empty.
    pub help_desk: String,
    /// Colour of the portal's links and buttons, as `#rrggbb`. `None` selects the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub color: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logo: Option<PathBuf>,
    /// Trusted reverse proxies, whose `X-Forwarded-For` header is honoured.
    pub proxies: Vec<IpAddr>,
    /// Public URL of the self-service port, if that port is enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub self_service_url: Option<String>,
}

impl PortalConfig {
    /// Returns the OIDC client through which users log in, or `None` without a client id.
    ///
    /// # Errors
    /// Fails if the file with the client secret cannot be read.
    pub fn login_client(&self) -> Result<Option<LoginClient>, ConfigError> {
        let secret = self.client_secret()?;
        Ok(self.client_id.clone().map(|client_id| LoginClient {
            client_id,
            secret,
            scope: self.scope.clone(),
            resource: self.resource.clone(),
            max_login_age_s: self.max_login_age_s,
        }))
    }

    /// Loads the portal's theme: its colour and logo.
    ///
    /// # Errors
    /// Fails if white text is illegible on the colour, or the logo cannot be used.
    pub fn theme(&self) -> Result<Branding, ConfigError> {
        let mut look = Branding::default();
        if let Some(color) = &self.color {
            look =
                look.colored(color).map_err(|error| invalid_setting("portal.color", error.what))?;
        }
        match &self.logo {
            Some(path) => {
                look.with_logo(path).map_err(|error| invalid_setting("portal.logo", error.what))
            }
            None => Ok(look),
        }
    }

    /// Reads the portal's OIDC client secret, if one is configured.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    fn client_secret(&self) -> Result<Option<Zeroizing<String>>, ConfigError> {
        let Some(path) = &self.client_secret_file else { return Ok(None) };
        let read = text::read(path, MAX_SECRET_BYTES);
        let read = read.map_err(|error| {
            invalid_setting("portal.client_secret_file", format!("{}: {error}", path.display()))
        })?;
        Ok(Some(Zeroizing::new(read.trim().to_owned())))
    }
}

/// Validates the portal settings. Returns `None` if the portal has no listen address.
pub(super) fn portal(
    listen: [Option<SocketAddr>; 2],
    layer: PortalLayer,
    oidc: Option<&OidcConfig>,
) -> Result<Option<PortalConfig>, ConfigError> {
    let [listen, self_service_listen] = listen;
    if listen.is_none() {
        return match (layer.is_empty(), self_service_listen) {
            (true, None) => Ok(None),
            _ => Err(invalid_setting(
                "portal_listen",
                "is missing, but other portal settings are set",
            )),
        };
    }
    let url = public_url("portal.url", required("portal.url", layer.url)?)?;
    let key = "portal.self_service_url";
    let self_service_url = match self_service_listen {
        Some(_) => Some(public_url(key, required(key, layer.self_service_url)?)?),
        None => None,
    };
    if layer.client_id.is_some() && oidc.is_none() {
        return Err(invalid_setting("portal.client_id", "requires an [oidc] section"));
    }
    let config = PortalConfig {
        url,
        cert: readable("portal.cert", layer.cert)?,
        key: readable("portal.key", layer.key)?,
        client_id: layer.client_id,
        client_secret_file: layer.client_secret_file,
        scope: layer.scope,
        max_login_age_s: between(
            "portal.max_login_age_s",
            layer.max_login_age_s,
            3600,
            300..=28_800,
        )?,
        resource: layer.resource,
        notice: layer.notice.unwrap_or_default(),
        help_desk: layer.help_desk.unwrap_or_default(),
        color: layer.color,
        logo: layer.logo,
        proxies: layer.proxies.unwrap_or_default(),
        self_service_url,
    };
    config.client_secret()?;
    config.theme()?;
    Ok(Some(config))
}

/// Validates a public `https://` URL of the portal and converts it to lower case, because it is
/// later compared with the host that browsers request.
fn public_url(key: &'static str, url: String) -> Result<String, ConfigError> {
    let host = url.strip_prefix("https://").unwrap_or_default();
    let named = |port| is_host_and_port(&format!("{host}{port}"));
    if Fetcher::accepts_url(&url) && (named("") || named(":443")) {
        return Ok(url.to_ascii_lowercase());
    }
    let what = "must be https:// and a name, with the port if it is not 443, such as https://keys.example.org";
    Err(invalid_setting(key, what))
}
