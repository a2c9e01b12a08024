//! The portal: `portal_listen` and `[portal]`, checked.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use holdfast_auth::fetch::Fetcher;
use holdfast_auth::oidc::LoginClient;
use holdfast_core::fs::text;
use holdfast_core::settings::{fault, is_host_and_port, readable, required};
use serde::Serialize;
use zeroize::Zeroizing;

use super::{ConfigError, OidcConfig, PortalLayer};
use crate::portal::Look;

/// Longest secret of a client, in bytes.
const SECRET_BYTES: u64 = 4096;

/// Pages for browsers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PortalConfig {
    /// Its one address for people, such as `https://keys.example.org`.
    pub url: String,
    /// Its certificate and its issuers, which browsers trust.
    pub cert: PathBuf,
    /// The private key of that.
    pub key: PathBuf,
    /// What the OIDC provider knows it by; without it only certificates are taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// File with the secret that the provider knows it by.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret_file: Option<PathBuf>,
    /// Scopes that it asks the provider for.
    pub scope: String,
    /// The service that tokens are to be for, if the provider has to be told.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// What users are told first; may be empty.
    pub notice: String,
    /// Telephone number or address of the help desk; may be empty.
    pub help_desk: String,
    /// Colour of links and buttons, as `#rrggbb`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub color: Option<String>,
    /// File of the logo.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logo: Option<PathBuf>,
    /// Proxies that say where calls come from.
    pub proxies: Vec<IpAddr>,
    /// Address of the port for users alone, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub self_service_url: Option<String>,
}

impl PortalConfig {
    /// As what people log in at the provider.
    pub fn login_client(&self, oidc: &OidcConfig) -> Option<LoginClient> {
        Some(LoginClient {
            issuer: oidc.issuer.clone(),
            client_id: self.client_id.clone()?,
            scope: self.scope.clone(),
            resource: self.resource.clone(),
        })
    }

    /// What pages look like.
    ///
    /// # Errors
    /// If white text can't be read on the colour, or the logo can't be used.
    pub fn look(&self) -> Result<Look, ConfigError> {
        let mut look = Look::default();
        if let Some(color) = &self.color {
            look = look.colored(color).map_err(|error| fault("portal.color", error.what))?;
        }
        match &self.logo {
            Some(path) => look.with_logo(path).map_err(|error| fault("portal.logo", error.what)),
            None => Ok(look),
        }
    }

    /// The secret that the provider knows the portal by.
    ///
    /// # Errors
    /// If its file can't be read.
    pub fn client_secret(&self) -> Result<Option<Zeroizing<String>>, ConfigError> {
        let Some(path) = &self.client_secret_file else { return Ok(None) };
        let read = text::read(path, SECRET_BYTES);
        let read = read.map_err(|error| {
            fault("portal.client_secret_file", format!("{}: {error}", path.display()))
        })?;
        Ok(Some(Zeroizing::new(read.trim().to_owned())))
    }
}

/// `None` if it listens nowhere.
pub(super) fn portal(
    listen: [Option<SocketAddr>; 2],
    layer: PortalLayer,
    oidc: Option<&OidcConfig>,
) -> Result<Option<PortalConfig>, ConfigError> {
    let [listen, own] = listen;
    if listen.is_none() {
        return match (layer.url, own) {
            (None, None) => Ok(None),
            _ => Err(fault("portal_listen", "is missing, and a part of the portal is not")),
        };
    }
    let url = address("portal.url", required("portal.url", layer.url)?)?;
    let key = "portal.self_service_url";
    let self_service_url = match own {
        Some(_) => Some(address(key, required(key, layer.self_service_url)?)?),
        None => None,
    };
    if layer.client_id.is_some() && oidc.is_none() {
        return Err(fault("portal.client_id", "is for a provider, and there is no [oidc]"));
    }
    let config = PortalConfig {
        url,
        cert: readable("portal.cert", layer.cert)?,
        key: readable("portal.key", layer.key)?,
        client_id: layer.client_id,
        client_secret_file: layer.client_secret_file,
        scope: layer.scope.unwrap_or_else(|| "openid".to_owned()),
        resource: layer.resource,
        notice: layer.notice.unwrap_or_default(),
        help_desk: layer.help_desk.unwrap_or_default(),
        color: layer.color,
        logo: layer.logo,
        proxies: layer.proxies.unwrap_or_default(),
        self_service_url,
    };
    config.client_secret()?;
    config.look()?;
    Ok(Some(config))
}

/// An address that people type: it is compared with what their browsers ask for.
fn address(key: &'static str, url: String) -> Result<String, ConfigError> {
    let host = url.strip_prefix("https://").unwrap_or_default();
    let named = |port| is_host_and_port(&format!("{host}{port}"));
    if Fetcher::takes(&url) && (named("") || named(":443")) {
        return Ok(url.to_ascii_lowercase());
    }
    let what = "must be https:// and a name, with the port if it is not 443, such as https://keys.example.org";
    Err(fault(key, what))
}
