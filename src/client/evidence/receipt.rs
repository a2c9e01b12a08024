//! The receipt file format, and offline verification of a receipt years later.

use std::io::Read;

use bytes::Bytes;
use holdfast_core::crypto::{
    Authority, CryptoError, Leaf, ReceiptFields, StatementVerifier, chain_not_before,
};
use holdfast_core::domain::{
    ClusterId, DeviceId, KeyVersion, NodeId, ProtectorId, Timestamp, VolumeId, limits,
};
use holdfast_proto::v1;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::{
    EvidenceError, base64_bytes, check_not_in_future, hex_bytes, read_bounded, read_statement,
};
use crate::Receipt;
use crate::escrow::receipt::{ExpectedReceipt, parse_fields};

const FORMAT: &str = "holdfast receipt v1";
const WHAT: &str = "receipt";

/// The JSON form of an escrow receipt, as stored in a receipt file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReceiptFile {
    format: String,
    cluster_id: String,
    device_id: String,
    volume_id: String,
    protector_id: String,
    version: u32,
    #[serde(with = "hex_bytes")]
    sealed_digest: [u8; 32],
    term: u64,
    index: u64,
    audit_sequence: u64,
    #[serde(with = "hex_bytes")]
    audit_hash: [u8; 32],
    escrowed_at_ms: u64,
    node_id: u64,
    #[serde(with = "base64_bytes")]
    signature: Bytes,
    #[serde(with = "base64_bytes::list")]
    signer_chain: Vec<Bytes>,
}

impl ReceiptFile {
    fn of(receipt: &Receipt) -> Self {
        let fields = &receipt.fields;
        Self {
            format: FORMAT.to_owned(),
            cluster_id: receipt.cluster.to_string(),
            device_id: fields.device.to_string(),
            volume_id: fields.volume.to_string(),
            protector_id: fields.protector.to_string(),
            version: fields.version.get(),
            sealed_digest: fields.sealed_digest,
            term: fields.term,
            index: fields.index,
            audit_sequence: fields.audit_sequence,
            audit_hash: fields.audit_hash,
            escrowed_at_ms: fields.escrowed_at.as_millis(),
            node_id: receipt.node.get(),
            signature: receipt.message.signature.clone(),
            signer_chain: receipt.message.signer_chain.clone(),
        }
    }

    fn into_message(self) -> v1::Receipt {
        v1::Receipt {
            cluster_id: self.cluster_id,
            device_id: self.device_id,
            volume_id: self.volume_id,
            protector_id: self.protector_id,
            version: self.version,
            sealed_digest: Bytes::copy_from_slice(&self.sealed_digest),
            position: Some(v1::LogPosition { term: self.term, index: self.index }),
            audit_head: Some(v1::AuditHead {
                sequence: self.audit_sequence,
                hash: Bytes::copy_from_slice(&self.audit_hash),
            }),
            escrowed_at_ms: self.escrowed_at_ms,
            node_id: self.node_id,
            signature: self.signature,
            signer_chain: self.signer_chain,
        }
    }
}

impl Receipt {
    /// Returns the contents of the receipt file: everything needed for verification except the
    /// pinned CA.
    pub fn to_file(&self) -> Result<String, serde_json::Error> {
        serde_json::to_string_pretty(&ReceiptFile::of(self)).map(|text| text + "\n")
    }
}

/// The values that a saved escrow receipt must contain to pass verification. A field that is `None`
/// matches any value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReceiptExpectations {
    pub cluster: Option<ClusterId>,
    /// The device that the receipt must name; `None` accepts any.
    pub device: Option<DeviceId>,
    /// The volume that the receipt must name; `None` accepts any.
    pub volume: Option<VolumeId>,
    pub protector: Option<ProtectorId>,
    /// The key version that the receipt must state; `None` accepts any.
    pub version: Option<KeyVersion>,
    /// The digest of the encrypted key and key package that the receipt must state; `None` accepts
    /// any.
    pub sealed_digest: Option<[u8; 32]>,
}

impl ReceiptExpectations {
    /// Derives the values that a receipt must contain from an encoded `EscrowRecoveryKeyRequest`,
    /// which an agent keeps until it has the receipt.
    pub fn of_request(reader: impl Read) -> Result<Self, EvidenceError> {
        const WHAT: &str = "sealed escrow request";
        let max_bytes = limits::MAX_MESSAGE_BYTES as u64;
        let bytes = read_bounded(reader, WHAT, max_bytes)?;
        let request = v1::EscrowRecoveryKeyRequest::decode(bytes.as_slice())
            .map_err(|error| EvidenceError::Malformed { kind: WHAT, fault: error.to_string() })?;

        // The request does not name its cluster, so pass a placeholder. It is not part of the
        // result.
        let cluster = ClusterId::from_bytes([0; 16]);
        let expected = ExpectedReceipt::of_request(cluster, &request)?;
        Ok(Self {
            cluster: None,
            device: Some(expected.device),
            volume: Some(expected.volume),
            protector: Some(expected.protector),
            version: Some(expected.version),
            sealed_digest: Some(expected.sealed_digest),
        })
    }

