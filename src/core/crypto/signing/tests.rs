use super::*;
use crate::crypto::testing::{
    CLUSTER, Made, Order, TestCa, days_from_now, node_signer, now, operator, receipt_facts as facts,
};
use crate::crypto::{CertificateError, statement};
use crate::domain::{AuditPosition, Epoch, KeyVersion, ProtectorId, VolumeId};

#[test]
fn a_receipt_of_a_node_is_accepted_and_a_changed_one_is_not() {
    let ca = TestCa::new("node");
    let signer = node_signer(&ca.make(&Order::node(1)), 1).unwrap();
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let signature = signer.sign_receipt(&facts()).unwrap();
    let check = |facts: &ReceiptFacts, node| {
        verifier.receipt(facts, NodeId::new(node), signer.chain(), &signature, now())
    };
    check(&facts(), 1).unwrap();
    let others = [
        ReceiptFacts { device: crate::domain::DeviceId::from_bytes([0; 16]), ..facts() },
        ReceiptFacts { volume: VolumeId::from_bytes([0; 16]), ..facts() },
        ReceiptFacts { protector: ProtectorId::from_bytes([0; 16]), ..facts() },
        ReceiptFacts { version: KeyVersion::new(0), ..facts() },
        ReceiptFacts { sealed_digest: [0; 32], ..facts() },
        ReceiptFacts { term: 0, ..facts() },
        ReceiptFacts { index: 0, ..facts() },
        ReceiptFacts { audit_sequence: 0, ..facts() },
        ReceiptFacts { audit_hash: [0; 32], ..facts() },
        ReceiptFacts { escrowed_at: Timestamp::from_millis(0), ..facts() },
    ];
    for other in &others {
        assert!(matches!(check(other, 1), Err(CryptoError::BadSignature)), "{other:?}");
    }
    assert!(matches!(check(&facts(), 2), Err(CryptoError::WrongSigner { .. })), "another node");
    let longer = [&signature[..], &[0]].concat();
    for other in [&[][..], &signature[..63], &longer] {
        let node = NodeId::new(1);
        assert!(verifier.receipt(&facts(), node, signer.chain(), other, now()).is_err());
    }
}

#[test]
fn a_shared_signature_holds_for_its_own_receipt_only_and_only_as_a_whole() {
    let ca = TestCa::new("node");
    let signer = node_signer(&ca.make(&Order::node(1)), 1).unwrap();
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let holds = |facts: &ReceiptFacts, signature: &[u8]| {
        verifier.receipt(facts, signer.node(), signer.chain(), signature, now()).is_ok()
    };
    let receipts: Vec<_> = (0..6).map(|index| ReceiptFacts { index, ..facts() }).collect();
    let signatures = signer.sign_receipts(&receipts).unwrap();
    assert!(signatures.iter().map(Bytes::len).eq([192, 192, 192, 192, 192, 64]));
    for (own, signature) in signatures.iter().enumerate() {
        for (n, facts) in receipts.iter().enumerate() {
            assert_eq!(holds(facts, signature), n == own, "receipt {n}, signature {own}");
        }
    }
    let whole = &signatures[0][..];
    let changed = [&whole[..191], &[!whole[191]]].concat();
    let longer = [whole, &[0]].concat();
    for other in [&whole[..64], &whole[..160], &changed, &longer] {
        assert!(!holds(&receipts[0], other), "{} bytes", other.len());
    }
}

#[test]
fn sixteen_receipts_may_share_a_signature_and_no_more() {
    let (ca, node) = (TestCa::new("node"), NodeId::new(1));
    let (made, verifier) =
        (ca.make(&Order::node(1)), StatementVerifier::new(CLUSTER, ca.authority()));
    let own = Sha256::digest(receipt_statement(CLUSTER, &facts(), node)).into();
    let holds = |count: u8| {
        let others: Vec<_> = (1..count).map(|n| [n; 32]).collect();
        let shared = made.sign(&receipt_batch_statement(&[&others[..], &[own]].concat()));
        let signature = [&shared, others.as_flattened()].concat();
        verifier.receipt(&facts(), node, &made.chain(), &signature, now()).is_ok()
    };
    assert_eq!([holds(16), holds(17)], [true, false]);
}

#[test]
fn only_a_node_of_the_pinned_ca_signs_receipts() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let try_signer = |made: &Made| {
        let signature = made.sign(&receipt_statement(CLUSTER, &facts(), NodeId::new(1)));
        verifier.receipt(&facts(), NodeId::new(1), &made.chain(), &signature, now())
    };
    try_signer(&ca.make(&Order::node(1))).unwrap();
    let foreign = try_signer(&TestCa::new("node").make(&Order::node(1))).unwrap_err();
    assert!(matches!(foreign, CryptoError::Signer(CertificateError::ForeignCa("node"))));
    let node_two = try_signer(&ca.make(&Order::node(2))).unwrap_err();
    assert!(matches!(node_two, CryptoError::WrongSigner { .. }), "{node_two}");
    let escrow_signer = try_signer(&ca.make(&Order::escrow_signer())).unwrap_err();
    assert!(matches!(escrow_signer, CryptoError::Signer(CertificateError::WrongPurpose)));
    let person = try_signer(&ca.make(&Order::actor(&operator("alice")))).unwrap_err();
    assert!(matches!(person, CryptoError::WrongSigner { .. }));
    let expired = try_signer(&ca.make(&Order::node(1).expired())).unwrap_err();
    assert!(matches!(expired, CryptoError::Signer(CertificateError::Expired)));
    let none: [Bytes; 0] = [];
    let error = verifier.receipt(&facts(), NodeId::new(1), &none, &[0; 64], now()).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::Missing)));
}

