//! The byte layouts of signed statements. `docs/reference/formats-sealing.md` and
//! `docs/reference/formats-evidence.md` document them.
//!
//! Each statement begins with its own zero-terminated label, and the length of every field is fixed
//! or follows from an earlier field, so no statement can be mistaken for another.

use crate::domain::{
    AuditPosition, ClusterId, DeviceId, KeyVersion, NodeId, ProtectorId, Timestamp, VolumeId,
};

use super::EscrowPublicKey;

const ESCROW_KEY: &[u8] = b"holdfast escrow key v1\0";
const RECEIPT: &[u8] = b"holdfast receipt v1\0";
const RECEIPT_BATCH: &[u8] = b"holdfast receipt batch v1\0";
const CHECKPOINT: &[u8] = b"holdfast audit checkpoint v1\0";
const DEVICE_EVIDENCE: &[u8] = b"holdfast device evidence v1\0";

// Total length in bytes of the fields that follow the label in each statement.
const RECEIPT_FIELDS_BYTES: usize = 172;
const CHECKPOINT_FIELDS_BYTES: usize = 88;
const EVIDENCE_FIELDS_BYTES: usize = 120;

/// The signed fields of a receipt, by which a node attests that the cluster stores an escrowed key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiptFields {
    /// Device that escrowed the key.
    pub device: DeviceId,
    /// Volume that the key unlocks.
    pub volume: VolumeId,
    pub protector: ProtectorId,
    /// The version assigned to the key.
    pub version: KeyVersion,
    /// SHA-256 of the encrypted bytes as first received; see [`crate::domain::sealed_digest`].
    pub sealed_digest: [u8; 32],
    /// Term of the Raft log entry that stored the key.
    pub term: u64,
    /// Index of the Raft log entry that stored the key.
    pub index: u64,
    /// Sequence number of the audit record for the escrow of the key.
    pub audit_sequence: u64,
    /// Hash of the audit record for the escrow of the key.
    pub audit_hash: [u8; 32],
    /// Time at which the key was stored.
    pub escrowed_at: Timestamp,
}

/// The signed fields of a checkpoint: the head of the audit log on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointFields {
    /// Sequence number and hash of the newest audit record.
    pub head: AuditPosition,
    /// Term of the last Raft log entry that the node had applied when it signed the checkpoint.
    pub term: u64,
    /// Index of the last Raft log entry that the node had applied when it signed the checkpoint.
    pub index: u64,
    /// Time at which the checkpoint was signed, by the signing node's clock.
    pub time: Timestamp,
}

/// The signed fields of the evidence about a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvidenceFields {
    /// The device that the text describes.
    pub device: DeviceId,
    /// SHA-256 of the text that describes the device.
    pub text_sha256: [u8; 32],
    /// The newest audit record that the text takes into account.
    pub head: AuditPosition,
    /// Time at which the evidence was signed, by the signing node's clock.
    pub time: Timestamp,
}

/// Returns the statement by which the escrow signer attests the cipher suite and the public key of
/// a cluster's epoch.
pub fn escrow_key_statement(key: &EscrowPublicKey) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend_from_slice(ESCROW_KEY);
    bytes.extend_from_slice(key.cluster.as_bytes());
    bytes.extend_from_slice(&key.epoch.get().to_be_bytes());
    bytes.extend_from_slice(&key.key.suite().kem_id().to_be_bytes());
    bytes.extend_from_slice(key.key.bytes());
    bytes
}

/// Returns the statement by which a node attests that the cluster stores a key.
pub fn receipt_statement(cluster: ClusterId, fields: &ReceiptFields, node: NodeId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(RECEIPT.len().saturating_add(RECEIPT_FIELDS_BYTES));
    bytes.extend_from_slice(RECEIPT);
    bytes.extend_from_slice(cluster.as_bytes());
    bytes.extend_from_slice(fields.device.as_bytes());
    bytes.extend_from_slice(fields.volume.as_bytes());
    bytes.extend_from_slice(fields.protector.as_bytes());
    bytes.extend_from_slice(&fields.version.get().to_be_bytes());
    bytes.extend_from_slice(&fields.sealed_digest);
    bytes.extend_from_slice(&fields.term.to_be_bytes());
    bytes.extend_from_slice(&fields.index.to_be_bytes());
    bytes.extend_from_slice(&fields.audit_sequence.to_be_bytes());
    bytes.extend_from_slice(&fields.audit_hash);
    bytes.extend_from_slice(&fields.escrowed_at.as_millis().to_be_bytes());
    bytes.extend_from_slice(&node.get().to_be_bytes());
    bytes
}

/// Returns the statement that a node signs instead of several [`receipt_statement`]s, given the
/// SHA-256 of each in any order.
pub fn receipt_batch_statement(hashes: &[[u8; 32]]) -> Vec<u8> {
    let mut hashes = hashes.to_vec();
    hashes.sort_unstable();
    [RECEIPT_BATCH, hashes.as_flattened()].concat()
}

/// Returns the statement by which a node attests the head of the audit log.
pub fn checkpoint_statement(
    cluster: ClusterId,
    fields: &CheckpointFields,
    node: NodeId,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(CHECKPOINT.len().saturating_add(CHECKPOINT_FIELDS_BYTES));
    bytes.extend_from_slice(CHECKPOINT);
    bytes.extend_from_slice(cluster.as_bytes());
    bytes.extend_from_slice(&fields.head.sequence.to_be_bytes());
    bytes.extend_from_slice(&fields.head.hash);
    bytes.extend_from_slice(&fields.term.to_be_bytes());
    bytes.extend_from_slice(&fields.index.to_be_bytes());
    bytes.extend_from_slice(&fields.time.as_millis().to_be_bytes());
    bytes.extend_from_slice(&node.get().to_be_bytes());
    bytes
}

/// Returns the statement by which a node attests a text about a device.
pub fn evidence_statement(cluster: ClusterId, fields: &EvidenceFields, node: NodeId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(DEVICE_EVIDENCE.len().saturating_add(EVIDENCE_FIELDS_BYTES));
    bytes.extend_from_slice(DEVICE_EVIDENCE);
    bytes.extend_from_slice(cluster.as_bytes());
    bytes.extend_from_slice(fields.device.as_bytes());
    bytes.extend_from_slice(&fields.text_sha256);
    bytes.extend_from_slice(&fields.head.sequence.to_be_bytes());
    bytes.extend_from_slice(&fields.head.hash);
    bytes.extend_from_slice(&fields.time.as_millis().to_be_bytes());
    bytes.extend_from_slice(&node.get().to_be_bytes());
    bytes
}
