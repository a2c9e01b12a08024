//! Receipts: signed evidence that a quorum has stored an encrypted key on disk.

use holdfast_core::crypto::{CertificateError, ReceiptFields, StatementVerifier, chain_not_before};
use holdfast_core::domain::{
    ClusterId, DeviceId, Epoch, FieldError, KeyVersion, NodeId, ProtectorId, Sealed, Timestamp,
    VolumeId, limits, sealed_digest,
};
use holdfast_proto::v1;

use crate::error::ClientError;

/// Maximum total size of a receipt's certificates, in bytes. A larger receipt could exceed the size
/// limit that applies when its file is read back.
const MAX_CHAIN_BYTES: usize = 32 * 1024;

/// The values that a receipt must contain to match an escrow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExpectedReceipt {
    pub(crate) cluster: ClusterId,
    pub(crate) device: DeviceId,
    pub(crate) volume: VolumeId,
    pub(crate) protector: ProtectorId,
    pub(crate) version: KeyVersion,
    pub(crate) sealed_digest: [u8; 32],
}

impl ExpectedReceipt {
    /// Extracts from a receipt the values that identify its escrow, for comparison with a
    /// request's.
    pub(crate) const fn of_receipt(receipt: &Receipt) -> Self {
        Self::from_fields(receipt.cluster, &receipt.fields)
    }

    const fn from_fields(cluster: ClusterId, fields: &ReceiptFields) -> Self {
        Self {
            cluster,
            device: fields.device,
            volume: fields.volume,
            protector: fields.protector,
            version: fields.version,
            sealed_digest: fields.sealed_digest,
        }
    }

    /// Returns the values that the receipt for an escrow request must contain.
    pub(crate) fn of_request(
        cluster: ClusterId,
        request: &v1::EscrowRecoveryKeyRequest,
    ) -> Result<Self, FieldError> {
        let key = request
            .sealed_key
            .as_ref()
            .ok_or_else(|| FieldError::new("sealed_key", "is missing"))?;
        let key = parse_sealed("sealed_key", key, limits::MAX_SEALED_KEY_BYTES)?;
        let package = request
            .sealed_key_package
            .as_ref()
            .map(|part| parse_sealed("sealed_key_package", part, limits::MAX_SEALED_PACKAGE_BYTES))
            .transpose()?;

        Ok(Self {
            cluster,
            device: request.device_id.parse()?,
            volume: request.volume_id.parse()?,
            protector: request.protector_id.parse()?,
            version: KeyVersion::new(request.expected_version)
                .next()
                .ok_or_else(|| FieldError::new("expected_version", "is the last"))?,
            sealed_digest: sealed_digest(&key, package.as_ref()),
        })
    }
}

fn parse_sealed(
    field: &'static str,
    message: &v1::SealedKey,
    max_bytes: usize,
) -> Result<Sealed, FieldError> {
    let epoch = Epoch::new(message.epoch);
    let ciphertext = message.ciphertext.clone();
    Sealed::new(field, epoch, message.encapsulated_key.clone(), ciphertext, max_bytes)
}

/// A verified escrow receipt: evidence, signed by a node of the cluster, that a quorum has stored
/// the encrypted key.
#[derive(Debug, Clone, PartialEq)]
pub struct Receipt {
    pub cluster: ClusterId,
    /// The receipt's signed fields: which key was stored, at which Raft and audit log positions,
    /// and when.
    pub fields: ReceiptFields,
    /// The node that signed the receipt.
    pub node: NodeId,
    /// The receipt as received, to be kept as evidence.
    pub message: v1::Receipt,
}

