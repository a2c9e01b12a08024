//! Certificate verification: chains that end at one specific CA, and the single URI that identifies
//! the holder.
//!
//! TLS, caller identification and signature verification all use this module, so they agree on what
//! a valid certificate is: P-256 throughout, within its validity period, issued for the purpose,
//! and with exactly one URI SAN.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::oid_registry::Oid;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::domain::{CertificateKey, ClusterId, Fingerprint, Timestamp};
use crate::fs::private::read_secret;

use super::error::CertificateError;
use super::key_pair::{certified_key, is_low_s};
use super::pem;

/// Maximum size of a PEM file. An operating system's whole CA bundle is about a quarter of this.
const MAX_PEM_BYTES: u64 = 1024 * 1024;

// Object identifiers in DER, without tag and length.
const CLIENT_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 2];
const SERVER_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 1];
/// id-kp-documentSigning (RFC 9336), the usage of the escrow signer's certificate. TLS does not
/// accept it.
const DOCUMENT_SIGNING: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 36];

/// The subject attribute (dnQualifier) that links a renewed certificate of a server or a user to
/// the holder's first certificate. Its value is the fingerprint of that first certificate.
pub const FIRST_CERTIFICATE_ATTRIBUTE: [u64; 4] = [2, 5, 4, 46];

/// The extended key usage that a certificate must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The certificate authenticates a TLS client.
    Client,
    /// The certificate authenticates a TLS server.
    Server,
    /// The certificate belongs to the escrow signer, which signs escrow public keys.
    EscrowSigner,
}

impl Purpose {
    /// Returns the extended key usage for this purpose. It is marked as required, so a certificate
    /// that lists none is rejected for every purpose.
    const fn usage(self) -> KeyUsage {
        KeyUsage::required(match self {
            Self::Client => CLIENT_AUTH,
            Self::Server => SERVER_AUTH,
            Self::EscrowSigner => DOCUMENT_SIGNING,
        })
    }
}

/// Returns the URI SAN of the escrow signer's certificate.
pub fn escrow_signer_uri(cluster: ClusterId) -> String {
    format!("spiffe://{cluster}/escrow-signer")
}

/// The fields of an end-entity certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaf {
    /// The certificate's only URI SAN, which identifies its holder.
    pub uri: String,
    /// Start of the certificate's validity period.
    pub not_before: Timestamp,
    /// End of the certificate's validity period. After verification, the earliest expiry of the
    /// certificate and its intermediates.
    pub not_after: Timestamp,
    /// The certificate's serial number in hexadecimal.
    pub serial: String,
    pub public_key: CertificateKey,
    /// The fingerprint of the first certificate, if this one is a renewal of it.
    pub renews: Option<Fingerprint>,
}

impl Leaf {
    /// Returns the time from which the holder may renew: after two thirds of the certificate's
    /// lifetime.
    pub const fn renewable_from(&self) -> Timestamp {
        self.not_before.two_thirds_to(self.not_after)
    }

    /// Parses a certificate without verifying its issuer.
    ///
    /// # Errors
    /// Fails if the certificate is malformed, does not have exactly one URI, or has a key other
    /// than P-256.
    pub fn read(der: &[u8]) -> Result<Self, CertificateError> {
        let certificate = parse(der)?;

        let names =
            certificate.subject_alternative_name().map_err(|_| CertificateError::Malformed)?;
        let uris: Vec<&str> = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None })
            .collect();
        let [uri] = uris.as_slice() else { return Err(CertificateError::UriCount(uris.len())) };

        let public_key = certified_key(certificate.public_key());
        let Validity { not_before, not_after } = validity(&certificate);
        Ok(Self {
            uri: (*uri).to_owned(),
            not_before,
            not_after,
            serial: hex::encode(certificate.raw_serial()),
            public_key: public_key.ok_or(CertificateError::KeyType)?,
            renews: renewed_certificate(&certificate),
        })
    }
}

fn renewed_certificate(certificate: &X509Certificate<'_>) -> Option<Fingerprint> {
    let oid = Oid::from(&FIRST_CERTIFICATE_ATTRIBUTE).ok()?;
    let attribute = certificate.subject().iter_by_oid(&oid).next()?;
    attribute.as_str().ok()?.parse().ok()
}

/// Returns the fingerprint of the holder's first certificate, which stays the same across renewals.
/// For a certificate that is not a renewal, this is its own fingerprint.
pub fn first_fingerprint(der: &[u8]) -> Result<Fingerprint, CertificateError> {
    let certificate = parse(der)?;
    Ok(renewed_certificate(&certificate).unwrap_or_else(|| Fingerprint::of(der)))
}

/// Returns the time from which all certificates of a chain are valid. The value is untrusted until
/// the chain is verified.
pub fn chain_not_before(chain: &[impl AsRef<[u8]>]) -> Result<Timestamp, CertificateError> {
    let mut latest: Option<Timestamp> = None;
    for der in chain {
        let not_before = validity(&parse(der.as_ref())?).not_before;
        latest = latest.max(Some(not_before));
    }

    latest.ok_or(CertificateError::Missing)
}

