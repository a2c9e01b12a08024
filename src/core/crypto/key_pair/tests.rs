use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, SanType};

use super::*;
use crate::crypto::testing::{KnownKey, now};
use crate::crypto::{Authority, CertificateError, Leaf, Purpose};

/// Signs in the form that does not count.
struct OtherForm(KeyPair);

impl PublicKeyData for OtherForm {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for OtherForm {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let mut signatures = std::iter::repeat_with(|| self.0.sign(message).unwrap());
        Ok(signatures.find(|signature| !has_one_form(signature)).unwrap())
    }
}

/// A certificate of the CA with the known key 1, signed by `key`.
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
fn nobody_makes_a_second_certificate_of_one_by_writing_its_signature_in_the_other_form() {
    let pair = || key_pair(&known_pkcs8(1)).unwrap();
    // It is found only once the signature is right.
    assert_eq!(verified(OtherForm(pair())), Err(CertificateError::SignatureForm));
    for _ in 0..16 {
        let leaf = verified(IssuerKey(pair())).unwrap();
        assert_eq!(&leaf.public_key, KnownKey::new(2).public_key());
    }
}

#[test]
fn the_smaller_half_of_signatures_counts() {
    let signature = |s: &[u8]| {
        let length = u8::try_from(s.len()).unwrap();
        [&[0x30, length + 5, 2, 1, 1, 2, length], s].concat()
    };
    let mut more = HALF_ORDER;
    more[31] += 1;
    for (s, counts) in [
        (&HALF_ORDER[..], true),
        (&more, false),
        (&[&[0][..], &[0xff; 32]].concat(), false),
        (&[&[0][..], &[0xff; 31]].concat(), true),
        (&[1], true),
        (&[0], false),
    ] {
        assert_eq!(has_one_form(&signature(s)), counts, "{s:02x?}");
    }
    assert!(!has_one_form(b"") && !has_one_form(&[signature(&[1]), vec![0]].concat()));
}

#[test]
fn private_keys_are_of_the_version_that_every_library_reads() {
    let device = new_pkcs8().unwrap();
    for pkcs8 in [device.expose_secret(), IssuerKey::generate().unwrap().0.serialized_der()] {
        // A sequence of 135 bytes, which begins with the version; 0 stands for 1.
        assert_eq!(pkcs8[..6], [0x30, 0x81, 135, 2, 1, 0]);
    }
}
