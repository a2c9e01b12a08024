//! Tests which receipt files still verify after years, and which never do.

use holdfast_core::crypto::testing::{
    CLUSTER, CertificateSpec, DEVICE, TestCa, TestCertificate, days_from_now, now, operator,
};
use holdfast_core::crypto::{NodeSigner, ReceiptFields, StatementVerifier};
use holdfast_core::domain::{ClusterId, DeviceId, KeyVersion, NodeId, ProtectorId, VolumeId};
use holdfast_proto::v1;
use prost::Message as _;
use serde_json::{Value, json};

use super::super::*;
use crate::escrow::receipt::ExpectedReceipt;
use crate::{Receipt, with_causes};

const DAY: u64 = 86_400_000;

pub(super) fn facts(escrowed_at: Timestamp) -> ReceiptFields {
    ReceiptFields { escrowed_at, ..holdfast_core::crypto::testing::receipt_fields() }
}

pub(super) fn signed(certificate: &TestCertificate, facts: ReceiptFields) -> Receipt {
    let node = NodeId::new(1);
    let signer =
        NodeSigner::new(CLUSTER, node, certificate.chain(), &certificate.private_key).unwrap();
    let message = v1::Receipt {
        signature: signer.sign_receipt(&facts).unwrap(),
        signer_chain: certificate.chain(),
        ..v1::Receipt::default()
    };

    Receipt { cluster: CLUSTER, fields: facts, node, message }
}

/// Builds the receipt message that a server would send.
pub(super) fn answer(signer: &NodeSigner, facts: &ReceiptFields) -> v1::Receipt {
    v1::Receipt {
        cluster_id: CLUSTER.to_string(),
        device_id: facts.device.to_string(),
        volume_id: facts.volume.to_string(),
        protector_id: facts.protector.to_string(),
        version: facts.version.get(),
        sealed_digest: facts.sealed_digest.to_vec().into(),
        position: Some(v1::LogPosition { term: facts.term, index: facts.index }),
        audit_head: Some(v1::AuditHead {
            sequence: facts.audit_sequence,
            hash: facts.audit_hash.to_vec().into(),
        }),
        escrowed_at_ms: facts.escrowed_at.as_millis(),
        node_id: 1,
        signature: signer.sign_receipt(facts).unwrap(),
        signer_chain: signer.chain().to_vec(),
    }
}

fn verify_as(
    text: &str,
    ca: &TestCa,
    wanted: &ReceiptExpectations,
    now: Timestamp,
) -> Result<VerifiedReceipt, String> {
    let verified = SavedReceipt::read(text.as_bytes())
        .and_then(|saved| saved.verify(ca.authority(), wanted, now));
    verified.map_err(|error| with_causes(&error))
}

fn verify(text: &str, ca: &TestCa, now: Timestamp) -> Result<VerifiedReceipt, String> {
    verify_as(text, ca, &ReceiptExpectations::default(), now)
}

#[test]
fn receipt_verifies_ten_years_after_its_certificate_expired() {
    let ca = TestCa::new("node");
    let text = signed(&ca.issue(&CertificateSpec::node(1)), facts(now())).to_file().unwrap();

    for days in [0, 29, 31, 3650] {
        let verified = verify(&text, &ca, days_from_now(days)).unwrap();
        assert_eq!(verified.receipt.fields.version.get(), 4);
        assert!(verified.signer.uri.ends_with("/node/1"));
    }

    let windows = format!("\u{feff}{text}").replace('\n', "\r\n");
    assert!(verify(&windows, &ca, now()).is_ok(), "as an editor on Windows saves it");
}

#[test]
fn receipt_reissued_with_a_later_certificate_verifies() {
    let ca = TestCa::new("node");
    let long_ago = Timestamp::from_millis(now().as_millis() - 400 * DAY);
    let text = signed(&ca.issue(&CertificateSpec::node(1)), facts(long_ago)).to_file().unwrap();

    verify(&text, &ca, now()).unwrap();

    // Verification fails before the certificate became valid, because it cannot have been used yet.
    let before = Timestamp::from_millis(now().as_millis() - 2 * DAY);
    let error = verify(&text, &ca, before).unwrap_err();
    assert!(error.contains("in the future"), "{error}");
}

