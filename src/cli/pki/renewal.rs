//! Replaces a user's certificate file with a renewal from the key file.

use std::path::{Path, PathBuf};

use holdfast_core::crypto::{RenewalKey, RenewalPeriod, certificate_pem, read_pem_certificates};
use holdfast_core::domain::Timestamp;
use holdfast_core::tls::Identity;

use super::files::replace;
use super::{CaKind, Pki, PkiError, browser};

/// A user's certificate file and the identity that it forms with the key file.
#[derive(Debug)]
pub struct OperatorFiles {
    certificate: PathBuf,
    identity: Identity,
}

impl OperatorFiles {
    /// Loads a user's certificate and key.
    ///
    /// # Errors
    /// Fails if a file cannot be used, or if the certificate file also contains the key, which a
    /// renewal would overwrite.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, PkiError> {
        read_pem_certificates(certificate)?;
        let identity = Identity::load(certificate, key)?;
        Ok(Self { certificate: certificate.to_owned(), identity })
    }

    /// Returns the expiry of the certificate in the file.
    pub const fn not_after(&self) -> Timestamp {
        self.identity.leaf().not_after
    }

    /// Returns true if the period of `now` has a certificate that expires later than the current.
    ///
    /// # Errors
    /// Returns [`PkiError::NotRenewable`] if no period has one.
    pub fn is_renewable(&self, now: Timestamp) -> Result<bool, PkiError> {
        let renewals = self.identity.renewals();
        if !renewals.ever_extends(self.not_after()) {
            return Err(PkiError::NotRenewable(self.certificate.clone()));
        }

        Ok(renewals.extends(RenewalPeriod::at(now), self.not_after()))
    }

    /// Replaces the certificate file with the renewal that `key` decrypts. If there is a PKCS #12
    /// file beside it, replaces that too, and returns its path and its new password.
    ///
    /// # Errors
    /// Fails if the key does not fit, or a file cannot be replaced. The certificate file is
    /// replaced last and atomically, so a failed renewal can be repeated.
    pub fn renew(&mut self, key: &RenewalKey) -> Result<Option<(PathBuf, String)>, PkiError> {
        let renewed = self.identity.renewed(key);
        let renewed = renewed.filter(|renewed| renewed.leaf().not_after >= self.not_after());
        let Some((renewed, der)) =
            renewed.as_ref().and_then(|identity| Some((identity, identity.chain().first()?)))
        else {
            return Err(PkiError::NotRenewable(self.certificate.clone()));
        };

        let mut browser_file = None;
        let path = self.certificate.with_extension("p12");
        if path.exists() {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let (content, password) = browser::encode(&name, der, renewed.private_key())?;
            replace(&path, &content)?;
            browser_file = Some((path, password));
        }

        replace(&self.certificate, certificate_pem(der).as_bytes())?;
        self.identity = renewed.clone();
        Ok(browser_file)
    }
}

impl Pki {
    /// Derives a user's current renewal key from the operator CA's key, without any server.
    pub fn renewal_key(
        &self,
        files: &OperatorFiles,
        now: Timestamp,
    ) -> Result<RenewalKey, PkiError> {
        let secret = self.renewal_secret(CaKind::Operator)?;
        Ok(secret.key(files.identity.first_fingerprint(), RenewalPeriod::at(now)))
    }
}
