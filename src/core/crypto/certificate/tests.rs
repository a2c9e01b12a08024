use std::io::Write as _;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

use super::*;
use crate::crypto::testing::{
    CLUSTER, CertificateSpec, TestCa, TestCertificate, days_from_now, now,
};

fn verify(
    ca: &TestCa,
    issued: &TestCertificate,
    purpose: Purpose,
) -> Result<Leaf, CertificateError> {
    ca.authority().verify(&issued.chain(), purpose, now())
}

#[test]
fn valid_certificate_yields_its_uri_validity_and_serial() {
    let ca = TestCa::new("node");
    let issued = ca.issue(&CertificateSpec::node(1));

    let leaf = verify(&ca, &issued, Purpose::Server).unwrap();
    assert_eq!(leaf.uri, format!("spiffe://{CLUSTER}/node/1"));
    assert!(leaf.not_before < now() && leaf.not_after > days_from_now(29));
    assert!(leaf.serial.len() >= 16 && leaf.serial.bytes().all(|b| b.is_ascii_hexdigit()));
    assert_eq!(verify(&ca, &issued, Purpose::Client).unwrap(), leaf);
}

#[test]
fn certificate_is_valid_only_for_its_purpose() {
    let ca = TestCa::new("node");
    let client = ca.issue(&CertificateSpec::node(1).usages(&[ClientAuth]));
    assert!(verify(&ca, &client, Purpose::Client).is_ok());
    assert_eq!(verify(&ca, &client, Purpose::Server), Err(CertificateError::WrongPurpose));

    let server = ca.issue(&CertificateSpec::node(1).usages(&[ServerAuth]));
    assert_eq!(verify(&ca, &server, Purpose::Client), Err(CertificateError::WrongPurpose));

    let signer = ca.issue(&CertificateSpec::escrow_signer());
    assert!(verify(&ca, &signer, Purpose::EscrowSigner).is_ok());
    assert_eq!(verify(&ca, &signer, Purpose::Client), Err(CertificateError::WrongPurpose));
    assert_eq!(verify(&ca, &signer, Purpose::Server), Err(CertificateError::WrongPurpose));

    let without_usage = ca.issue(&CertificateSpec::node(1).usages(&[]));
    for purpose in [Purpose::Client, Purpose::Server, Purpose::EscrowSigner] {
        assert!(verify(&ca, &without_usage, purpose).is_err(), "{purpose:?}");
    }
}

#[test]
fn expired_and_not_yet_valid_certificates_give_distinct_errors() {
    let ca = TestCa::new("node");
    let expired = ca.issue(&CertificateSpec::node(1).expired());
    assert_eq!(verify(&ca, &expired, Purpose::Client), Err(CertificateError::Expired));

    let future = ca.issue(&CertificateSpec::node(1).valid_from(days_from_now(1)));
    assert_eq!(verify(&ca, &future, Purpose::Client), Err(CertificateError::NotYetValid));
}

#[test]
fn a_ca_of_the_same_name_with_another_key_is_foreign() {
    let ca = TestCa::new("node");
    let other = TestCa::new("node");
    let issued = other.issue(&CertificateSpec::node(1));
    assert_eq!(verify(&ca, &issued, Purpose::Client), Err(CertificateError::ForeignCa("node")));

    let named = TestCa::new("agent").issue(&CertificateSpec::node(1));
    assert_eq!(verify(&ca, &named, Purpose::Client), Err(CertificateError::ForeignCa("node")));

    assert!(!ca.authority().overlaps(&other.authority()));
    assert!(ca.authority().overlaps(&ca.authority()));
}

#[test]
fn a_certificate_with_no_uri_or_two_is_refused() {
    let ca = TestCa::new("node");
    let [first, second] = ["node/1", "node/2"].map(|name| format!("spiffe://{CLUSTER}/{name}"));
    let both = ca.issue(&CertificateSpec::uris(&[&first, &second]));
    assert_eq!(verify(&ca, &both, Purpose::Client), Err(CertificateError::UriCount(2)));

    let without_uri = ca.issue(&CertificateSpec::uris(&[]));
    assert_eq!(verify(&ca, &without_uri, Purpose::Client), Err(CertificateError::UriCount(0)));
}