impl Receipt {
    /// Checks a receipt against the request, then verifies its signature and chain. A receipt
    /// accepted here must also verify years later from its file (see `evidence`). The server
    /// chooses the certificates and the timestamp, so both are checked here in a way that ensures
    /// this.
    pub(crate) fn check(
        message: v1::Receipt,
        expected: &ExpectedReceipt,
        verifier: &StatementVerifier,
        now: Timestamp,
    ) -> Result<Self, ClientError> {
        let receipt_error = |error: FieldError| ClientError::Receipt(error.to_string());
        let fields = parse_fields(&message).map_err(receipt_error)?;
        let cluster: ClusterId = message.cluster_id.parse().map_err(receipt_error)?;

        let mut stated = ExpectedReceipt::from_fields(cluster, &fields);
        // If a device sends a foreign key again, the servers keep the first copy and return the
        // first copy's receipt. Its version, volume and digest may differ from this request's, so
        // they are not compared. This is safe because BitLocker cannot change the password of a key
        // id, so every copy has the same plaintext.
        if expected.version.is_foreign() && stated.version.is_foreign() {
            stated.version = expected.version;
            stated.volume = expected.volume;
            stated.sealed_digest = expected.sealed_digest;
        }
        if let Some(field) = first_difference(&stated, expected) {
            return Err(ClientError::Receipt(format!("it is for another {field}")));
        }

        let node = NodeId::new(message.node_id);
        let chain = &message.signer_chain;
        if chain.iter().map(bytes::Bytes::len).sum::<usize>() > MAX_CHAIN_BYTES {
            return Err(ClientError::Receipt("it has too many certificates".to_owned()));
        }

        // Every certificate in the chain must already be valid, including any that the signature
        // does not need.
        let not_before =
            chain_not_before(chain).map_err(|error| ClientError::Receipt(error.to_string()))?;
        if not_before > now {
            return Err(ClientError::Receipt(CertificateError::NotYetValid.to_string()));
        }

        let verify_at = |time| {
            verifier
                .verify_receipt(&fields, node, chain, &message.signature, time)
                .map_err(|error| ClientError::Receipt(error.to_string()))
        };
        verify_at(now)?;

        // If the receipt is dated in the future, the certificates must also be valid at that time,
        // so that the receipt still verifies later.
        if fields.escrowed_at > now {
            verify_at(fields.escrowed_at)?;
        }

        Ok(Self { cluster, fields, node, message })
    }
}

fn first_difference(stated: &ExpectedReceipt, expected: &ExpectedReceipt) -> Option<&'static str> {
    let checks = [
        (stated.cluster == expected.cluster, "cluster"),
        (stated.device == expected.device, "device"),
        (stated.volume == expected.volume, "volume"),
        (stated.protector == expected.protector, "key id"),
        (stated.version == expected.version, "version"),
        (stated.sealed_digest == expected.sealed_digest, "sealed key"),
    ];
    checks.into_iter().find(|(same, _)| !same).map(|(_, field)| field)
}

/// Parses the fields of a receipt. They are untrusted until the signature is verified.
pub(crate) fn parse_fields(message: &v1::Receipt) -> Result<ReceiptFields, FieldError> {
    let missing_field_error = |name: &'static str| FieldError::new(name, "is missing");
    let position = message.position.as_ref().ok_or_else(|| missing_field_error("position"))?;
    let head = message.audit_head.as_ref().ok_or_else(|| missing_field_error("audit_head"))?;

    Ok(ReceiptFields {
        device: message.device_id.parse()?,
        volume: message.volume_id.parse()?,
        protector: message.protector_id.parse()?,
        version: KeyVersion::new(message.version),
        sealed_digest: parse_hash(&message.sealed_digest, "sealed_digest")?,
        term: position.term,
        index: position.index,
        audit_sequence: head.sequence,
        audit_hash: parse_hash(&head.hash, "audit_head.hash")?,
        escrowed_at: Timestamp::from_millis(message.escrowed_at_ms),
    })
}

/// Parses a 32-byte digest or hash field.
pub(crate) fn parse_hash(bytes: &[u8], name: &'static str) -> Result<[u8; 32], FieldError> {
    bytes.try_into().map_err(|_| FieldError::new(name, "must have 32 bytes"))
}