#[test]
fn a_receipt_signed_with_a_certificate_that_had_expired_before_the_escrow_is_refused() {
    let ca = TestCa::new("node");
    let text =
        signed(&ca.issue(&CertificateSpec::node(1)), facts(days_from_now(31))).to_file().unwrap();

    let error = verify(&text, &ca, days_from_now(40)).unwrap_err();
    assert!(error.contains("the certificate has expired"), "{error}");
}

#[test]
fn a_receipt_from_the_future_is_refused() {
    let ca = TestCa::new("node");
    let ahead = |minutes: u64| Timestamp::from_millis(now().as_millis() + minutes * 60_000);
    let certificate = ca.issue(&CertificateSpec::node(1));

    verify(&signed(&certificate, facts(ahead(9))).to_file().unwrap(), &ca, now()).unwrap();
    let error = verify(&signed(&certificate, facts(ahead(11))).to_file().unwrap(), &ca, now());
    assert!(error.unwrap_err().contains("in the future"));
}

#[test]
fn agent_rejects_a_receipt_that_would_fail_offline_verification() {
    let ca = TestCa::new("node");
    let certificate = ca.issue(&CertificateSpec::node(1));
    let signer =
        NodeSigner::new(CLUSTER, NodeId::new(1), certificate.chain(), &certificate.private_key)
            .unwrap();
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());

    let take = |facts: ReceiptFields, extra_certificates: Vec<bytes::Bytes>| {
        let mut message = answer(&signer, &facts);
        message.signer_chain.extend(extra_certificates);
        let expected = ExpectedReceipt::of_receipt(&signed(&certificate, facts));
        Receipt::check(message, &expected, &verifier, now()).map_err(|error| with_causes(&error))
    };
    let other = |spec: CertificateSpec| TestCa::new("other").issue(&spec).chain().remove(0);

    // A certificate that the signature does not need is harmless in itself, and so is a slow device
    // clock.
    for (escrowed_at, extra_certificates) in
        [(days_from_now(1), vec![]), (now(), vec![other(CertificateSpec::node(2))])]
    {
        let taken = take(facts(escrowed_at), extra_certificates).unwrap();
        verify(&taken.to_file().unwrap(), &ca, days_from_now(2)).unwrap();
    }

    let later = CertificateSpec::node(2).valid_from(days_from_now(10));
    let many = vec![other(CertificateSpec::node(2)); 200];
    for (escrowed_at, extra_certificates, expected_error) in [
        (now(), vec![other(later)], "not valid yet"),
        (now(), many, "too many certificates"),
        (now(), vec![bytes::Bytes::from_static(b"x")], "well-formed"),
        (days_from_now(31), vec![], "not acceptable"),
    ] {
        let error = take(facts(escrowed_at), extra_certificates).unwrap_err();
        assert!(error.contains(expected_error), "{error}");
    }
}

#[test]
fn no_field_of_a_saved_receipt_can_be_changed() {
    let ca = TestCa::new("node");
    let text = signed(&ca.issue(&CertificateSpec::node(1)), facts(now())).to_file().unwrap();
    let whole: Value = serde_json::from_str(&text).unwrap();
    let fields = whole.as_object().unwrap();
    assert_eq!(fields.len(), 15);

    for (name, value) in fields {
        let mut changed = fields.clone();
        let other = match value {
            Value::Number(number) => json!(number.as_u64().unwrap() - 1),
            Value::String(text) => {
                let (first, rest) = text.split_at(1);
                json!(format!("{}{rest}", if first == "0" { "1" } else { "0" }))
            }
            Value::Array(_) => {
                let other = ca.issue(&CertificateSpec::node(1));
                use base64::Engine as _;
                json!([base64::engine::general_purpose::STANDARD.encode(&other.certificate)])
            }
            other => panic!("{other}"),
        };

        changed.insert(name.clone(), other);
        let error = verify(&Value::Object(changed).to_string(), &ca, now()).unwrap_err();
        let expected = match name.as_str() {
            "format" => "its format is",
            // The certificate names both the cluster and the node.
            "cluster_id" | "node_id" => "signed by spiffe://",
            _ => "the signature is wrong",
        };
        assert!(error.contains(expected), "{name}: {error}");

        let mut without = fields.clone();
        without.remove(name);
        let error = verify(&Value::Object(without).to_string(), &ca, now()).unwrap_err();
        assert!(error.contains(&format!("missing field `{name}`")), "{name}: {error}");
    }
}

