use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, SanType};

use super::*;
use crate::crypto::testing::{KnownKey, now};
use crate::crypto::{Authority, CertificateError, Leaf, Purpose};

/// A signer that produces only high-S signatures.
struct HighSSigner(KeyPair);

impl PublicKeyData for HighSSigner {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for HighSSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let mut signatures = std::iter::repeat_with(|| self.0.sign(message).unwrap());
        Ok(signatures.find(|signature| !is_low_s(signature)).unwrap())
    }
}

/// Verifies a certificate signed by `key` against the CA that has test key 1.
fn verified(key: impl SigningKey) -> Result<Leaf, CertificateError> {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let root = ca.self_signed(&IssuerKey::from_pkcs8(&known_pkcs8(1)).unwrap()).unwrap();

    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI("spiffe://c/operator/eve".try_into().unwrap())];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let leaf = params.signed_by(&KnownKey::new(2), &Issuer::new(ca, key)).unwrap();

    let authority = Authority::from_der("operator", vec![root.into()]).unwrap();
    authority.verify(&[leaf.der()], Purpose::Client, now())
}

#[test]
fn certificate_with_a_high_s_signature_is_rejected() {
    let pair = || key_pair(&known_pkcs8(1)).unwrap();
    // The form is checked only after the signature has been verified.
    assert_eq!(verified(HighSSigner(pair())), Err(CertificateError::SignatureForm));
    for _ in 0..16 {
        let leaf = verified(IssuerKey(pair())).unwrap();
        assert_eq!(&leaf.public_key, KnownKey::new(2).public_key());
    }
}

#[test]
fn only_low_s_signatures_are_accepted() {
    let signature = |s: &[u8]| {
        let length = u8::try_from(s.len()).unwrap();
        [&[0x30, length + 5, 2, 1, 1, 2, length], s].concat()
    };
    let mut above_half = HALF_ORDER;
    above_half[31] += 1;

    for (s, expected) in [
        (&HALF_ORDER[..], true),
        (&above_half, false),
        (&[&[0][..], &[0xff; 32]].concat(), false),
        (&[&[0][..], &[0xff; 31]].concat(), true),
        (&[1], true),
        (&[0], false),
    ] {
        assert_eq!(is_low_s(&signature(s)), expected, "{s:02x?}");
    }

    assert!(!is_low_s(b"") && !is_low_s(&[signature(&[1]), vec![0]].concat()));
}

#[test]
fn private_keys_are_pkcs8_version_1() {
    let device = new_pkcs8().unwrap();
    for pkcs8 in [device.expose_secret(), IssuerKey::generate().unwrap().0.serialized_der()] {
        // A SEQUENCE of 135 bytes that starts with the version; the value 0 means version 1.
        assert_eq!(pkcs8[..6], [0x30, 0x81, 135, 2, 1, 0]);
    }
}
