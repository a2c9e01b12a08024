//! Certificates: chains that end at one exact CA, and the one URI that names their holder.
//!
//! Used by TLS, by identification and by whoever checks a signature, so that all three agree what a valid certificate is:
//! P-256 throughout, in its validity, made for the purpose, with exactly one URI among its names.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::domain::{CertificateKey, ClusterId, Timestamp};
use crate::fs::private::read_secret;

use super::error::CertificateError;
use super::key_pair::{certified_key, has_one_form};
use super::pem;

/// Longest PEM file that is read: the CAs of a whole operating system have a quarter of it.
const PEM_BYTES: u64 = 1024 * 1024;

// Object identifiers in DER, without tag and length.
const CLIENT_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 2];
const SERVER_AUTH: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 1];
/// id-kp-documentSigning (RFC 9336): what the escrow signer's certificate is for. TLS does not take it.
const DOCUMENT_SIGNING: &[u8] = &[43, 6, 1, 5, 5, 7, 3, 36];

/// What a certificate has to be issued for (its extended key usage).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// TLS client.
    Client,
    /// TLS server.
    Server,
    /// Signing of escrow keys.
    EscrowSigner,
}

impl Purpose {
    /// Required, also of a certificate that names no usage: such a one is good for nothing here.
    const fn usage(self) -> KeyUsage {
        KeyUsage::required(match self {
            Self::Client => CLIENT_AUTH,
            Self::Server => SERVER_AUTH,
            Self::EscrowSigner => DOCUMENT_SIGNING,
        })
    }
}

/// The URI that the escrow signer's certificate carries.
pub fn escrow_signer_uri(cluster: ClusterId) -> String {
    format!("spiffe://{cluster}/escrow-signer")
}

/// The facts of a certificate whose chain was verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaf {
    /// Its only URI.
    pub uri: String,
    /// From when it is valid.
    pub not_before: Timestamp,
    /// Until when it, and what is between it and its CA, is valid.
    pub not_after: Timestamp,
    /// Its serial number in hexadecimal digits.
    pub serial: String,
    /// Its public key.
    pub public_key: CertificateKey,
}

impl Leaf {
    /// From when its owner may ask for the next one: when two thirds of its life are over.
    pub const fn renewable_from(&self) -> Timestamp {
        self.not_before.two_thirds_to(self.not_after)
    }

    /// Reads the facts of a certificate without verifying who issued it.
    ///
    /// # Errors
    /// If it is malformed, has not exactly one URI, or a key other than P-256.
    pub fn read(der: &[u8]) -> Result<Self, CertificateError> {
        let certificate = parse(der)?;
        let names = certificate.subject_alternative_name();
        let names = names.map_err(|_| CertificateError::Malformed)?;
        let uris: Vec<&str> = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None })
            .collect();
        let [uri] = uris.as_slice() else { return Err(CertificateError::UriCount(uris.len())) };
        let public_key = certified_key(certificate.public_key());
        let (not_before, not_after) = validity(&certificate);
        Ok(Self {
            uri: (*uri).to_owned(),
            not_before,
            not_after,
            serial: hex::encode(certificate.raw_serial()),
            public_key: public_key.ok_or(CertificateError::KeyType)?,
        })
    }
}

/// From when all certificates of a chain are valid. Nobody vouches for it before the chain is verified.
///
/// # Errors
/// If there is none, or one is malformed.
pub fn chain_begins(chain: &[impl AsRef<[u8]>]) -> Result<Timestamp, CertificateError> {
    let mut begins = Err(CertificateError::Missing);
    for der in chain {
        let (not_before, _) = validity(&parse(der.as_ref())?);
        begins = Ok(begins.map_or(not_before, |begins: Timestamp| begins.max(not_before)));
    }
    begins
}

/// Until when a certificate is valid. Nobody vouches for it.
///
/// # Errors
/// If it is malformed.
pub fn not_after(der: &[u8]) -> Result<Timestamp, CertificateError> {
    Ok(validity(&parse(der)?).1)
}

/// Until when a CA's certificate is valid, if it is one and its key is this one.
pub(super) fn certificate_end(
    der: &[u8],
    public_key: &[u8],
) -> Result<Timestamp, CertificateError> {
    let certificate = parse(der)?;
    if !certificate.is_ca() {
        return Err(CertificateError::NotACa);
    }
    let key = certified_key(certificate.public_key());
    if key.is_none_or(|key| key != public_key) {
        return Err(CertificateError::KeyType);
    }
    Ok(validity(&certificate).1)
}

/// The CA (or CAs, while one takes the place of the other) that issues certificates of one kind.
#[derive(Debug, Clone)]
pub struct Authority {
    name: &'static str,
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
}

impl Authority {
    /// The CA of this name (`node`, `agent` or `operator`; errors show it).
    ///
    /// # Errors
    /// If there is no certificate, or one is malformed or not a CA's.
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

    /// Reads it from a PEM file.
    ///
    /// # Errors
    /// As [`Authority::from_der`]; the file is named.
    pub fn from_pem_file(name: &'static str, path: &Path) -> Result<Self, CertificateError> {
        let file = |what: String| CertificateError::File { path: path.to_owned(), what };
        let certificates = read_pem_certificates(path)?;
        Self::from_der(name, certificates).map_err(|error| file(error.to_string()))
    }