/// Returns a certificate's expiry time, without verifying the certificate.
pub fn not_after(der: &[u8]) -> Result<Timestamp, CertificateError> {
    Ok(validity(&parse(der)?).not_after)
}

/// Returns the start and the end of a certificate's validity period, without verifying it.
pub fn validity_period(der: &[u8]) -> Result<Validity, CertificateError> {
    Ok(validity(&parse(der)?))
}

/// Returns a CA certificate's expiry time, after checking that it is a CA certificate for
/// `public_key`.
pub(super) fn ca_not_after(der: &[u8], public_key: &[u8]) -> Result<Timestamp, CertificateError> {
    let certificate = parse(der)?;
    if !certificate.is_ca() {
        return Err(CertificateError::NotACa);
    }

    let key = certified_key(certificate.public_key());
    let is_same_key = key.is_some_and(|key| key == public_key);
    if !is_same_key {
        return Err(CertificateError::KeyType);
    }

    Ok(validity(&certificate).not_after)
}

/// The trust anchors for one kind of certificate: one CA, or several during a CA rotation.
#[derive(Debug, Clone)]
pub struct Authority {
    name: &'static str,
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
}

impl Authority {
    /// Creates a set of trust anchors from CA certificates in DER. `name` (`node`, `agent` or
    /// `operator`) appears in errors.
    pub fn from_der(
        name: &'static str,
        certificates: Vec<CertificateDer<'static>>,
    ) -> Result<Self, CertificateError> {
        if certificates.is_empty() {
            return Err(CertificateError::Missing);
        }

        let mut anchors = Vec::with_capacity(certificates.len());
        for der in &certificates {
            if !parse(der)?.is_ca() {
                return Err(CertificateError::NotACa);
            }

            let anchor =
                webpki::anchor_from_trusted_cert(der).map_err(|_| CertificateError::Malformed)?;
            anchors.push(anchor.to_owned());
        }

        Ok(Self { name, certificates, anchors })
    }

    /// Creates a set of trust anchors from CA certificates in PEM.
    pub fn from_pem(name: &'static str, text: &[u8]) -> Result<Self, CertificateError> {
        let certificates =
            pem::read(text, &[pem::CERTIFICATE]).map_err(|_| CertificateError::Malformed)?;
        Self::from_der(name, certificates)
    }

