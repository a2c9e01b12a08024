use super::*;
use crate::crypto::testing::{
    CLUSTER, CertificateSpec, TestCa, TestCertificate, days_from_now, node_signer, now, operator,
    receipt_fields as facts,
};
use crate::crypto::{CertificateError, statement};
use crate::domain::{
    AuditPosition, CipherSuite, Epoch, KemPublicKey, KeyVersion, ProtectorId, VolumeId,
};

#[test]
fn a_receipt_of_a_node_is_accepted_and_a_changed_one_is_not() {
    let ca = TestCa::new("node");
    let signer = node_signer(&ca.issue(&CertificateSpec::node(1)), 1).unwrap();
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let signature = signer.sign_receipt(&facts()).unwrap();
    let check = |facts: &ReceiptFields, node| {
        verifier.verify_receipt(facts, NodeId::new(node), signer.chain(), &signature, now())
    };

    check(&facts(), 1).unwrap();

    let others = [
        ReceiptFields { device: crate::domain::DeviceId::from_bytes([0; 16]), ..facts() },
        ReceiptFields { volume: VolumeId::from_bytes([0; 16]), ..facts() },
        ReceiptFields { protector: ProtectorId::from_bytes([0; 16]), ..facts() },
        ReceiptFields { version: KeyVersion::new(0), ..facts() },
        ReceiptFields { sealed_digest: [0; 32], ..facts() },
        ReceiptFields { term: 0, ..facts() },
        ReceiptFields { index: 0, ..facts() },
        ReceiptFields { audit_sequence: 0, ..facts() },
        ReceiptFields { audit_hash: [0; 32], ..facts() },
        ReceiptFields { escrowed_at: Timestamp::from_millis(0), ..facts() },
    ];
    for other in &others {
        assert!(matches!(check(other, 1), Err(CryptoError::BadSignature)), "{other:?}");
    }

    assert!(matches!(check(&facts(), 2), Err(CryptoError::WrongSigner { .. })), "another node");

    let longer = [&signature[..], &[0]].concat();
    for other in [&[][..], &signature[..63], &longer] {
        let node = NodeId::new(1);
        assert!(verifier.verify_receipt(&facts(), node, signer.chain(), other, now()).is_err());
    }
}

#[test]
fn batch_signature_verifies_only_its_own_receipt_and_only_intact() {
    let ca = TestCa::new("node");
    let signer = node_signer(&ca.issue(&CertificateSpec::node(1)), 1).unwrap();
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let verifies = |facts: &ReceiptFields, signature: &[u8]| {
        verifier.verify_receipt(facts, signer.node(), signer.chain(), signature, now()).is_ok()
    };

    let receipts: Vec<_> = (0..6).map(|index| ReceiptFields { index, ..facts() }).collect();
    let signatures = signer.sign_receipts(&receipts).unwrap();

    assert!(signatures.iter().map(Bytes::len).eq([192, 192, 192, 192, 192, 64]));
    for (signature_index, signature) in signatures.iter().enumerate() {
        for (receipt_index, facts) in receipts.iter().enumerate() {
            assert_eq!(
                verifies(facts, signature),
                receipt_index == signature_index,
                "receipt {receipt_index}, signature {signature_index}"
            );
        }
    }

    let whole = &signatures[0][..];
    let changed = [&whole[..191], &[!whole[191]]].concat();
    let longer = [whole, &[0]].concat();
    for other in [&whole[..64], &whole[..160], &changed, &longer] {
        assert!(!verifies(&receipts[0], other), "{} bytes", other.len());
    }
}

#[test]
fn sixteen_receipts_may_share_a_signature_and_no_more() {
    let ca = TestCa::new("node");
    let node = NodeId::new(1);
    let issued = ca.issue(&CertificateSpec::node(1));
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let receipt_hash = Sha256::digest(receipt_statement(CLUSTER, &facts(), node)).into();

    let verifies = |count: u8| {
        let others: Vec<_> = (1..count).map(|n| [n; 32]).collect();
        let shared =
            issued.sign(&receipt_batch_statement(&[&others[..], &[receipt_hash]].concat()));
        let signature = [&shared, others.as_flattened()].concat();
        verifier.verify_receipt(&facts(), node, &issued.chain(), &signature, now()).is_ok()
    };

    assert_eq!([verifies(16), verifies(17)], [true, false]);
}

#[test]
fn only_a_node_of_the_pinned_ca_signs_receipts() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let try_signer = |issued: &TestCertificate| {
        let signature = issued.sign(&receipt_statement(CLUSTER, &facts(), NodeId::new(1)));
        verifier.verify_receipt(&facts(), NodeId::new(1), &issued.chain(), &signature, now())
    };

    try_signer(&ca.issue(&CertificateSpec::node(1))).unwrap();
    let foreign = try_signer(&TestCa::new("node").issue(&CertificateSpec::node(1))).unwrap_err();
    assert!(matches!(foreign, CryptoError::Signer(CertificateError::ForeignCa("node"))));

    let node_two = try_signer(&ca.issue(&CertificateSpec::node(2))).unwrap_err();
    assert!(matches!(node_two, CryptoError::WrongSigner { .. }), "{node_two}");

    let escrow_signer = try_signer(&ca.issue(&CertificateSpec::escrow_signer())).unwrap_err();
    assert!(matches!(escrow_signer, CryptoError::Signer(CertificateError::WrongPurpose)));

    let person = try_signer(&ca.issue(&CertificateSpec::actor(&operator("alice")))).unwrap_err();
    assert!(matches!(person, CryptoError::WrongSigner { .. }));

    let expired = try_signer(&ca.issue(&CertificateSpec::node(1).expired())).unwrap_err();
    assert!(matches!(expired, CryptoError::Signer(CertificateError::Expired)));

    let empty_chain: [Bytes; 0] = [];
    let error = verifier
        .verify_receipt(&facts(), NodeId::new(1), &empty_chain, &[0; 64], now())
        .unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::Missing)));
}

