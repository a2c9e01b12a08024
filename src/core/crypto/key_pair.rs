//! The one kind of key that signs and is certified: ECDSA on the curve P-256 with SHA-256.
//!
//! Its private key is written as PKCS #8 version 1. Every TLS library takes that, where others stay outside: OpenSSL before 3.5
//! reads no version 2, which an Ed25519 key with its public key beside it has, and BoringSSL verifies no Ed25519 certificate.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls_pki_types::PrivatePkcs8KeyDer;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_SIG_ECDSA_WITH_SHA256,
};
use x509_parser::prelude::FromDer as _;
use x509_parser::signature_value::EcdsaSigValue;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use crate::domain::CertificateKey;

use super::{CryptoError, Secret};

/// What a public key begins with as SubjectPublicKeyInfo (RFC 5480), the first byte of the point included.
const SPKI: [u8; 27] = [
    0x30,
    0x59,
    0x30,
    0x13,
    0x06,
    0x07,
    0x2a,
    0x86,
    0x48,
    0xce,
    0x3d,
    0x02,
    0x01,
    0x06,
    0x08,
    0x2a,
    0x86,
    0x48,
    0xce,
    0x3d,
    0x03,
    0x01,
    0x07,
    0x03,
    0x42,
    0x00,
    UNCOMPRESSED,
];
/// What an uncompressed point begins with.
const UNCOMPRESSED: u8 = 4;
/// Half of the order of the curve, rounded down.
const HALF_ORDER: [u8; 32] = [
    0x7f, 0xff, 0xff, 0xff, 0x80, 0x00, 0x00, 0x00, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xde, 0x73, 0x7d, 0x56, 0xd3, 0x8b, 0xcf, 0x42, 0x79, 0xdc, 0xe5, 0x61, 0x7e, 0x31, 0x92, 0xa8,
];
/// How often a certificate is signed at most. Every second signature will do, so that this many never fail.
const TRIES: u32 = 128;

/// A new private key in PKCS #8.
pub(super) fn new_pkcs8() -> Result<Secret, CryptoError> {
    let pkcs8 = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING)
        .and_then(|pair| pair.to_pkcs8v1())
        .map_err(|_| CryptoError::Library("making a P-256 key"))?;
    Ok(Secret::new(pkcs8.as_ref().to_vec()))
}

/// A private key that everybody knows, in PKCS #8: its 32 bytes are all this one. The public key is left out.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn known_pkcs8(fill: u8) -> Secret {
    const BEGINS: [u8; 35] = [
        0x30, 0x41, 0x02, 0x01, 0x00, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02,
        0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x04, 0x27, 0x30, 0x25,
        0x02, 0x01, 0x01, 0x04, 0x20,
    ];
    Secret::new([&BEGINS[..], &[fill; 32]].concat())
}

/// The key in the form that makes certificate requests.
pub(super) fn key_pair(pkcs8: &Secret) -> Result<KeyPair, CryptoError> {
    let der = PrivatePkcs8KeyDer::from(pkcs8.expose_secret());
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256)
        .map_err(|_| CryptoError::BadPrivateKey)
}

/// The public key that stands in a certificate or a request, if it is of the one kind.
pub(super) fn certified_key(info: &SubjectPublicKeyInfo<'_>) -> Option<CertificateKey> {
    let curve = info.algorithm.parameters.as_ref()?.as_oid().ok()?;
    let key = CertificateKey::try_from(info.subject_public_key.data.as_ref()).ok()?;
    let known = info.algorithm.algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == OID_EC_P256;
    Some(key).filter(|key| known && key.first() == Some(&UNCOMPRESSED))
}

/// Whether a signature says that it is one by such a key.
pub(super) fn signs(algorithm: &AlgorithmIdentifier<'_>) -> bool {
    algorithm.algorithm == OID_SIG_ECDSA_WITH_SHA256 && algorithm.parameters.is_none()
}

/// A public key as a CA takes it that issues a certificate for it.
///
/// # Errors
/// If it does not begin as an uncompressed point does.
pub fn public_key_info(
    public_key: &CertificateKey,
) -> Result<rcgen::SubjectPublicKeyInfo, rcgen::Error> {
    match public_key.split_first() {
        Some((&UNCOMPRESSED, point)) => {
            rcgen::SubjectPublicKeyInfo::from_der(&[SPKI.as_slice(), point].concat())
        }
        _ => Err(rcgen::Error::UnsupportedSignatureAlgorithm),
    }
}

/// Whether a signature (DER) is in the one form that counts in a certificate.
///
/// Of each ECDSA signature (r, s) anybody can make a second one that is right too, (r, order - s). The certificate would have another
/// fingerprint then, by which the deny-list does not know it. So the smaller s counts, and no other.
pub(super) fn has_one_form(signature: &[u8]) -> bool {
    let Ok(([], EcdsaSigValue { s, .. })) = EcdsaSigValue::from_der(signature) else {
        return false;
    };
    let digits = s.as_ref();
    let digits = digits.iter().position(|digit| *digit != 0).and_then(|at| digits.get(at..));
    digits.is_some_and(|digits| {
        digits.len() < HALF_ORDER.len()
            || (digits.len() == HALF_ORDER.len() && *digits <= HALF_ORDER[..])
    })
}

/// The private key of a CA. What it signs has the one form that counts.
pub struct IssuerKey(KeyPair);

impl IssuerKey {
    /// From PKCS #8.
    ///
    /// # Errors
    /// If it is no such key.
    pub(crate) fn from_pkcs8(pkcs8: &Secret) -> Result<Self, CryptoError> {
        key_pair(pkcs8).map(Self)
    }
}

/// What a CA in files needs.
impl IssuerKey {
    /// Of a new CA.
    ///
    /// # Errors
    /// Never expected; if the library refuses.
    pub fn generate() -> Result<Self, rcgen::Error> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(Self)
    }

    /// From PKCS #8 as PEM.
    ///
    /// # Errors
    /// If it is no such key.
    pub fn from_pem(pem: &str) -> Result<Self, rcgen::Error> {
        KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256).map(Self)
    }

    /// As PKCS #8 in PEM.
    pub fn expose_pem(&self) -> zeroize::Zeroizing<String> {
        zeroize::Zeroizing::new(self.0.serialize_pem())
    }
}

impl PublicKeyData for IssuerKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for IssuerKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        for _ in 0..TRIES {
            let signature = self.0.sign(message)?;
            if has_one_form(&signature) {
                return Ok(signature);
            }
        }
        Err(rcgen::Error::RingUnspecified)
    }
}

#[cfg(test)]
mod tests;
