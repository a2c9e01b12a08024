//! The checkpoint file format. A checkpoint is a head of the audit log, signed by a node. A file
//! holds one checkpoint per line.

use std::io::BufRead;

use bytes::Bytes;
use holdfast_core::crypto::{Authority, CheckpointFields, StatementVerifier};
use holdfast_core::domain::{AuditPosition, ClusterId, FieldError, NodeId, Timestamp};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use super::lines::Lines;
use super::{EvidenceError, base64_bytes, check_not_in_future, hex_bytes};
use crate::escrow::receipt::parse_hash;

const FORMAT: &str = "holdfast audit checkpoint v1";
const WHAT: &str = "checkpoint";

/// The JSON form of an audit checkpoint: one line of a checkpoint file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckpointLine {
    format: String,
    cluster_id: String,
    sequence: u64,
    #[serde(with = "hex_bytes")]
    hash: [u8; 32],
    term: u64,
    index: u64,
    time_ms: u64,
    node_id: u64,
    #[serde(with = "base64_bytes")]
    signature: Bytes,
    #[serde(with = "base64_bytes::list")]
    signer_chain: Vec<Bytes>,
}

/// A head of the audit log with a node's signature. It is unverified until [`Checkpoint::verify`]
/// succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    pub cluster: ClusterId,
    /// The checkpoint's signed fields: the audit log's head, the Raft log position and the time.
    pub fields: CheckpointFields,
    /// The node that signed the checkpoint.
    pub node: NodeId,
    pub signature: Bytes,
    /// The signing node's certificate followed by its issuers, in DER.
    pub signer_chain: Vec<Bytes>,
}

impl Checkpoint {
    /// Creates an unverified audit checkpoint from the protobuf message in a server's response.
    pub fn from_message(message: v1::AuditCheckpoint) -> Result<Self, FieldError> {
        let missing_field_error = |name: &'static str| FieldError::new(name, "is missing");
        let head = message.head.ok_or_else(|| missing_field_error("checkpoint.head"))?;
        let position =
            message.position.ok_or_else(|| missing_field_error("checkpoint.position"))?;

        Ok(Self {
            cluster: message.cluster_id.parse()?,
            fields: CheckpointFields {
                head: AuditPosition {
                    sequence: head.sequence,
                    hash: parse_hash(&head.hash, "checkpoint.head.hash")?,
                },
                term: position.term,
                index: position.index,
                time: Timestamp::from_millis(message.time_ms),
            },
            node: NodeId::new(message.node_id),
            signature: message.signature,
            signer_chain: message.signer_chain,
        })
    }

    /// Returns the checkpoint as one line of JSON, including the trailing newline.
    pub fn to_line(&self) -> Result<String, serde_json::Error> {
        let line = CheckpointLine {
            format: FORMAT.to_owned(),
            cluster_id: self.cluster.to_string(),
            sequence: self.fields.head.sequence,
            hash: self.fields.head.hash,
            term: self.fields.term,
            index: self.fields.index,
            time_ms: self.fields.time.as_millis(),
            node_id: self.node.get(),
            signature: self.signature.clone(),
            signer_chain: self.signer_chain.clone(),
        };
        Ok(serde_json::to_string(&line)? + "\n")
    }

    /// Parses an unverified audit checkpoint from one line of JSON, given without its newline.
    pub fn from_line(line: &[u8]) -> Result<Self, EvidenceError> {
        let line: CheckpointLine = serde_json::from_slice(line)
            .map_err(|error| EvidenceError::Malformed { kind: WHAT, fault: error.to_string() })?;
        if line.format != FORMAT {
            return Err(EvidenceError::Format { expected: FORMAT, stated: line.format });
        }

        Ok(Self {
            cluster: line.cluster_id.parse()?,
            fields: CheckpointFields {
                head: AuditPosition { sequence: line.sequence, hash: line.hash },
                term: line.term,
                index: line.index,
                time: Timestamp::from_millis(line.time_ms),
            },
            node: NodeId::new(line.node_id),
            signature: line.signature,
            signer_chain: line.signer_chain,
        })
    }

    /// Verifies that a node of the checkpoint's cluster signed it, with a certificate from the CA
    /// that was valid at the time of signing.
    pub fn verify(&self, node_ca: &Authority, now: Timestamp) -> Result<(), EvidenceError> {
        check_not_in_future(self.fields.time, now)?;

        let verifier = StatementVerifier::new(self.cluster, node_ca.clone());
        let chain = &self.signer_chain;
        let time = self.fields.time;
        verifier
            .verify_checkpoint(&self.fields, self.node, chain, &self.signature, time)
            .map_err(|source| EvidenceError::Signature { node: self.node, source })
    }

    /// Reads a file with one checkpoint per line, and verifies all of them.
    ///
    /// # Errors
    /// The error names the line and the check that failed. An empty file is also an error.
    pub fn read_all(
        reader: impl BufRead,
        node_ca: &Authority,
        now: Timestamp,
    ) -> Result<Vec<Self>, EvidenceError> {
        let mut lines = Lines::new(reader);
        let mut checkpoints = Vec::new();
        while let Some(line) = lines.next_line()? {
            let at_line = |error: EvidenceError| error.at_line(line.number);
            let checkpoint = line.complete_text().and_then(Self::from_line).map_err(at_line)?;
            checkpoint.verify(node_ca, now).map_err(at_line)?;
            checkpoints.push(checkpoint);
        }

        if checkpoints.is_empty() {
            return Err(EvidenceError::Malformed { kind: WHAT, fault: "it is empty".to_owned() });
        }

        Ok(checkpoints)
    }
}