#[test]
fn receipt_not_signed_by_a_node_of_the_pinned_ca_is_rejected() {
    let ca = TestCa::new("node");
    let try_signer = |certificate: &TestCertificate| {
        let mut receipt = signed(&ca.issue(&CertificateSpec::node(1)), facts(now()));
        let statement =
            holdfast_core::crypto::receipt_statement(CLUSTER, &receipt.fields, NodeId::new(1));
        receipt.message.signature = certificate.sign(&statement);
        receipt.message.signer_chain = certificate.chain();
        verify(&receipt.to_file().unwrap(), &ca, now()).map_err(|error| {
            assert!(error.starts_with("its signature by node 1 does not verify: "), "{error}");
            error
        })
    };

    try_signer(&ca.issue(&CertificateSpec::node(1))).unwrap();

    let cases = [
        (TestCa::new("node").issue(&CertificateSpec::node(1)), "was not issued by the node CA"),
        (ca.issue(&CertificateSpec::node(2)), "/node/2, expected"),
        (ca.issue(&CertificateSpec::escrow_signer()), "was not issued for this purpose"),
        (ca.issue(&CertificateSpec::actor(&operator("alice"))), "/operator/alice, expected"),
    ];
    for (certificate, expected) in cases {
        let error = try_signer(&certificate).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }

    let mut receipt = signed(&ca.issue(&CertificateSpec::node(1)), facts(now()));
    receipt.message.signer_chain.clear();
    let error = verify(&receipt.to_file().unwrap(), &ca, now()).unwrap_err();
    assert!(error.contains("no certificate was presented"), "{error}");
}

#[test]
fn receipt_mismatch_is_rejected_and_names_the_field() {
    let ca = TestCa::new("node");
    let text = signed(&ca.issue(&CertificateSpec::node(1)), facts(now())).to_file().unwrap();
    let right = ReceiptExpectations {
        cluster: Some(CLUSTER),
        device: Some(DEVICE),
        volume: Some(VolumeId::from_bytes([2; 16])),
        protector: Some(ProtectorId::from_bytes([3; 16])),
        version: Some(KeyVersion::new(4)),
        sealed_digest: Some([5; 32]),
    };

    verify_as(&text, &ca, &right, now()).unwrap();

    let cases = [
        ("cluster", ReceiptExpectations { cluster: Some(ClusterId::from_bytes([0; 16])), ..right }),
        ("device", ReceiptExpectations { device: Some(DeviceId::from_bytes([0; 16])), ..right }),
        ("volume", ReceiptExpectations { volume: Some(VolumeId::from_bytes([0; 16])), ..right }),
        (
            "key id",
            ReceiptExpectations { protector: Some(ProtectorId::from_bytes([0; 16])), ..right },
        ),
        ("version", ReceiptExpectations { version: Some(KeyVersion::new(5)), ..right }),
        ("sealed digest", ReceiptExpectations { sealed_digest: Some([6; 32]), ..right }),
    ];
    for (field, wanted) in cases {
        let error = verify_as(&text, &ca, &wanted, now()).unwrap_err();
        let expected =
            if field == "cluster" { "it is from cluster" } else { &format!("its {field} is") };
        assert!(error.contains(expected), "{field}: {error}");
    }
}

