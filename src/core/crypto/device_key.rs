//! The private key of a device, as the device makes it for itself: it never leaves there.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DistinguishedName, PublicKeyData as _, SanType};
use zeroize::Zeroizing;

use crate::domain::CertificateKey;

use super::key_pair::{key_pair, new_pkcs8};
use super::{CryptoError, Secret, pem};

/// Characters of base64 on a line of PEM (RFC 7468).
const LINE: usize = 64;

/// A device's private key. Wiped from memory when dropped, never printed.
pub struct DeviceKey {
    pkcs8: Secret,
    public_key: CertificateKey,
}

impl DeviceKey {
    /// Makes a new one.
    ///
    /// # Errors
    /// Never expected; if the library refuses.
    pub fn generate() -> Result<Self, CryptoError> {
        Self::of(new_pkcs8()?)
    }

    /// Reads one from the content of its file.
    ///
    /// # Errors
    /// [`CryptoError::BadPrivateKey`] if it is none.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CryptoError> {
        Self::of(pem::read_private_key(pem).map_err(|_| CryptoError::BadPrivateKey)?)
    }

    fn of(pkcs8: Secret) -> Result<Self, CryptoError> {
        let public_key = key_pair(&pkcs8)?.der_bytes().try_into();
        Ok(Self { public_key: public_key.map_err(|_| CryptoError::BadPrivateKey)?, pkcs8 })
    }

    /// Its public key.
    pub const fn public_key(&self) -> &CertificateKey {
        &self.public_key
    }

    /// The text of its file.
    pub fn expose_pem(&self) -> Zeroizing<String> {
        let digits = Zeroizing::new(STANDARD.encode(self.pkcs8.expose_secret()));
        Zeroizing::new(armoured("PRIVATE KEY", &digits))
    }

    /// A certificate request that is signed by it: for `uri`, or for whatever name the cluster gives.
    ///
    /// # Errors
    /// If `uri` can't stand in a certificate.
    pub fn csr(&self, uri: Option<&str>) -> Result<Vec<u8>, CryptoError> {
        let refused = |_: rcgen::Error| CryptoError::Library("PKCS #10");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        if let Some(uri) = uri {
            params.subject_alt_names = vec![SanType::URI(uri.try_into().map_err(refused)?)];
        }
        let request = params.serialize_request(&key_pair(&self.pkcs8)?).map_err(refused)?;
        Ok(request.der().to_vec())
    }
}

impl fmt::Debug for DeviceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeviceKey([redacted])")
    }
}

/// A certificate as text.
pub fn certificate_pem(der: &[u8]) -> String {
    armoured("CERTIFICATE", &STANDARD.encode(der))
}

fn armoured(label: &str, digits: &str) -> String {
    // Room for all of it from the start: growing would leave copies behind.
    let lines = digits.len().div_ceil(LINE);
    let mut text = String::with_capacity(digits.len() + lines + 2 * label.len() + 64);
    text.push_str(&format!("-----BEGIN {label}-----\n"));
    for (n, digit) in digits.chars().enumerate() {
        if n > 0 && n.is_multiple_of(LINE) {
            text.push('\n');
        }
        text.push(digit);
    }
    text.push_str(&format!("\n-----END {label}-----\n"));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::{CsrError, read_csr};

    #[test]
    fn a_key_survives_its_file_and_its_request_is_what_the_cluster_takes() {
        let key = DeviceKey::generate().unwrap();
        let read = DeviceKey::from_pem(key.expose_pem().as_bytes()).unwrap();
        assert_eq!(read.public_key(), key.public_key());
        let uri = "spiffe://c/agent/d";
        for wish in [None, Some(uri)] {
            assert_eq!(read_csr(&read.csr(wish).unwrap(), uri), Ok(*key.public_key()));
        }
        let foreign = read.csr(Some("spiffe://c/operator/root")).unwrap();
        assert_eq!(read_csr(&foreign, uri), Err(CsrError::ForeignName));
        assert_eq!(format!("{key:?}"), "DeviceKey([redacted])");
        assert!(DeviceKey::from_pem(b"").is_err());
    }
}