#[test]
fn an_escrow_key_is_accepted_from_the_escrow_signer_only() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let key = EscrowPublicKey {
        cluster: CLUSTER,
        epoch: Epoch::new(1),
        key: KemPublicKey::filled(CipherSuite::X25519, 7),
    };
    let sign = |issued: &TestCertificate| issued.sign(&escrow_key_statement(&key));

    let issued = ca.issue(&CertificateSpec::escrow_signer());
    verifier.verify_escrow_key(&key, &issued.chain(), &sign(&issued), now()).unwrap();

    let substituted = EscrowPublicKey { key: KemPublicKey::filled(CipherSuite::X25519, 8), ..key };
    let error = verifier.verify_escrow_key(&substituted, &issued.chain(), &sign(&issued), now());
    assert!(matches!(error, Err(CryptoError::BadSignature)));

    let other_epoch = EscrowPublicKey { epoch: Epoch::new(2), ..key.clone() };
    assert!(
        verifier.verify_escrow_key(&other_epoch, &issued.chain(), &sign(&issued), now()).is_err()
    );

    // A compromised node cannot substitute its own key for the cluster's.
    let node = ca.issue(&CertificateSpec::node(1));
    let error = verifier.verify_escrow_key(&key, &node.chain(), &sign(&node), now()).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::WrongPurpose)), "{error}");

    let foreign = EscrowPublicKey { cluster: ClusterId::from_bytes([1; 16]), ..key.clone() };
    let error = verifier.verify_escrow_key(&foreign, &issued.chain(), &sign(&issued), now());
    assert!(matches!(error, Err(CryptoError::ForeignCluster)));
}

#[test]
fn cached_chain_is_still_checked_for_expiry_and_purpose() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let signer = node_signer(&ca.issue(&CertificateSpec::node(1)), 1).unwrap();
    let signature = signer.sign_receipt(&facts()).unwrap();
    let verify_at =
        |time| verifier.verify_receipt(&facts(), signer.node(), signer.chain(), &signature, time);

    verify_at(now()).unwrap();
    assert_eq!(verifier.chains.lock().len(), 1);
    verify_at(now()).unwrap();
    assert_eq!(verifier.chains.lock().len(), 1);

    let error = verify_at(days_from_now(31)).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::Expired)));

    let key = EscrowPublicKey {
        cluster: CLUSTER,
        epoch: Epoch::new(1),
        key: KemPublicKey::filled(CipherSuite::X25519, 7),
    };
    let error = verifier.verify_escrow_key(&key, signer.chain(), &signature, now()).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::WrongPurpose)));
}

#[test]
fn chain_cache_is_bounded() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    for node in 1..100 {
        let signer = node_signer(&ca.issue(&CertificateSpec::node(node)), node).unwrap();
        let signature = signer.sign_receipt(&facts()).unwrap();
        let node = signer.node();
        verifier.verify_receipt(&facts(), node, signer.chain(), &signature, now()).unwrap();
        assert!(verifier.chains.lock().len() <= MAX_CACHED_CHAINS);
    }
}

#[test]
fn node_signer_rejects_another_nodes_certificate_or_key() {
    let ca = TestCa::new("node");
    let issued = ca.issue(&CertificateSpec::node(2));
    assert!(matches!(node_signer(&issued, 3), Err(CryptoError::WrongSigner { .. })));

    let mixed =
        TestCertificate { private_key: ca.issue(&CertificateSpec::node(2)).private_key, ..issued };
    assert!(matches!(node_signer(&mixed, 2), Err(CryptoError::KeyMismatch)));

    let signer = node_signer(&ca.issue(&CertificateSpec::node(2)), 2).unwrap();
    assert_eq!(format!("{signer:?}"), "NodeSigner(node 2, [redacted])");
}

#[test]
fn no_statement_can_be_read_as_another() {
    let key = EscrowPublicKey {
        cluster: CLUSTER,
        epoch: Epoch::new(1),
        key: KemPublicKey::filled(CipherSuite::X25519, 7),
    };
    let escrow = statement::escrow_key_statement(&key);
    let receipt = statement::receipt_statement(CLUSTER, &facts(), NodeId::new(1));

    let head = AuditPosition { sequence: 8, hash: [9; 32] };
    let facts = CheckpointFields { head, term: 6, index: 7, time: Timestamp::from_millis(10) };
    let checkpoint = statement::checkpoint_statement(CLUSTER, &facts, NodeId::new(1));

    let statements = [escrow, receipt, checkpoint, receipt_batch_statement(&[[1; 32], [2; 32]])];
    assert_eq!(statements.each_ref().map(Vec::len), [77, 192, 117, 90]);

    let label_length = |statement: &[u8]| statement.iter().position(|byte| *byte == 0).unwrap();
    for (index, statement) in statements.iter().enumerate() {
        for other in &statements[index + 1..] {
            let length = label_length(statement).min(label_length(other)) + 1;
            assert_ne!(statement[..length], other[..length]);
        }
    }
}