    /// Its certificates.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// This one and more certificates of the same kind of CA.
    ///
    /// # Errors
    /// If one is malformed or not a CA's.
    pub fn and(&self, more: &[CertificateDer<'static>]) -> Result<Self, CertificateError> {
        let certificates = [self.certificates.as_slice(), more].concat();
        Self::from_der(self.name, certificates)
    }

    /// Whether it shares a public key with another one, so that the two can't be told apart.
    pub fn overlaps(&self, other: &Self) -> bool {
        let shared = |anchor: &TrustAnchor<'_>| {
            other
                .anchors
                .iter()
                .any(|theirs| theirs.subject_public_key_info == anchor.subject_public_key_info)
        };
        self.anchors.iter().any(shared)
    }

    /// Verifies that a chain (the holder's certificate first) ends at this CA, is valid now and made for the purpose.
    ///
    /// # Errors
    /// Says what is wrong.
    pub fn verify(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<Leaf, CertificateError> {
        self.verify_by(chain, purpose, now).map(|(leaf, _)| leaf)
    }

    /// The same, with the place of the CA that it ends at among [`Authority::certificates`]. Of several with one key it is the last.
    ///
    /// # Errors
    /// As [`Authority::verify`].
    pub fn verify_by(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<(Leaf, usize), CertificateError> {
        self.verify_path(chain, purpose, now).map(|path| (path.leaf, path.place))
    }

    /// The same for a chain that is kept and given to others: it holds no certificate that nobody needs, by whose dates
    /// they could be misled.
    ///
    /// # Errors
    /// As [`Authority::verify`], or if it does hold one.
    pub fn verify_whole(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<Leaf, CertificateError> {
        let path = self.verify_path(chain, purpose, now)?;
        if path.length == chain.len() {
            Ok(path.leaf)
        } else {
            let what = "there is a certificate beside it that does not lead to the CA";
            Err(CertificateError::Invalid(what.to_owned()))
        }
    }

    fn verify_path(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<VerifiedPath, CertificateError> {
        let (first, between) = chain.split_first().ok_or(CertificateError::Missing)?;
        let first = CertificateDer::from(first.as_ref());
        let between: Vec<CertificateDer<'_>> =
            between.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
        let end = EndEntityCert::try_from(&first).map_err(|_| CertificateError::Malformed)?;
        let time = UnixTime::since_unix_epoch(Duration::from_millis(now.as_millis()));
        let path = end.verify_for_usage(
            &[webpki::aws_lc_rs::ECDSA_P256_SHA256],
            &self.anchors,
            &between,
            time,
            purpose.usage(),
            None,
            None,
        );
        let path = path.map_err(|error| self.explain(error))?;
        let key = &path.anchor().subject_public_key_info;
        let place = self.anchors.iter().rposition(|anchor| anchor.subject_public_key_info == *key);
        let mut leaf = Leaf::read(&first)?;
        if !has_one_form(&parse(&first)?.signature_value.data) {
            return Err(CertificateError::SignatureForm);
        }
        let mut length = 1;
        for issuer in path.intermediate_certificates() {
            leaf.not_after = leaf.not_after.min(validity(&parse(&issuer.der())?).1);
            length += 1;
        }
        // It was found among them.
        Ok(VerifiedPath { leaf, place: place.unwrap_or_default(), length })
    }

    fn explain(&self, error: webpki::Error) -> CertificateError {
        use webpki::Error;
        match error {
            Error::CertExpired { .. } => CertificateError::Expired,
            Error::CertNotValidYet { .. } => CertificateError::NotYetValid,
            Error::UnknownIssuer => CertificateError::ForeignCa(self.name),
            // The issuer's name is right, its key is not: a CA of another cluster.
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

/// How a certificate leads to a CA.
struct VerifiedPath {
    leaf: Leaf,
    /// The CA's place among those that were asked for.
    place: usize,
    /// Certificates from the leaf to the one that the CA has issued.
    length: usize,
}

/// Reads all certificates of a PEM file that holds nothing else, in their order; there must be at least one.
///
/// # Errors
/// If the file can't be read, holds none, or anything that is not whole; it is named.
pub fn read_pem_certificates(
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    read_pem(path, &[pem::CERTIFICATE])
}

/// The same where the first one's private key may stand in the file, too.
///
/// # Errors
/// As [`read_pem_certificates`].
pub fn read_pem_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    read_pem(path, &[pem::CERTIFICATE, pem::PRIVATE_KEY])
}

fn read_pem(
    path: &Path,
    may_hold: &[&str],
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let file = |what: String| CertificateError::File { path: path.to_owned(), what };
    // Wiped afterwards, since a private key may be in it.
    let bytes = File::open(path).and_then(|file| read_secret(file, PEM_BYTES));
    let bytes = bytes.map_err(|error| file(error.to_string()))?;
    let certificates: Vec<CertificateDer<'static>> =
        pem::read(&bytes, may_hold).map_err(|fault| file(fault.to_string()))?;
    if certificates.is_empty() {
        return Err(file("holds no certificate (a line BEGIN CERTIFICATE)".to_owned()));
    }
    for (number, der) in (1..).zip(&certificates) {
        parse(der).map_err(|error| file(format!("certificate {number}: {error}")))?;
    }
    Ok(certificates)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) | Err(_) => Err(CertificateError::Malformed),
    }
}

fn validity(certificate: &X509Certificate<'_>) -> (Timestamp, Timestamp) {
    let millis = |seconds: i64| {
        Timestamp::from_millis(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000))
    };
    let validity = certificate.validity();
    (millis(validity.not_before.timestamp()), millis(validity.not_after.timestamp()))
}

#[cfg(test)]
mod tests;
