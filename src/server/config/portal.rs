//! Validated settings of the portal's addresses and appearance.

use holdfast_auth::fetch::Fetcher;
use holdfast_core::domain::FieldError;
use holdfast_core::settings::{ConfigError, invalid_setting, is_host_and_port};
use holdfast_portal::Branding;

use super::reader::SettingsReader;

/// The replicated settings of the web portal, apart from its logins.
#[derive(Debug, Clone, Default)]
pub struct PortalConfig {
    /// The portal's single public URL, such as `https://keys.example.org`. Without one, each server
    /// answers under any name.
    pub url: Option<String>,
    /// Public URL of the self-service port.
    pub self_service_url: Option<String>,
    /// Notice that portal users see first, such as the help desk's opening hours. May be empty.
    pub notice: String,
    /// Telephone number or URL of the help desk. May be empty.
    pub help_desk: String,
    /// The colour and the logo.
    pub(crate) branding: Branding,
}

impl PortalConfig {
    /// Validates the settings.
    pub fn read(reader: SettingsReader<'_>) -> Result<Self, ConfigError> {
        let read_url = |key| reader.text(key).map(|url| validate_public_url(key, &url)).transpose();
        let to_setting_error = |key| move |error: FieldError| invalid_setting(key, error.problem);

        let mut branding = Branding::default();
        if let Some(color) = reader.settings.get("portal.color") {
            branding = branding.colored(color).map_err(to_setting_error("portal.color"))?;
        }
        if let Some(logo) = reader.settings.file("portal.logo") {
            branding = branding.with_logo(logo).map_err(to_setting_error("portal.logo"))?;
        }

        Ok(Self {
            url: read_url("portal.url")?,
            self_service_url: read_url("portal.self_service_url")?,
            notice: reader.text("portal.notice").unwrap_or_default(),
            help_desk: reader.text("portal.help_desk").unwrap_or_default(),
            branding,
        })
    }
}

/// Validates a public `https://` URL of the portal and converts it to lower case, because it is
/// later compared with the host that browsers request.
fn validate_public_url(key: &'static str, url: &str) -> Result<String, ConfigError> {
    let host = url.strip_prefix("https://").unwrap_or_default();
    let is_host_with = |port| is_host_and_port(&format!("{host}{port}"));
    if Fetcher::accepts_url(url) && (is_host_with("") || is_host_with(":443")) {
        return Ok(url.to_ascii_lowercase());
    }

    let problem = "must be https:// and a name, with the port if it is not 443, such as \
         https://keys.example.org";
    Err(invalid_setting(key, problem))
}
