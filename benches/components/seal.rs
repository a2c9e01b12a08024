//! Benchmarks the cryptography of one escrow and one disclosure: encryption, decryption, signing
//! and verification.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, missing_docs, reason = "a benchmark")]

mod timing;

use std::hint::black_box;

use holdfast_cli::pki::{CaKind, Pki, Subject};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{
    Binding, EscrowPublicKey, Part, PrivateKey, ReceiptFields, StatementVerifier, open, seal,
    system_rng,
};
use holdfast_core::domain::{
    CipherSuite, ClusterId, DeviceId, Epoch, KeyVersion, NodeId, ProtectorId, ProtectorKind,
    Timestamp, VolumeId,
};
use holdfast_core::tls::Identity;

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const PASSWORD: &[u8] = b"471207-278498-422125-177177-561902-537405-468006-693451";

fn main() {
    for suite in CipherSuite::ALL {
        sealing_with(suite);
    }
    receipts();
}

fn sealing_with(suite: CipherSuite) {
    let private_key = PrivateKey::generate(suite, &mut system_rng());
    let key = private_key.public_key();
    let public_key = EscrowPublicKey { cluster: CLUSTER, epoch: Epoch::new(1), key };
    let binding = Binding {
        cluster: CLUSTER,
        device: DeviceId::from_bytes([2; 16]),
        volume: VolumeId::from_bytes([3; 16]),
        protector: ProtectorId::from_bytes([4; 16]),
        protector_kind: ProtectorKind::BitLockerRecoveryPassword,
        version: KeyVersion::new(1),
    };
    let mut rng = system_rng();
    timing::measure_calls(&format!("seal a recovery key with {suite}"), 1, || {
        seal(&public_key, &binding, Part::Key, black_box(PASSWORD), &mut rng)
    });
    let sealed = seal(&public_key, &binding, Part::Key, PASSWORD, &mut rng).unwrap();
    timing::measure_calls(&format!("open a recovery key with {suite}"), 1, || {
        open(&private_key, &binding, Part::Key, black_box(&sealed))
    });
}

fn receipts() {
    let now = SystemClock.now();
    let node = NodeId::new(1);
    let directory = tempfile::tempdir().unwrap();
    let pki = Pki::init(&directory.path().join("pki"), CLUSTER, now).unwrap();
    let subject = Subject::Node { id: node, hosts: vec!["localhost".to_owned()] };
    let issued = pki.issue_in_memory(&subject, 1, now).unwrap();
    let identity = Identity::new(vec![issued.certificate], issued.private_key).unwrap();
    let signer = identity.node_signer(CLUSTER, node).unwrap();
    let node_ca = pki.authority(CaKind::Node).unwrap();
    let fields = ReceiptFields {
        device: DeviceId::from_bytes([2; 16]),
        volume: VolumeId::from_bytes([3; 16]),
        protector: ProtectorId::from_bytes([4; 16]),
        version: KeyVersion::new(1),
        sealed_digest: [5; 32],
        term: 1,
        index: 2,
        audit_sequence: 3,
        audit_hash: [6; 32],
        escrowed_at: Timestamp::from_millis(7),
    };
    timing::measure_calls("sign a receipt", 1, || signer.sign_receipt(black_box(&fields)).unwrap());
    let signature = signer.sign_receipt(&fields).unwrap();
    let verifier = StatementVerifier::new(CLUSTER, node_ca.clone());
    timing::measure_calls("verify a receipt of a known node", 1, || {
        verifier.verify_receipt(&fields, node, signer.chain(), &signature, now).unwrap()
    });
    timing::measure_calls("verify a receipt of a new node", 1, || {
        let verifier = StatementVerifier::new(CLUSTER, node_ca.clone());
        verifier.verify_receipt(&fields, node, signer.chain(), &signature, now).unwrap();
    });
}