#[test]
fn malformed_receipt_is_rejected_with_a_description() {
    let ca = TestCa::new("node");
    let good = signed(&ca.issue(&CertificateSpec::node(1)), facts(now())).to_file().unwrap();
    let cases = [
        (String::new(), "EOF"),
        ("{".to_owned(), "EOF"),
        ("[1, 2]".to_owned(), "invalid"),
        (good.replacen('{', "{\"more\": 1,", 1), "unknown field `more`"),
        (good.replacen('{', "{\"version\": 4,", 1), "duplicate field `version`"),
        (good.replace("receipt v1", "receipt v2"), "its format is \"holdfast receipt v2\""),
        (good.replace("\"version\": 4", "\"version\": -4"), "invalid value"),
        (good.replace("\"signature\": \"", "\"signature\": \"%"), "bad base64"),
        (good.replace(&"05".repeat(32), "0505"), "64 hexadecimal digits"),
        (good.replace(&DEVICE.to_string(), "nobody"), "device_id: must be a UUID"),
        (format!("{good}{good}"), "trailing characters"),
        (" ".repeat(64 * 1024) + &good, "more than 65536 bytes"),
    ];

    for (text, expected) in cases {
        let error = verify(&text, &ca, now()).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }

    // Reading an endless file stops at the size limit.
    let endless = SavedReceipt::read(std::io::repeat(b' ')).unwrap_err();
    assert!(matches!(endless, EvidenceError::TooLarge { .. }), "{endless}");
}

#[test]
fn receipt_is_verified_against_the_agents_stored_request() {
    let ca = TestCa::new("node");
    let request = v1::EscrowRecoveryKeyRequest {
        device_id: DEVICE.to_string(),
        volume_id: VolumeId::from_bytes([2; 16]).to_string(),
        protector_id: ProtectorId::from_bytes([3; 16]).to_string(),
        expected_version: 3,
        sealed_key: Some(v1::SealedKey {
            epoch: 1,
            encapsulated_key: vec![8; 32].into(),
            ciphertext: vec![7; 144].into(),
        }),
        ..v1::EscrowRecoveryKeyRequest::default()
    };
    let sealed = holdfast_core::domain::Sealed {
        epoch: holdfast_core::domain::Epoch::new(1),
        encapsulated_key: vec![8; 32].into(),
        ciphertext: vec![7; 144].into(),
    };
    let sealed_digest = holdfast_core::domain::sealed_digest(&sealed, None);
    let facts = ReceiptFields { sealed_digest, ..facts(now()) };
    let text = signed(&ca.issue(&CertificateSpec::node(1)), facts).to_file().unwrap();

    let verify_against = |request: &v1::EscrowRecoveryKeyRequest| {
        let wanted = ReceiptExpectations::of_request(request.encode_to_vec().as_slice());
        let wanted = wanted.map_err(|error| error.to_string())?;
        verify_as(&text, &ca, &wanted, now()).map(drop)
    };

    verify_against(&request).unwrap();

    let mut other = request.clone();
    other.sealed_key.as_mut().unwrap().ciphertext = vec![6; 144].into();
    assert!(verify_against(&other).unwrap_err().contains("its sealed digest is"));

    let package = request.sealed_key.clone();
    let other = v1::EscrowRecoveryKeyRequest { sealed_key_package: package, ..request.clone() };
    assert!(verify_against(&other).unwrap_err().contains("its sealed digest is"));

    let other = v1::EscrowRecoveryKeyRequest { expected_version: 4, ..request.clone() };
    assert!(verify_against(&other).unwrap_err().contains("its version is 4, not 5"));

    let other = v1::EscrowRecoveryKeyRequest { sealed_key: None, ..request };
    assert!(verify_against(&other).unwrap_err().contains("sealed_key: is missing"));

    let endless = ReceiptExpectations::of_request(std::io::repeat(0)).unwrap_err();
    assert!(matches!(endless, EvidenceError::TooLarge { .. }), "{endless}");
    let nonsense = ReceiptExpectations::of_request(b"nonsense".as_slice()).unwrap_err();
    assert!(nonsense.to_string().contains("not a well-formed sealed escrow request"), "{nonsense}");
}