#[test]
fn an_escrow_key_is_accepted_from_the_escrow_signer_only() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let key = EscrowPublicKey { cluster: CLUSTER, epoch: Epoch::new(1), key: [7; 32] };
    let sign = |made: &Made| made.sign(&escrow_key_statement(&key));
    let made = ca.make(&Order::escrow_signer());
    verifier.escrow_key(&key, &made.chain(), &sign(&made), now()).unwrap();
    let substituted = EscrowPublicKey { key: [8; 32], ..key };
    let error = verifier.escrow_key(&substituted, &made.chain(), &sign(&made), now());
    assert!(matches!(error, Err(CryptoError::BadSignature)));
    let epoch = EscrowPublicKey { epoch: Epoch::new(2), ..key };
    assert!(verifier.escrow_key(&epoch, &made.chain(), &sign(&made), now()).is_err());
    // A node that is compromised can't put its own key in the place of the cluster's.
    let node = ca.make(&Order::node(1));
    let error = verifier.escrow_key(&key, &node.chain(), &sign(&node), now()).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::WrongPurpose)), "{error}");
    let foreign = EscrowPublicKey { cluster: ClusterId::from_bytes([1; 16]), ..key };
    let error = verifier.escrow_key(&foreign, &made.chain(), &sign(&made), now());
    assert!(matches!(error, Err(CryptoError::ForeignCluster)));
}

#[test]
fn a_remembered_chain_is_checked_for_expiry_and_for_its_purpose_all_the_same() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    let signer = node_signer(&ca.make(&Order::node(1)), 1).unwrap();
    let signature = signer.sign_receipt(&facts()).unwrap();
    let at = |time| verifier.receipt(&facts(), signer.node(), signer.chain(), &signature, time);
    at(now()).unwrap();
    assert_eq!(verifier.chains.lock().len(), 1);
    at(now()).unwrap();
    assert_eq!(verifier.chains.lock().len(), 1);
    let error = at(days_from_now(31)).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::Expired)));
    let key = EscrowPublicKey { cluster: CLUSTER, epoch: Epoch::new(1), key: [7; 32] };
    let error = verifier.escrow_key(&key, signer.chain(), &signature, now()).unwrap_err();
    assert!(matches!(error, CryptoError::Signer(CertificateError::WrongPurpose)));
}

#[test]
fn a_stranger_cannot_make_the_verifier_remember_without_bound() {
    let ca = TestCa::new("node");
    let verifier = StatementVerifier::new(CLUSTER, ca.authority());
    for node in 1..100 {
        let signer = node_signer(&ca.make(&Order::node(node)), node).unwrap();
        let signature = signer.sign_receipt(&facts()).unwrap();
        let node = signer.node();
        verifier.receipt(&facts(), node, signer.chain(), &signature, now()).unwrap();
        assert!(verifier.chains.lock().len() <= REMEMBERED_CHAINS);
    }
}

#[test]
fn a_node_does_not_start_to_sign_with_a_certificate_or_key_of_another() {
    let ca = TestCa::new("node");
    let made = ca.make(&Order::node(2));
    assert!(matches!(node_signer(&made, 3), Err(CryptoError::WrongSigner { .. })));
    let mixed = Made { private_key: ca.make(&Order::node(2)).private_key, ..made };
    assert!(matches!(node_signer(&mixed, 2), Err(CryptoError::KeyMismatch)));
    let signer = node_signer(&ca.make(&Order::node(2)), 2).unwrap();
    assert_eq!(format!("{signer:?}"), "NodeSigner(node 2, [redacted])");
}

#[test]
fn no_statement_can_be_read_as_another() {
    let key = EscrowPublicKey { cluster: CLUSTER, epoch: Epoch::new(1), key: [7; 32] };
    let escrow = statement::escrow_key_statement(&key);
    let receipt = statement::receipt_statement(CLUSTER, &facts(), NodeId::new(1));
    let head = AuditPosition { sequence: 8, hash: [9; 32] };
    let facts = CheckpointFacts { head, term: 6, index: 7, time: Timestamp::from_millis(10) };
    let checkpoint = statement::checkpoint_statement(CLUSTER, &facts, NodeId::new(1));
    let statements = [escrow, receipt, checkpoint, receipt_batch_statement(&[[1; 32], [2; 32]])];
    assert_eq!(statements.each_ref().map(Vec::len), [75, 192, 117, 90]);
    let label = |statement: &[u8]| statement.iter().position(|byte| *byte == 0).unwrap();
    for (n, one) in statements.iter().enumerate() {
        for other in &statements[n + 1..] {
            let length = label(one).min(label(other)) + 1;
            assert_ne!(one[..length], other[..length]);
        }
    }
}
