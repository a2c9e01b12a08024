//! Fuzz targets for the files and server responses that a client does not trust.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::crypto::StatementVerifier;
use holdfast_core::domain::{DeviceId, KeyVersion, ProtectorId, VolumeId};
use holdfast_core::fuzzing::{CLUSTER, NOW, node_ca};
use holdfast_proto::v1;
use prost::Message;
use tonic::{Code, Status};

use super::audit::chain::ChainVerifier;
use super::escrow::parse_escrow_key;
use super::escrow::receipt::{ExpectedReceipt, Receipt};
use super::evidence::{
    Checkpoint, ReceiptExpectations, SavedReceipt, read_resumable, verify_export,
};
use super::{Refusal, with_causes};

/// The escrow that every receipt here is checked against.
const EXPECTED: ExpectedReceipt = ExpectedReceipt {
    cluster: CLUSTER,
    device: DeviceId::from_bytes([0xd1; 16]),
    volume: VolumeId::from_bytes([2; 16]),
    protector: ProtectorId::from_bytes([3; 16]),
    version: KeyVersion::new(4),
    sealed_digest: [5; 32],
};

/// Checks that an export that verifies is complete, and that a resumable prefix is no longer than
/// the file.
pub(crate) fn audit_export(bytes: &[u8]) -> bool {
    let partial = read_resumable(bytes);
    let verified = verify_export(bytes, &[]);

    if let Ok(partial) = &partial {
        let length = bytes.len() as u64;
        assert!(partial.length <= length, "{} of {length} bytes are good", partial.length);
    }
    if let Err(error) = &verified {
        assert!(!error.to_string().is_empty());
    }

    let Ok(export) = verified else { return false };
    assert!(partial.is_ok_and(|partial| partial.complete), "it verifies, and is not complete");
    assert_eq!(export.records, export.end.sequence - export.head.first + 1);
    true
}

/// Fuzzes the parsing and verification of a checkpoint file.
pub(crate) fn audit_checkpoints(bytes: &[u8]) -> bool {
    Checkpoint::read_all(bytes, node_ca(), NOW).is_ok()
}

/// Fuzzes a receipt file, and the escrow request that a receipt is checked against.
pub fn receipt(bytes: &[u8]) -> bool {
    let wanted = ReceiptExpectations::of_request(bytes);
    let verified = SavedReceipt::read(bytes)
        .and_then(|saved| saved.verify(node_ca().clone(), &ReceiptExpectations::default(), NOW))
        .is_ok();
    verified || wanted.is_ok()
}

/// Fuzzes server responses: an escrow key, a receipt, audit records, a checkpoint or an error.
pub(crate) fn server_answer(bytes: &[u8]) -> bool {
    [
        fuzz_escrow_key(bytes),
        fuzz_receipt(bytes),
        fuzz_records(bytes),
        fuzz_checkpoint(bytes),
        fuzz_refusal(bytes),
    ]
    .contains(&true)
}

fn fuzz_escrow_key(bytes: &[u8]) -> bool {
    let Ok(response) = v1::GetEscrowKeyResponse::decode(bytes) else { return false };
    let Ok(key) = parse_escrow_key(&response) else { return false };
    verifier().verify_escrow_key(&key, &response.signer_chain, &response.signature, NOW).is_ok()
}

fn verifier() -> Arc<StatementVerifier> {
    Arc::new(StatementVerifier::new(CLUSTER, node_ca().clone()))
}

fn fuzz_receipt(bytes: &[u8]) -> bool {
    let Ok(message) = v1::Receipt::decode(bytes) else { return false };
    let Ok(receipt) = Receipt::check(message, &EXPECTED, &verifier(), NOW) else { return false };
    assert_eq!(receipt.fields.sealed_digest, EXPECTED.sealed_digest);

    let file = receipt.to_file().unwrap_or_default();
    let later = receipt.fields.escrowed_at.max(NOW);
    let saved = SavedReceipt::read(file.as_bytes())
        .and_then(|saved| saved.verify(node_ca().clone(), &ReceiptExpectations::default(), later));
    assert!(saved.is_ok(), "it was taken, and does not hold later: {saved:?}");
    true
}

fn fuzz_records(bytes: &[u8]) -> bool {
    let Ok(page) = v1::ListRecordsResponse::decode(bytes) else { return false };

    let mut chain = ChainVerifier::new();
    for record in &page.records {
        if let Err(error) = chain.verify_next(record) {
            assert!(!with_causes(&error).is_empty());
            return false;
        }
    }

    page.head.is_some_and(|head| chain.finish(&head).is_ok())
}

fn fuzz_checkpoint(bytes: &[u8]) -> bool {
    let Ok(message) = v1::AuditCheckpoint::decode(bytes) else { return false };
    let Ok(checkpoint) = Checkpoint::from_message(message) else { return false };
    checkpoint.verify(node_ca(), NOW).is_ok()
}

fn fuzz_refusal(bytes: &[u8]) -> bool {
    let status = Status::with_details(Code::Internal, "", Bytes::copy_from_slice(bytes));
    let refusal = Refusal::from_status(&status);
    assert!(!refusal.to_string().is_empty());
    !refusal.reason.is_empty()
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    super::evidence::seeds()
}

holdfast_core::fuzz_targets! {
    audit_export => audit_export,
    audit_checkpoints => audit_checkpoints,
    receipt => receipt,
    server_answer => server_answer,
}