#[test]
fn a_key_of_another_kind_than_p256_is_refused() {
    let ca = TestCa::new("node");
    for algorithm in [&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P384_SHA384] {
        let issued = ca.issue(&CertificateSpec::node(1).algorithm(algorithm));
        assert_eq!(verify(&ca, &issued, Purpose::Client), Err(CertificateError::KeyType));
    }
}

#[test]
fn leaf_is_not_accepted_as_a_ca_nor_a_ca_as_a_leaf() {
    let ca = TestCa::new("node");
    let issued = ca.issue(&CertificateSpec::node(1));
    let error = Authority::from_der("node", vec![issued.certificate.clone()]).unwrap_err();
    assert_eq!(error, CertificateError::NotACa);

    assert_eq!(Authority::from_der("node", vec![]).unwrap_err(), CertificateError::Missing);

    // The CA's own certificate identifies no caller.
    let ca_chain = ca.authority().certificates().to_vec();
    assert!(ca.authority().verify(&ca_chain, Purpose::Client, now()).is_err());
}

#[test]
fn bytes_that_are_no_certificate_are_malformed() {
    let ca = TestCa::new("node");
    let good = ca.issue(&CertificateSpec::node(1)).certificate.to_vec();
    let mut longer = good.clone();
    longer.push(0);

    for bytes in [b"".to_vec(), b"garbage".to_vec(), good[..100].to_vec(), longer] {
        assert_eq!(Leaf::read(&bytes), Err(CertificateError::Malformed));
        let verified = ca.authority().verify(&[bytes], Purpose::Client, now());
        assert_eq!(verified, Err(CertificateError::Malformed));
    }
}

#[test]
fn error_names_the_file_that_has_no_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let missing = directory.path().join("missing.pem");
    let error = Authority::from_pem_file("node", &missing).unwrap_err();
    assert!(error.to_string().contains("missing.pem"), "{error}");

    let empty = directory.path().join("empty.pem");
    std::fs::File::create(&empty).unwrap();
    let error = Authority::from_pem_file("node", &empty).unwrap_err().to_string();
    assert!(error.contains("empty.pem") && error.contains("BEGIN CERTIFICATE"), "{error}");
}

#[test]
fn concatenated_ca_file_yields_both_cas_or_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node-cas.pem");
    let [old, new] = [TestCa::new("node"), TestCa::new("node")].map(|ca| ca.pem());
    let count_cas = |bytes: &[u8]| {
        std::fs::File::create(&path).unwrap().write_all(bytes).unwrap();
        let read = Authority::from_pem_file("node", &path);
        read.map(|ca| ca.certificates().len()).map_err(|error| error.to_string())
    };

    let both = format!("{old}{new}").replace('\n', "\r\n");
    assert_eq!(count_cas(format!("\u{feff}{both}").as_bytes()), Ok(2));

    let utf16: Vec<u8> =
        format!("\u{feff}{both}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(count_cas(&utf16), Ok(2));

    let lines: Vec<_> = new.lines().collect();
    let cut = format!("{old}{}\n{}\n{}\n", lines[0], &lines[1][..200], lines[2]);
    for (bytes, words) in [
        (format!("{}{new}", old.trim_end()), "line 3 is damaged"),
        (format!("{old}{}", new.replace("CERTIFICATE", "TRUSTED CERTIFICATE")), "line 4 is a"),
        (cut, "certificate 2: it is not a well-formed"),
    ] {
        let error = count_cas(bytes.as_bytes()).unwrap_err();
        assert!(error.contains("node-cas.pem") && error.contains(words), "{words}: {error}");
    }
}
