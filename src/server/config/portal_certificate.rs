//! The certificate among the replicated settings, which all servers present to browsers.

use std::sync::Arc;

use holdfast_core::crypto::{Validity, validity_period};
use holdfast_core::domain::{Expiry, FieldError, Fingerprint, Settings, Timestamp};
use holdfast_core::settings::{ConfigError, invalid_setting};
use holdfast_core::tls::browser_signing_key;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, ServerName};

use super::reader::SettingsReader;
use super::settings::field_error;

const CERTIFICATE: &str = "portal.certificate";
const PRIVATE_KEY: &str = "portal.private_key";

/// A certificate chain for the portal's URLs, with its private key.
#[derive(Debug, Clone)]
pub(crate) struct PortalCertificate {
    pub(crate) key: Arc<CertifiedKey>,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) expiry: Expiry,
    not_before: Timestamp,
}

impl PortalCertificate {
    /// Validates the certificate and its key. Returns `None` if neither is set.
    pub(crate) fn read(reader: SettingsReader<'_>) -> Result<Option<Self>, ConfigError> {
        let Some(chain) = Self::read_chain(reader)? else { return Ok(None) };

        let leaf = chain.first().ok_or_else(malformed)?;
        let Validity { not_before, not_after } = validity_period(leaf).map_err(|_| malformed())?;
        let fingerprint = Fingerprint::of(leaf);

        let problem = "must be one RSA, ECDSA or Ed25519 key in PEM format, without a passphrase";
        let signing_key = reader
            .secret(PRIVATE_KEY)?
            .and_then(|pem| browser_signing_key(pem.as_bytes()))
            .ok_or_else(|| invalid_setting(PRIVATE_KEY, problem))?;
        let key = CertifiedKey::new(chain, signing_key);

        let problem = "does not belong to the first certificate of the chain";
        key.keys_match().map_err(|_| invalid_setting(PRIVATE_KEY, problem))?;

        let expiry = Expiry::of_leaf(not_before, not_after);
        Ok(Some(Self { key: Arc::new(key), fingerprint, expiry, not_before }))
    }

    /// Checks a change from the settings `old` to `new`, which has only the secrets that the change
    /// supplies. A certificate that is not currently valid is refused, because a browser that has
    /// visited the portal before offers no way to bypass a certificate error.
    pub(crate) fn check_change(
        old: &Settings,
        new: SettingsReader<'_>,
        now: Timestamp,
    ) -> Result<(), FieldError> {
        if !new.secrets.contains_key(PRIVATE_KEY) {
            let new_chain = new.settings.get(CERTIFICATE);
            if new_chain.is_none() || new_chain == old.get(CERTIFICATE) {
                return Ok(());
            }

            // Parse the certificate before reporting the missing key. If the user supplied a .pfx
            // file, which contains the key, the parser's advice to convert the file is the more
            // useful error.
            new.certificates(CERTIFICATE).map_err(field_error)?;
            return Err(FieldError::new(PRIVATE_KEY, "must be given with a new certificate"));
        }

        if let Some(certificate) = Self::read(new).map_err(field_error)?
            && !(certificate.not_before..certificate.expiry.not_after).contains(&now)
        {
            return Err(FieldError::new(CERTIFICATE, "has expired or is not valid yet"));
        }

        Ok(())
    }

    /// Returns the chain, after the checks that do not need the decrypted key.
    pub(super) fn read_chain(
        reader: SettingsReader<'_>,
    ) -> Result<Option<Vec<CertificateDer<'static>>>, ConfigError> {
        let settings = reader.settings;
        let chain = match (reader.certificates(CERTIFICATE)?, settings.get(PRIVATE_KEY)) {
            (None, None) => return Ok(None),
            (None, Some(_)) => return Err(invalid_setting(CERTIFICATE, "is required with a key")),
            (Some(_), None) => return Err(invalid_setting(PRIVATE_KEY, "is missing")),
            (Some(chain), Some(_)) => chain,
        };

        let leaf = chain
            .first()
            .and_then(|leaf| ParsedCertificate::try_from(leaf).ok())
            .ok_or_else(malformed)?;

        let url = settings
            .get("portal.url")
            .ok_or_else(|| invalid_setting("portal.url", "is required with a certificate"))?;
        for url in [url].into_iter().chain(settings.get("portal.self_service_url")) {
            let uri = url.parse::<http::Uri>().ok();
            let host = uri.as_ref().and_then(http::Uri::host).unwrap_or(url);
            let name = ServerName::try_from(host.trim_matches(['[', ']']));
            let is_valid_for_host = name.is_ok_and(|name| verify_server_name(&leaf, &name).is_ok());
            if !is_valid_for_host {
                let problem = format!("must begin with a certificate that is valid for {host}");
                return Err(invalid_setting(CERTIFICATE, problem));
            }
        }

        Ok(Some(chain))
    }
}

fn malformed() -> ConfigError {
    invalid_setting(CERTIFICATE, "must begin with an X.509 certificate of version 3")
}
