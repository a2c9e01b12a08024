//! The only key type used for signatures and certificates: ECDSA on P-256 with SHA-256.
//!
//! Private keys are written as PKCS #8 version 1. Every TLS library accepts this combination,
//! unlike the alternatives: OpenSSL before 3.5 cannot read version 2, which an Ed25519 key with an
//! embedded public key uses, and BoringSSL does not verify Ed25519 certificates.

use aws_lc_rs::encoding::{AsBigEndian, EcPrivateKeyBin};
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

/// Prefix of a public key encoded as SubjectPublicKeyInfo (RFC 5480), including the first byte of
/// the point.
const SPKI_PREFIX: [u8; 27] = [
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
/// First byte of an elliptic curve point in uncompressed encoding (SEC 1).
const UNCOMPRESSED: u8 = 4;
/// Half of the order of the P-256 curve, rounded down: the largest s of a low-S signature.
const HALF_ORDER: [u8; 32] = [
    0x7f, 0xff, 0xff, 0xff, 0x80, 0x00, 0x00, 0x00, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff,
    0xde, 0x73, 0x7d, 0x56, 0xd3, 0x8b, 0xcf, 0x42, 0x79, 0xdc, 0xe5, 0x61, 0x7e, 0x31, 0x92, 0xa8,
];
/// Maximum number of attempts to sign a certificate. Half of all signatures are low-S, so this many
/// attempts never fail in practice.
const MAX_SIGNING_ATTEMPTS: u32 = 128;

/// Generates a private key in PKCS #8.
pub(super) fn new_pkcs8() -> Result<Secret, CryptoError> {
    let pkcs8 = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING)
        .and_then(|pair| pair.to_pkcs8v1())
        .map_err(|_| CryptoError::Library("making a P-256 key"))?;
    Ok(Secret::new(pkcs8.as_ref().to_vec()))
}

/// Returns a well-known test key in PKCS #8 whose 32 bytes all equal `fill`. The public key is
/// omitted.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn known_pkcs8(fill: u8) -> Secret {
    const PKCS8_PREFIX: [u8; 35] = [
        0x30, 0x41, 0x02, 0x01, 0x00, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02,
        0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x04, 0x27, 0x30, 0x25,
        0x02, 0x01, 0x01, 0x04, 0x20,
    ];
    Secret::new([&PKCS8_PREFIX[..], &[fill; 32]].concat())
}

/// Converts a PKCS #8 key to the type that signs CSRs.
pub(super) fn key_pair(pkcs8: &Secret) -> Result<KeyPair, CryptoError> {
    let der = PrivatePkcs8KeyDer::from(pkcs8.expose_secret());
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256)
        .map_err(|_| CryptoError::BadPrivateKey)
}

/// Returns the public key of a certificate or CSR, or `None` unless it is an uncompressed P-256
/// key.
pub(super) fn certified_key(info: &SubjectPublicKeyInfo<'_>) -> Option<CertificateKey> {
    let curve = info.algorithm.parameters.as_ref()?.as_oid().ok()?;
    let key = CertificateKey::try_from(info.subject_public_key.data.as_ref()).ok()?;

    let is_p256 = info.algorithm.algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == OID_EC_P256;
    let is_uncompressed = key.first() == Some(&UNCOMPRESSED);
    (is_p256 && is_uncompressed).then_some(key)
}

/// Returns true if the signature algorithm is ECDSA with SHA-256.
pub(super) fn is_ecdsa_sha256(algorithm: &AlgorithmIdentifier<'_>) -> bool {
    algorithm.algorithm == OID_SIG_ECDSA_WITH_SHA256 && algorithm.parameters.is_none()
}

/// Converts a public key to the type that a CA needs to issue a certificate for it.
pub fn public_key_info(
    public_key: &CertificateKey,
) -> Result<rcgen::SubjectPublicKeyInfo, rcgen::Error> {
    match public_key.split_first() {
        Some((&UNCOMPRESSED, point)) => {
            rcgen::SubjectPublicKeyInfo::from_der(&[SPKI_PREFIX.as_slice(), point].concat())
        }
        _ => Err(rcgen::Error::UnsupportedSignatureAlgorithm),
    }
}

/// Returns true if a DER signature is in low-S form, the only form accepted in certificates.
///
/// ECDSA signatures are malleable: from (r, s), an attacker can compute the equally valid (r,
/// order - s). The certificate would then have another fingerprint and evade the deny-list, so only
/// the smaller s is accepted.
pub(super) fn is_low_s(signature: &[u8]) -> bool {
    let Ok(([], EcdsaSigValue { s, .. })) = EcdsaSigValue::from_der(signature) else {
        return false;
    };

    // `s` is a big-endian integer. Without its leading zeros, it can be compared with `HALF_ORDER`
    // first by length and then byte by byte.
    let padded = s.as_ref();
    let Some(start) = padded.iter().position(|digit| *digit != 0) else { return false };
    let Some(digits) = padded.get(start..) else { return false };

    digits.len() < HALF_ORDER.len()
        || (digits.len() == HALF_ORDER.len() && *digits <= HALF_ORDER[..])
}

/// A CA's private key. It produces only low-S signatures.
pub struct IssuerKey(KeyPair);

impl IssuerKey {
    /// Parses a CA's private key from PKCS #8 DER.
    pub(crate) fn from_pkcs8(pkcs8: &Secret) -> Result<Self, CryptoError> {
        key_pair(pkcs8).map(Self)
    }

    /// Returns the private scalar, which is the same in every encoding of the key.
    pub(super) fn scalar(&self) -> Result<Secret, CryptoError> {
        let pkcs8 = self.0.serialized_der();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8)
            .map_err(|_| CryptoError::BadPrivateKey)?;

        let scalar = AsBigEndian::<EcPrivateKeyBin<'_>>::as_be_bytes(&pair.private_key())
            .map_err(|_| CryptoError::BadPrivateKey)?;
        Ok(Secret::new(scalar.as_ref().to_vec()))
    }
}

/// Methods needed by a file-based CA.
impl IssuerKey {
    /// Generates the key of a new CA.
    pub fn generate() -> Result<Self, rcgen::Error> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(Self)
    }

    /// Parses a CA's private key from PKCS #8 PEM.
    pub fn from_pem(pem: &str) -> Result<Self, rcgen::Error> {
        KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256).map(Self)
    }

    /// Returns the CA's private key as PKCS #8 in PEM.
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
        // ECDSA signing is randomised, so sign again until the signature is low-S.
        for _ in 0..MAX_SIGNING_ATTEMPTS {
            let signature = self.0.sign(message)?;
            if is_low_s(&signature) {
                return Ok(signature);
            }
        }

        Err(rcgen::Error::RingUnspecified)
    }
}

#[cfg(test)]
mod tests;