    /// Compares a receipt's fields with the expected values, and returns an error for the first
    /// mismatch.
    fn compare(&self, fields: &ReceiptFields) -> Result<(), EvidenceError> {
        fn check_equal<T: PartialEq>(
            field: &'static str,
            stated: &T,
            expected: Option<&T>,
            show: impl Fn(&T) -> String,
        ) -> Result<(), EvidenceError> {
            match expected {
                Some(expected) if expected != stated => Err(EvidenceError::Mismatch {
                    field,
                    stated: show(stated),
                    expected: show(expected),
                }),
                Some(_) | None => Ok(()),
            }
        }

        check_equal("device", &fields.device, self.device.as_ref(), ToString::to_string)?;
        check_equal("volume", &fields.volume, self.volume.as_ref(), ToString::to_string)?;
        check_equal("key id", &fields.protector, self.protector.as_ref(), ToString::to_string)?;
        check_equal("version", &fields.version, self.version.as_ref(), |version| {
            version.get().to_string()
        })?;
        let digest = self.sealed_digest.as_ref();
        check_equal("sealed digest", &fields.sealed_digest, digest, |digest| hex::encode(digest))
    }
}

/// A receipt that was read from a file and has not been verified yet.
#[derive(Debug, Clone, PartialEq)]
pub struct SavedReceipt {
    cluster: ClusterId,
    fields: ReceiptFields,
    message: v1::Receipt,
}

/// The result of verifying a receipt file: the receipt and its signer's certificate.
#[derive(Debug, Clone, PartialEq)]
pub struct VerifiedReceipt {
    pub receipt: Receipt,
    /// The certificate that the receipt was signed with.
    pub signer: Leaf,
}

impl SavedReceipt {
    /// Reads and parses a receipt file, without verifying the receipt.
    pub fn read(reader: impl Read) -> Result<Self, EvidenceError> {
        let text = read_statement(reader, WHAT)?;
        let file: ReceiptFile = serde_json::from_str(&text)
            .map_err(|error| EvidenceError::Malformed { kind: WHAT, fault: error.to_string() })?;
        if file.format != FORMAT {
            return Err(EvidenceError::Format { expected: FORMAT, stated: file.format });
        }

        let cluster = file.cluster_id.parse()?;
        let message = file.into_message();
        Ok(Self { cluster, fields: parse_fields(&message)?, message })
    }

    /// Verifies that the receipt has the expected values, and that a node of the cluster signed it
    /// with a certificate from the CA that was valid at the time of the escrow or became valid
    /// later.
    ///
    /// A certificate is newer than the escrow if the receipt was reissued by a node that renewed
    /// its certificate, or joined the cluster, after the escrow. Verification cannot tell whether
    /// the signer already held its key at the time of the escrow. A certificate that expired before
    /// the escrow is rejected. A certificate that expired after the escrow is accepted.
    pub fn verify(
        self,
        node_ca: Authority,
        wanted: &ReceiptExpectations,
        now: Timestamp,
    ) -> Result<VerifiedReceipt, EvidenceError> {
        let Self { cluster, fields: facts, message } = self;
        if let Some(expected) = wanted.cluster.filter(|expected| *expected != cluster) {
            return Err(EvidenceError::Cluster { stated: cluster, expected });
        }
        wanted.compare(&facts)?;

        let node = NodeId::new(message.node_id);
        let signature_error = |source: CryptoError| EvidenceError::Signature { node, source };
        let not_before = chain_not_before(&message.signer_chain)
            .map_err(|error| signature_error(error.into()))?;
        let signed_at = facts.escrowed_at.max(not_before);
        check_not_in_future(signed_at, now)?;

        StatementVerifier::new(cluster, node_ca)
            .verify_receipt(&facts, node, &message.signer_chain, &message.signature, signed_at)
            .map_err(signature_error)?;

        let first = message.signer_chain.first().map(Bytes::as_ref).unwrap_or_default();
        let signer = Leaf::read(first).map_err(|error| signature_error(error.into()))?;
        Ok(VerifiedReceipt { receipt: Receipt { cluster, fields: facts, node, message }, signer })
    }
}
