//! Proof that a device holds the private key of an expired certificate, which TLS rejects.
//!
//! The device signs the fingerprint of the expired certificate together with the CSR for the new
//! one. An attacker who replays the proof therefore obtains only a certificate for the key in that
//! CSR, which the device itself has generated.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

use crate::domain::Fingerprint;

use super::Leaf;

/// The domain separation label of the signed statement.
const LABEL: &[u8] = b"holdfast expired renewal v1\0";

/// Returns the bytes that a device signs to renew an expired certificate with this CSR.
pub(super) fn renewal_statement(expired: Fingerprint, csr: &[u8]) -> Vec<u8> {
    [LABEL, expired.as_bytes().as_slice(), csr].concat()
}

/// Returns the fields of a DER certificate if its private key has signed the renewal with this CSR,
/// and `None` otherwise. Neither the certificate's issuer nor its validity period is checked.
pub fn verify_renewal(certificate: &[u8], csr: &[u8], signature: &[u8]) -> Option<Leaf> {
    let leaf = Leaf::read(certificate).ok()?;
    let statement = renewal_statement(Fingerprint::of(certificate), csr);
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, leaf.public_key);
    key.verify(&statement, signature).ok()?;
    Some(leaf)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::DeviceKey;
    use crate::crypto::testing::{CertificateSpec, DEVICE, TestCa};
    use crate::domain::Actor;

    #[test]
    fn renewal_proof_binds_the_key_the_certificate_and_the_request() {
        let spec = CertificateSpec::actor(&Actor::Agent(DEVICE)).expired();
        let issued = TestCa::new("agent").issue(&spec);
        let key = DeviceKey::from_pem(issued.pem().as_bytes()).unwrap();
        let der = &issued.certificate;

        let signature = key.sign_renewal(Fingerprint::of(der), b"csr").unwrap();
        assert!(verify_renewal(der, b"csr", &signature).is_some());
        assert!(verify_renewal(der, b"another csr", &signature).is_none());

        let other_certificate = key.sign_renewal(Fingerprint::of(b"other"), b"csr").unwrap();
        let other_key = DeviceKey::generate().unwrap().sign_renewal(Fingerprint::of(der), b"csr");
        for bad in [other_certificate, other_key.unwrap(), Vec::new()] {
            assert!(verify_renewal(der, b"csr", &bad).is_none());
        }
    }
}
