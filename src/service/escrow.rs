//! Escrow: agents submit encrypted recovery keys and receive signed receipts.

pub(crate) mod import;
mod receipts;

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::Permit;
use holdfast_core::crypto::{EscrowPublicKey, NodeSigner, ReceiptFields};
use holdfast_core::domain::{ClusterId, NodeId, RequestId};
use holdfast_state::{Accepted, CommandBody, Escrow, ReceiptBody, query};
use tokio::sync::watch;

use super::{Context, Sealing, ServiceError};
use import::ImportThrottle;
use receipts::{ReceiptBatchSigner, ReceiptSignature};

/// The escrow public key, with the signature that binds it to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedEscrowKey {
    pub key: EscrowPublicKey,
    /// The escrow signer's signature over the escrow public key.
    pub signature: Bytes,
    /// The escrow signer's certificate chain in DER, leaf first.
    pub signer_chain: Vec<Bytes>,
}

/// A receipt for an escrowed recovery key, signed by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedReceipt {
    pub cluster: ClusterId,
    /// The receipt's contents: which key was stored, when, and at which log and audit positions.
    pub body: ReceiptBody,
    /// The node that signed the receipt.
    pub node: NodeId,
    pub signature: Bytes,
    /// The signing node's certificate chain in DER, leaf first.
    pub signer_chain: Vec<Bytes>,
}

/// The service through which agents escrow recovery keys and users import them.
pub struct EscrowService {
    pub(super) context: Arc<Context>,
    pub(super) sealing: Arc<Sealing>,
    pub(super) import_throttle: tokio::sync::Mutex<ImportThrottle>,
    receipts: ReceiptBatchSigner,
}

impl EscrowService {
    /// Creates the escrow service. `signer` provides the node's current key for signing receipts.
    pub fn new(
        context: Arc<Context>,
        sealing: Arc<Sealing>,
        signer: watch::Receiver<Arc<NodeSigner>>,
    ) -> Self {
        Self {
            context,
            sealing,
            import_throttle: Default::default(),
            receipts: ReceiptBatchSigner::new(signer),
        }
    }

    /// Returns the newest escrow key from the local state. The key is signed, so a stale read is
    /// harmless. An unsealed node only returns a key whose private half it has decrypted. A sealed
    /// node cannot test that, and relies on the test that the epoch's creator made before storing
    /// the epoch.
    pub fn escrow_key(&self, _: &Permit) -> Result<SignedEscrowKey, ServiceError> {
        let keyring = query::keyring(self.context.consensus().state_store())?
            .ok_or(ServiceError::NotInitialised)?;

        let newest_unlocked = self.sealing.newest_unlocked_epoch();
        let epoch = keyring
            .epochs
            .iter()
            .rfind(|record| newest_unlocked.is_none_or(|newest| record.epoch <= newest))
            .ok_or(ServiceError::NotInitialised)?;

        Ok(SignedEscrowKey {
            key: EscrowPublicKey {
                cluster: keyring.cluster,
                epoch: epoch.epoch,
                key: epoch.public_key.clone(),
            },
            signature: epoch.signature.clone(),
            signer_chain: keyring.signer.chain,
        })
    }

    /// Stores an encrypted recovery key, and returns a signed receipt once a majority has it on
    /// disk.
    pub async fn escrow(
        &self,
        permit: &Permit,
        request_id: RequestId,
        escrow: Escrow,
    ) -> Result<SignedReceipt, ServiceError> {
        if permit.device() != Some(escrow.device) {
            return Err(ServiceError::Unexpected("the permit is for another device"));
        }

        let answer = self.context.propose(permit, request_id, CommandBody::Escrow(escrow)).await?;
        let Accepted::Escrowed(body) = answer.accepted else {
            return Err(ServiceError::Unexpected("wrong result type for an escrow command"));
        };

        let receipt_fields = ReceiptFields {
            device: body.device,
            volume: body.volume,
            protector: body.protector,
            version: body.version,
            sealed_digest: body.sealed_digest,
            term: body.position.term,
            index: body.position.index,
            audit_sequence: body.audit.sequence,
            audit_hash: body.audit.hash,
            escrowed_at: body.escrowed_at,
        };
        let ReceiptSignature { signature, signer } = self
            .receipts
            .sign(receipt_fields)
            .await
            .ok_or(ServiceError::Unexpected("a receipt can't be signed"))?;

        Ok(SignedReceipt {
            cluster: self.context.cluster(),
            signature,
            node: signer.node(),
            signer_chain: signer.chain().to_vec(),
            body,
        })
    }
}
