//! Tests the verifiers with hostile input.

use holdfast_core::crypto::testing::{CLUSTER, CertificateSpec, TestCa, now, rng};
use holdfast_core::crypto::{
    CheckpointFields, KeyringParts, RootKey, Secret, SigningMaterial, checkpoint_statement,
    escrow_key_statement, escrow_signer_uri, receipt_batch_statement, receipt_statement,
};
use holdfast_core::domain::{Actor, NodeId};
use holdfast_core::fuzzing::{NOW, issue, node_ca, sign, signer};
use holdfast_proto::v1;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic_types::StatusExt as _;

use super::super::*;
use super::checkpoint::checkpoint;
use super::export::{chain, export, message};
use super::receipt::{answer, facts, signed};
use crate::Receipt;

#[test]
fn no_bytes_in_a_file_make_a_verifier_panic() {
    let ca = TestCa::new("node");
    let receipt = signed(&ca.issue(&CertificateSpec::node(1)), facts(now())).to_file().unwrap();
    holdfast_core::testing::survives(vec![receipt.into_bytes()], |bytes| {
        SavedReceipt::read(bytes)
            .and_then(|saved| saved.verify(ca.authority(), &ReceiptExpectations::default(), now()))
            .is_ok()
    });

    let chain = chain(2, "INC-7");
    let line = checkpoint(&ca, chain[1].head()).to_line().unwrap();
    holdfast_core::testing::survives(vec![line.into_bytes()], |bytes| {
        Checkpoint::read_all(bytes, &ca.authority(), now()).is_ok()
    });

    holdfast_core::testing::survives(vec![export(&chain).into_bytes()], |bytes| {
        drop(read_resumable(bytes));
        verify_export(bytes, &[]).is_ok()
    });
}

/// Returns valid files and responses as seeds for the corpora in `fuzz/`.
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    let signer = signer();
    let chain = chain(2, "INC-7");
    let facts = facts(NOW);
    let node = NodeId::new(1);

    let signature = sign(&receipt_statement(CLUSTER, &facts, node));
    let receipt = v1::Receipt { signature, ..answer(&signer, &facts) };
    let saved = Receipt { cluster: CLUSTER, fields: facts, node, message: receipt.clone() };

    let hashes = [Sha256::digest(receipt_statement(CLUSTER, &facts, node)).into(), [7; 32]];
    let signature = [&sign(&receipt_batch_statement(&hashes))[..], &hashes[1]].concat().into();
    let shared = v1::Receipt { signature, ..receipt.clone() };
    let saved_shared = Receipt { cluster: CLUSTER, fields: facts, node, message: shared.clone() };

    let facts = CheckpointFields { head: chain[1].head(), term: 3, index: 99, time: NOW };
    let checkpoint = Checkpoint {
        cluster: CLUSTER,
        fields: facts,
        node,
        signature: sign(&checkpoint_statement(CLUSTER, &facts, node)),
        signer_chain: signer.chain().to_vec(),
    };

    let head = chain[1].head();
    let page = v1::ListRecordsResponse {
        records: chain.iter().map(message).collect(),
        head: Some(v1::AuditHead { sequence: head.sequence, hash: head.hash.to_vec().into() }),
        ..Default::default()
    };

    let mut details = tonic_types::ErrorDetails::new();
    details.set_error_info("BAD_FIELD", "holdfast", []);
    details.add_bad_request_violation("device_id", "must be a UUID");
    let refusal = tonic::Status::with_error_details(tonic::Code::InvalidArgument, "", details);
    let line = checkpoint.to_line().unwrap();

    let root = RootKey::from_bytes([7; 32]);
    let signer = issue(&Actor::Node(node), &escrow_signer_uri(CLUSTER));
    let material = SigningMaterial {
        chain: vec![signer.certificate.into()],
        private_key: Secret::new(signer.key),
    };
    let keyring =
        KeyringParts::create(&root, CLUSTER, &material, node_ca(), NOW, &mut rng()).unwrap();
    let public = keyring.current(CLUSTER).unwrap();
    let escrow_key = v1::GetEscrowKeyResponse {
        cluster_id: CLUSTER.to_string(),
        epoch: 1,
        public_key: public.key.bytes().clone(),
        suite: v1::CipherSuite::X25519.into(),
        signature: sign(&escrow_key_statement(&public)),
        signer_chain: keyring.signer.chain.clone(),
    };

    [
        ("audit_export", "two-records", export(&chain).into_bytes()),
        ("audit_checkpoints", "two", line.repeat(2).into_bytes()),
        ("receipt", "saved", saved.to_file().unwrap().into_bytes()),
        ("receipt", "shared", saved_shared.to_file().unwrap().into_bytes()),
        ("server_answer", "shared-receipt", shared.encode_to_vec()),
        ("server_answer", "escrow-key", escrow_key.encode_to_vec()),
        ("server_answer", "receipt", receipt.encode_to_vec()),
        ("server_answer", "records", page.encode_to_vec()),
        ("server_answer", "refusal", refusal.details().to_vec()),
    ]
    .map(|(target, name, bytes)| (target, name.to_owned(), bytes))
    .into()
}
