//! The file format of the evidence about a device: the signed text, followed by one line of JSON
//! with the signature.

use std::io::Read;

use bytes::Bytes;
use holdfast_core::crypto::{Authority, EvidenceFields, StatementVerifier};
use holdfast_core::domain::{
    AuditPosition, ClusterId, DeviceId, FieldError, NodeId, Timestamp, limits,
};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    EvidenceError, MAX_STATEMENT_BYTES, base64_bytes, check_not_in_future, hex_bytes, read_bounded,
};
use crate::escrow::receipt::parse_hash;

const FORMAT: &str = "holdfast device evidence v1";
const WHAT: &str = "statement about a device";
/// Maximum size of the file in bytes: the text, which fits into one gRPC message, plus the
/// signature line.
const MAX_FILE_BYTES: u64 = limits::MAX_MESSAGE_BYTES as u64 + MAX_STATEMENT_BYTES;

/// The last line of the file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SignatureLine {
    format: String,
    cluster_id: String,
    device_id: String,
    audit_sequence: u64,
    #[serde(with = "hex_bytes")]
    audit_hash: [u8; 32],
    time_ms: u64,
    node_id: u64,
    #[serde(with = "base64_bytes")]
    signature: Bytes,
    #[serde(with = "base64_bytes::list")]
    signer_chain: Vec<Bytes>,
}

/// A text about a device with a node's signature. It is unverified until
/// [`DeviceEvidence::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceEvidence {
    /// The cluster that makes the statement.
    pub cluster: ClusterId,
    /// The device that the text describes.
    pub device: DeviceId,
    /// The statement, in lines that each end with a line feed.
    pub text: String,
    /// The newest audit record that the text takes into account.
    pub head: AuditPosition,
    /// When the text was signed.
    pub time: Timestamp,
    /// The node that signed the text.
    pub node: NodeId,
    signature: Bytes,
    signer_chain: Vec<Bytes>,
}

impl DeviceEvidence {
    /// Creates unverified evidence from a server's response to a request about `device`.
    pub fn from_message(
        device: DeviceId,
        message: v1::GetDeviceEvidenceResponse,
    ) -> Result<Self, FieldError> {
        let head = message.head.ok_or_else(|| FieldError::new("head", "is missing"))?;
        Ok(Self {
            cluster: message.cluster_id.parse()?,
            device,
            text: message.text,
            head: AuditPosition {
                sequence: head.sequence,
                hash: parse_hash(&head.hash, "head.hash")?,
            },
            time: Timestamp::from_millis(message.time_ms),
            node: NodeId::new(message.node_id),
            signature: message.signature,
            signer_chain: message.signer_chain,
        })
    }

    /// Returns the contents of the evidence file.
    pub fn to_file(&self) -> Result<String, serde_json::Error> {
        let line = serde_json::to_string(&SignatureLine {
            format: FORMAT.to_owned(),
            cluster_id: self.cluster.to_string(),
            device_id: self.device.to_string(),
            audit_sequence: self.head.sequence,
            audit_hash: self.head.hash,
            time_ms: self.time.as_millis(),
            node_id: self.node.get(),
            signature: self.signature.clone(),
            signer_chain: self.signer_chain.clone(),
        })?;
        Ok(format!("{}{line}\n", self.text))
    }

    /// Reads an evidence file without verifying it.
    pub fn read(reader: impl Read) -> Result<Self, EvidenceError> {
        let malformed_error = |fault: String| EvidenceError::Malformed { kind: WHAT, fault };
        let bytes = read_bounded(reader, WHAT, MAX_FILE_BYTES)?;
        let file = String::from_utf8(bytes).map_err(|error| malformed_error(error.to_string()))?;

        let (text, line) = file.trim_end().rsplit_once('\n').unwrap_or_default();
        let line: SignatureLine = serde_json::from_str(line).map_err(|error| {
            malformed_error(format!("its last line is not a signature: {error}"))
        })?;
        if line.format != FORMAT {
            return Err(EvidenceError::Format { expected: FORMAT, stated: line.format });
        }

        Ok(Self {
            cluster: line.cluster_id.parse()?,
            device: line.device_id.parse()?,
            text: format!("{text}\n"),
            head: AuditPosition { sequence: line.audit_sequence, hash: line.audit_hash },
            time: Timestamp::from_millis(line.time_ms),
            node: NodeId::new(line.node_id),
            signature: line.signature,
            signer_chain: line.signer_chain,
        })
    }

    /// Verifies that a node of the cluster signed the text, with a certificate from the CA that was
    /// valid at the time of signing.
    pub fn verify(&self, node_ca: &Authority, now: Timestamp) -> Result<(), EvidenceError> {
        check_not_in_future(self.time, now)?;

        let text_sha256 = Sha256::digest(&self.text).into();
        let fields =
            EvidenceFields { device: self.device, text_sha256, head: self.head, time: self.time };
        StatementVerifier::new(self.cluster, node_ca.clone())
            .verify_evidence(&fields, self.node, &self.signer_chain, &self.signature)
            .map_err(|source| EvidenceError::Signature { node: self.node, source })
    }
}
