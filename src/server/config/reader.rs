//! Typed access to the replicated settings. Every error names its setting.

use std::ops::RangeInclusive;

use holdfast_core::crypto::parse_pem_certificates;
use holdfast_core::domain::Settings;
use holdfast_core::settings::{ConfigError, between, invalid_setting};
use holdfast_service::SettingSecrets;
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

/// The settings together with the secrets that could be decrypted.
#[derive(Clone, Copy)]
pub struct SettingsReader<'a> {
    pub settings: &'a Settings,
    pub secrets: &'a SettingSecrets,
}

impl SettingsReader<'_> {
    /// Returns a text, or `None` if it is not set.
    pub(super) fn text(&self, key: &str) -> Option<String> {
        self.settings.get(key).map(str::to_owned)
    }

    /// Returns the items of a list, or of its default.
    pub(super) fn list(&self, key: &str) -> Vec<String> {
        self.settings.list(key).into_iter().map(str::to_owned).collect()
    }

    /// Returns a number or its default, which must be within `range`.
    pub(super) fn number(
        &self,
        key: &'static str,
        range: RangeInclusive<u64>,
    ) -> Result<u64, ConfigError> {
        let least = *range.start();
        let most = *range.end();

        let number = self.settings.get_or_default(key).parse().map_err(|_| {
            invalid_setting(key, format!("must be a number from {least} to {most}"))
        })?;
        between(key, None, number, range)
    }

    /// Returns the certificates in a PEM file, or `None` if it is not set.
    pub(super) fn certificates(
        &self,
        key: &'static str,
    ) -> Result<Option<Vec<CertificateDer<'static>>>, ConfigError> {
        self.settings
            .file(key)
            .map(|text| parse_pem_certificates(&text))
            .transpose()
            .map_err(|problem| invalid_setting(key, problem))
    }

    /// Returns a secret, or `None` if it is not set.
    pub(super) fn secret(
        &self,
        key: &'static str,
    ) -> Result<Option<Zeroizing<String>>, ConfigError> {
        if self.settings.get(key).is_none() {
            return Ok(None);
        }

        let problem = "is not decrypted: unseal this server, or else set the secret again";
        let secret = self.secrets.get(key).cloned().ok_or_else(|| invalid_setting(key, problem))?;
        Ok(Some(secret))
    }
}

/// Validates a name that a provider or a directory defines, such as an audience or a claim.
pub(super) fn validate_name(key: &'static str, text: String) -> Result<String, ConfigError> {
    let fits = (1..=holdfast_core::domain::limits::MAX_NAME_BYTES).contains(&text.len());
    if fits && !text.chars().any(char::is_control) {
        Ok(text)
    } else {
        Err(invalid_setting(key, "must be 1 to 256 bytes without control characters"))
    }
}