    /// Creates a set of trust anchors from the CA certificates in a PEM file.
    pub fn from_pem_file(name: &'static str, path: &Path) -> Result<Self, CertificateError> {
        let certificates = read_pem_certificates(path)?;
        Self::from_der(name, certificates).map_err(|error| CertificateError::File {
            path: path.to_owned(),
            problem: error.to_string(),
        })
    }

    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Returns this authority extended by more CA certificates of the same kind.
    pub fn extended_with(
        &self,
        more: &[CertificateDer<'static>],
    ) -> Result<Self, CertificateError> {
        let certificates = [self.certificates.as_slice(), more].concat();
        Self::from_der(self.name, certificates)
    }

    /// Returns true if the two authorities share a public key, which makes them indistinguishable.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.anchors.iter().any(|ours| {
            let key = &ours.subject_public_key_info;
            other.anchors.iter().any(|theirs| theirs.subject_public_key_info == *key)
        })
    }

    /// Verifies that a chain (end-entity certificate first) ends at this CA, is valid at `now` and
    /// was issued for `purpose`.
    pub fn verify(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<Leaf, CertificateError> {
        self.verify_with_anchor(chain, purpose, now).map(|anchored| anchored.leaf)
    }

    /// Verifies a chain like [`Authority::verify`], and also returns the index of its CA in
    /// [`Authority::certificates`]. If several CAs share the key, returns the last.
    pub fn verify_with_anchor(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<AnchoredLeaf, CertificateError> {
        let VerifiedPath { leaf, anchor_index, .. } = self.verify_path(chain, purpose, now)?;
        Ok(AnchoredLeaf { leaf, anchor_index })
    }

    /// Verifies a chain that will be stored and passed on. It must contain no unused certificates,
    /// whose dates could mislead recipients.
    ///
    /// # Errors
    /// Fails if the chain contains an unused certificate, or does not pass [`Authority::verify`].
    pub fn verify_exact(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<Leaf, CertificateError> {
        let path = self.verify_path(chain, purpose, now)?;
        if path.length == chain.len() {
            Ok(path.leaf)
        } else {
            let problem = "there is a certificate beside it that does not lead to the CA";
            Err(CertificateError::Invalid(problem.to_owned()))
        }
    }

    fn verify_path(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<VerifiedPath, CertificateError> {
        let (first, intermediates) = chain.split_first().ok_or(CertificateError::Missing)?;
        let first = CertificateDer::from(first.as_ref());
        let intermediates: Vec<CertificateDer<'_>> =
            intermediates.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
        let end_entity =
            EndEntityCert::try_from(&first).map_err(|_| CertificateError::Malformed)?;

        let time = UnixTime::since_unix_epoch(Duration::from_millis(now.as_millis()));
        let path = end_entity
            .verify_for_usage(
                &[webpki::aws_lc_rs::ECDSA_P256_SHA256],
                &self.anchors,
                &intermediates,
                time,
                purpose.usage(),
                None,
                None,
            )
            .map_err(|error| self.convert_webpki_error(error))?;

        let key = &path.anchor().subject_public_key_info;
        let anchor_index =
            self.anchors.iter().rposition(|anchor| anchor.subject_public_key_info == *key);

        let mut leaf = Leaf::read(&first)?;
        if !is_low_s(&parse(&first)?.signature_value.data) {
            return Err(CertificateError::SignatureForm);
        }

        let mut length = 1;
        for issuer in path.intermediate_certificates() {
            // A chain is valid only while all its certificates are, so the earliest expiry counts.
            let issuer_expiry = not_after(&issuer.der())?;
            leaf.not_after = leaf.not_after.min(issuer_expiry);
            length += 1;
        }

        // The anchor came from `self.anchors`, so the search cannot fail.
        Ok(VerifiedPath { leaf, anchor_index: anchor_index.unwrap_or_default(), length })
    }

    fn convert_webpki_error(&self, error: webpki::Error) -> CertificateError {
        use webpki::Error;
        match error {
            Error::CertExpired { .. } => CertificateError::Expired,
            Error::CertNotValidYet { .. } => CertificateError::NotYetValid,
            Error::UnknownIssuer => CertificateError::ForeignCa(self.name),
            // The issuer's name matches but its key does not: a CA of another cluster.
            Error::InvalidSignatureForPublicKey => CertificateError::ForeignCa(self.name),
            Error::RequiredEkuNotFoundContext(_) => CertificateError::WrongPurpose,
            Error::UnsupportedSignatureAlgorithmContext(_)
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
                CertificateError::KeyType
            }
            other => CertificateError::Invalid(other.to_string()),
        }
    }
}

/// A verified certificate, and the CA at which its chain ends.
#[derive(Debug)]
pub struct AnchoredLeaf {
    pub leaf: Leaf,
    /// Index of the CA in [`Authority::certificates`].
    pub anchor_index: usize,
}

/// A verified path from a certificate to a CA.
struct VerifiedPath {
    leaf: Leaf,
    /// Index of the CA among the trust anchors.
    anchor_index: usize,
    /// Number of certificates from the leaf to the one that the CA issued, inclusive.
    length: usize,
}

/// Reads all certificates, in order, from a PEM file that contains nothing else.
pub fn read_pem_certificates(
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    read_pem(path, &[pem::CERTIFICATE])
}

/// Parses the certificates in the content of a PEM file.
pub fn parse_pem_certificates(content: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates =
        pem::read(content, &[pem::CERTIFICATE]).map_err(|fault| fault.to_string())?;
    if certificates.is_empty() {
        Err("contains no certificate".to_owned())
    } else {
        Ok(certificates)
    }
}

/// Reads a certificate chain from a PEM file that may also contain the leaf's private key.
pub fn read_pem_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    read_pem(path, &pem::KEY_FILE_LABELS)
}

fn read_pem(
    path: &Path,
    allowed_labels: &[&str],
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let file_error = |problem: String| CertificateError::File { path: path.to_owned(), problem };

    // The buffer is zeroised afterwards, because it may contain a private key.
    let bytes = File::open(path)
        .and_then(|file| read_secret(file, MAX_PEM_BYTES))
        .map_err(|error| file_error(error.to_string()))?;

    let certificates: Vec<CertificateDer<'static>> =
        pem::read(&bytes, allowed_labels).map_err(|fault| file_error(fault.to_string()))?;
    if certificates.is_empty() {
        return Err(file_error("holds no certificate (a line BEGIN CERTIFICATE)".to_owned()));
    }

    for (number, der) in (1..).zip(&certificates) {
        parse(der).map_err(|error| file_error(format!("certificate {number}: {error}")))?;
    }

    Ok(certificates)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) | Err(_) => Err(CertificateError::Malformed),
    }
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy)]
pub struct Validity {
    /// The start of the period.
    pub not_before: Timestamp,
    /// The end of the period.
    pub not_after: Timestamp,
}

fn validity(certificate: &X509Certificate<'_>) -> Validity {
    let timestamp_from_seconds = |seconds: i64| {
        Timestamp::from_millis(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
    };

    let validity = certificate.validity();
    Validity {
        not_before: timestamp_from_seconds(validity.not_before.timestamp()),
        not_after: timestamp_from_seconds(validity.not_after.timestamp()),
    }
}

#[cfg(test)]
mod tests;
