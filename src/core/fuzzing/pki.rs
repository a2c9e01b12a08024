//! CAs with fixed, publicly known keys, so that a seed that was signed once stays verifiable.

#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    reason = "the inputs are constants, so a failure is a bug in the fuzz target"
)]

use std::sync::OnceLock;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyUsagePurpose,
    SerialNumber,
};

use crate::crypto::{Authority, IssuerKey, known_pkcs8};
use crate::domain::{ClusterId, Timestamp};

/// The cluster id that all targets use.
pub const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
/// The current time for all targets: 2027-01-15.
pub const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);

fn params(name: &str, number: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = rcgen::date_time_ymd(2026, 1, 1);
    params.not_after = rcgen::date_time_ymd(2096, 1, 1);
    params.serial_number = Some(SerialNumber::from(vec![number; 8]));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn ca_params(name: &str, number: u8) -> CertificateParams {
    let mut params = params(name, number);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// Returns the CA with this name, whose key is derived from this number.
pub fn authority(name: &'static str, number: u8) -> Authority {
    let key = IssuerKey::from_pkcs8(&known_pkcs8(number)).expect("a private key");
    let certificate = ca_params(name, number).self_signed(&key).expect("a CA");
    Authority::from_der(name, vec![certificate.into()]).expect("a CA")
}

/// Returns the node CA.
pub fn node_ca() -> &'static Authority {
    static CA: OnceLock<Authority> = OnceLock::new();
    CA.get_or_init(|| authority("node", 1))
}

pub use issuing::{IssuedCertificate, issue, sign, signer};

mod issuing {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, Other, ServerAuth};
    use rcgen::{Issuer, SanType};

    use super::*;
    use bytes::Bytes;

    use crate::crypto::NodeSigner;
    use crate::crypto::testing::KnownKey;
    use crate::domain::{Actor, NodeId};

    /// A certificate with its private key.
    #[derive(Debug)]
    pub struct IssuedCertificate {
        /// The certificate (DER).
        pub certificate: Vec<u8>,
        /// The private key (PKCS #8, DER).
        pub key: Vec<u8>,
    }

    /// Issues a certificate for `uri` from the CA of `actor`.
    pub fn issue(actor: &Actor, uri: &str) -> IssuedCertificate {
        let (ca_name, ca_number) = match actor {
            Actor::Node(_) => ("node", 1),
            Actor::Agent(_) => ("agent", 2),
            Actor::Operator(_) | Actor::Oidc(_) | Actor::Service(_) => ("operator", 3),
        };
        let issuer = Issuer::new(ca_params(ca_name, ca_number), KnownKey::new(ca_number));

        let leaf_number = 0x10 + ca_number;
        let key = KnownKey::new(leaf_number);
        let mut params = params("leaf", leaf_number);
        params.subject_alt_names = vec![
            SanType::URI(uri.try_into().unwrap()),
            SanType::DnsName("localhost".try_into().unwrap()),
        ];
        params.extended_key_usages = if uri.ends_with("/escrow-signer") {
            vec![Other(vec![1, 3, 6, 1, 5, 5, 7, 3, 36])]
        } else {
            vec![ClientAuth, ServerAuth]
        };
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];

        let certificate = params.signed_by(&key, &issuer).unwrap();
        IssuedCertificate {
            certificate: certificate.der().to_vec(),
            key: known_pkcs8(leaf_number).expose_secret().to_vec(),
        }
    }

    /// Signs `statement` deterministically with the key of the certificates that the node CA
    /// issues.
    pub fn sign(statement: &[u8]) -> Bytes {
        // 0x11 is the `leaf_number` that `issue` uses for the node CA.
        KnownKey::new(0x11).sign_statement(statement)
    }

    /// Returns the signer of node 1.
    pub fn signer() -> NodeSigner {
        let actor = Actor::Node(NodeId::new(1));
        let IssuedCertificate { certificate, key } = issue(&actor, &actor.spiffe_uri(CLUSTER));
        NodeSigner::new(CLUSTER, NodeId::new(1), vec![certificate.into()], &key).unwrap()
    }
}
