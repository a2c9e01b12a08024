//! A device's private key. It is generated on the device and never leaves it.

use std::fmt;

use rcgen::{CertificateParams, DistinguishedName, PublicKeyData as _, SanType, SigningKey as _};
use zeroize::Zeroizing;

use crate::domain::{CertificateKey, Fingerprint};

use super::key_pair::{key_pair, new_pkcs8};
use super::possession::renewal_statement;
use super::{CryptoError, Secret, pem};

/// A device's private key. Wiped from memory when dropped, never printed.
pub struct DeviceKey {
    pkcs8: Secret,
    public_key: CertificateKey,
}

impl DeviceKey {
    /// Generates a new P-256 private key for a device.
    pub fn generate() -> Result<Self, CryptoError> {
        Self::from_pkcs8(new_pkcs8()?)
    }

    /// Parses a device's private key from the content of its PEM file.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CryptoError> {
        let pkcs8 = pem::read_private_key(pem).map_err(|_| CryptoError::BadPrivateKey)?;
        Self::from_pkcs8(pkcs8)
    }

    fn from_pkcs8(pkcs8: Secret) -> Result<Self, CryptoError> {
        let public_key =
            key_pair(&pkcs8)?.der_bytes().try_into().map_err(|_| CryptoError::BadPrivateKey)?;
        Ok(Self { public_key, pkcs8 })
    }

    pub const fn public_key(&self) -> &CertificateKey {
        &self.public_key
    }

    /// Returns the private key as PEM.
    pub fn expose_pem(&self) -> Zeroizing<String> {
        pem::write(pem::PRIVATE_KEY, self.pkcs8.expose_secret())
    }

    /// Creates a CSR signed by this key. It requests `uri`, or leaves the name to the cluster if
    /// `uri` is `None`.
    pub fn csr(&self, uri: Option<&str>) -> Result<Vec<u8>, CryptoError> {
        let library_error = |_: rcgen::Error| CryptoError::Library("PKCS #10");

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        if let Some(uri) = uri {
            params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(library_error)?)];
        }

        let request = params.serialize_request(&key_pair(&self.pkcs8)?).map_err(library_error)?;
        Ok(request.der().to_vec())
    }

    /// Signs a request to renew this key's expired certificate. `expired` is the fingerprint of
    /// that certificate, and `csr` is the CSR for the new one. Returns the signature in DER.
    pub fn sign_renewal(&self, expired: Fingerprint, csr: &[u8]) -> Result<Vec<u8>, CryptoError> {
        key_pair(&self.pkcs8)?
            .sign(&renewal_statement(expired, csr))
            .map_err(|_| CryptoError::Library("signing a renewal"))
    }
}

impl fmt::Debug for DeviceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeviceKey([redacted])")
    }
}

/// Encodes a DER certificate as PEM.
pub fn certificate_pem(der: &[u8]) -> String {
    pem::write(pem::CERTIFICATE, der).as_str().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::{CsrError, read_csr};

    #[test]
    fn key_round_trips_through_pem_and_its_csr_is_accepted() {
        let key = DeviceKey::generate().unwrap();
        let parsed = DeviceKey::from_pem(key.expose_pem().as_bytes()).unwrap();
        assert_eq!(parsed.public_key(), key.public_key());

        let uri = "spiffe://c/agent/d";
        for requested_uri in [None, Some(uri)] {
            assert_eq!(read_csr(&parsed.csr(requested_uri).unwrap(), uri), Ok(*key.public_key()));
        }

        let foreign = parsed.csr(Some("spiffe://c/operator/root")).unwrap();
        assert_eq!(read_csr(&foreign, uri), Err(CsrError::ForeignName));

        assert_eq!(format!("{key:?}"), "DeviceKey([redacted])");
        assert!(DeviceKey::from_pem(b"").is_err());
    }
}
