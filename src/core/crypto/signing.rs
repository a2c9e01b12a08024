//! Signatures over statements: a node signs receipts and checkpoints, and the recipient verifies
//! them.
//!
//! A signature is valid only if its certificate chains to the cluster's node CA and names exactly
//! the identity that may sign that kind of statement.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _,
    UnparsedPublicKey,
};
use bytes::Bytes;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::domain::{Actor, ClusterId, NodeId, Timestamp};
use crate::hash::sha256;

use super::certificate::{Authority, Leaf, Purpose, escrow_signer_uri};
use super::statement::{
    CheckpointFields, EvidenceFields, ReceiptFields, checkpoint_statement, escrow_key_statement,
    evidence_statement, receipt_batch_statement, receipt_statement,
};
use super::{CryptoError, EscrowPublicKey};

/// Maximum number of verified chains that a [`StatementVerifier`] caches. A cluster has only a few
/// nodes.
const MAX_CACHED_CHAINS: usize = 64;
/// Maximum number of receipts per signature that a verifier accepts.
const MAX_VERIFIED_BATCH: usize = 16;
/// Maximum number of receipts per signature when signing. Each receipt carries the hashes of the
/// others in its batch, so a larger batch would push a response past 1,024 bytes. From that size
/// on, h2 sends each response separately, which costs as much as a signature.
const SIGNING_BATCH_SIZE: usize = 5;

/// An ECDSA key pair that signs statements, with its parsed certificate.
pub(super) struct Signer {
    pair: EcdsaKeyPair,
    leaf: Leaf,
}

impl Signer {
    /// Creates a signer from a certificate chain (DER, leaf first) and the leaf's private key (PKCS
    /// #8, DER).
    pub(super) fn new(chain: &[Bytes], private_key: &[u8]) -> Result<Self, CryptoError> {
        let first = chain.first().ok_or(super::CertificateError::Missing)?;
        let leaf = Leaf::read(first)?;
        Ok(Self { pair: parse_matching_key_pair(&leaf, private_key)?, leaf })
    }

    pub(super) fn expect_uri(&self, expected: &str) -> Result<(), CryptoError> {
        expect_uri(&self.leaf, expected)
    }

    /// Signs a statement. Signing is randomised: two signatures of one statement differ, and both
    /// are valid.
    pub(super) fn sign(&self, statement: &[u8]) -> Result<Bytes, CryptoError> {
        let signature = self
            .pair
            .sign(&SystemRandom::new(), statement)
            .map_err(|_| CryptoError::Library("signing"))?;
        Ok(Bytes::copy_from_slice(signature.as_ref()))
    }
}

/// Parses a private key (PKCS #8, DER) and checks that it matches the certificate.
fn parse_matching_key_pair(leaf: &Leaf, private_key: &[u8]) -> Result<EcdsaKeyPair, CryptoError> {
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, private_key)
        .map_err(|_| CryptoError::BadPrivateKey)?;
    let keys_match = pair.public_key().as_ref() == leaf.public_key;
    if keys_match { Ok(pair) } else { Err(CryptoError::KeyMismatch) }
}

/// Checks that a private key (PKCS #8, DER) matches a certificate.
pub fn check_pair(leaf: &Leaf, private_key: &[u8]) -> Result<(), CryptoError> {
    parse_matching_key_pair(leaf, private_key)?;
    Ok(())
}

/// A signer of receipts, checkpoints and evidence that uses a node's own key.
pub struct NodeSigner {
    cluster: ClusterId,
    node: NodeId,
    chain: Vec<Bytes>,
    signer: Signer,
}

impl NodeSigner {
    /// Creates a signer from the node's certificate chain (DER, leaf first) and its private key
    /// (PKCS #8, DER).
    ///
    /// # Errors
    /// Fails if the key is not a P-256 key or does not match the certificate, or if the certificate
    /// is not this node's.
    pub fn new(
        cluster: ClusterId,
        node: NodeId,
        chain: Vec<Bytes>,
        private_key: &[u8],
    ) -> Result<Self, CryptoError> {
        let signer = Signer::new(&chain, private_key)?;
        signer.expect_uri(&Actor::Node(node).spiffe_uri(cluster))?;
        Ok(Self { cluster, node, chain, signer })
    }

    /// Returns the node's certificate chain in DER, leaf first.
    pub fn chain(&self) -> &[Bytes] {
        &self.chain
    }

    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Signs a single receipt. The signature has 64 bytes.
    pub fn sign_receipt(&self, fields: &ReceiptFields) -> Result<Bytes, CryptoError> {
        self.signer.sign(&receipt_statement(self.cluster, fields, self.node))
    }

    /// Signs receipts in batches and returns one signature per receipt, in order. The receipts of a
    /// batch share the first 64 bytes, which are followed by the hashes of the batch's other
    /// receipts.
    pub fn sign_receipts(&self, receipts: &[ReceiptFields]) -> Result<Vec<Bytes>, CryptoError> {
        let mut signatures = Vec::with_capacity(receipts.len());
        for batch in receipts.chunks(SIGNING_BATCH_SIZE) {
            if let [receipt] = batch {
                let signature = self.sign_receipt(receipt)?;
                signatures.push(signature);
                continue;
            }

            let hashes: Vec<[u8; 32]> = batch
                .iter()
                .map(|fields| sha256(&receipt_statement(self.cluster, fields, self.node)))
                .collect();
            let shared = self.signer.sign(&receipt_batch_statement(&hashes))?;

            for index in 0..hashes.len() {
                let (before, rest) = hashes.split_at(index);

                // `rest` is never empty, because `index` is less than the number of hashes.
                let after = rest.get(1..).unwrap_or_default();
                let signature = [&shared, before.as_flattened(), after.as_flattened()].concat();
                signatures.push(Bytes::from(signature));
            }
        }

        Ok(signatures)
    }

    /// Signs a checkpoint. The signature has 64 bytes.
    pub fn sign_checkpoint(&self, fields: &CheckpointFields) -> Result<Bytes, CryptoError> {
        self.signer.sign(&checkpoint_statement(self.cluster, fields, self.node))
    }

    /// Signs the evidence about a device. The signature has 64 bytes.
    pub fn sign_evidence(&self, fields: &EvidenceFields) -> Result<Bytes, CryptoError> {
        self.signer.sign(&evidence_statement(self.cluster, fields, self.node))
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }
}

impl fmt::Debug for NodeSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeSigner(node {}, [redacted])", self.node)
    }
}

/// A verifier for the signed statements of one cluster. It caches verified chains, because the same
/// few nodes sign all receipts.
pub struct StatementVerifier {
    cluster: ClusterId,
    node_ca: Authority,
    chains: Mutex<BTreeMap<[u8; 32], Leaf>>,
}

impl StatementVerifier {
    /// Creates a verifier for a cluster and its node CA.
    pub fn new(cluster: ClusterId, node_ca: Authority) -> Self {
        Self { cluster, node_ca, chains: Mutex::new(BTreeMap::new()) }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Verifies that the cluster's escrow signer signed this escrow key.
    ///
    /// # Errors
    /// After an error, the key must not be used.
    pub fn verify_escrow_key(
        &self,
        key: &EscrowPublicKey,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
        now: Timestamp,
    ) -> Result<(), CryptoError> {
        if key.cluster != self.cluster {
            return Err(CryptoError::ForeignCluster);
        }

        let leaf = self.verify_chain(chain, Purpose::EscrowSigner, now)?;
        expect_uri(&leaf, &escrow_signer_uri(self.cluster))?;
        verify(&leaf, &escrow_key_statement(key), signature)
    }

    /// Verifies that `node` of this cluster signed this receipt. The caller must compare the
    /// receipt's fields with its own request.
    ///
    /// # Errors
    /// After an error, the escrowed key must not be used.
    pub fn verify_receipt(
        &self,
        fields: &ReceiptFields,
        node: NodeId,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
        now: Timestamp,
    ) -> Result<(), CryptoError> {
        let leaf = self.verify_chain(chain, Purpose::Server, now)?;
        expect_uri(&leaf, &Actor::Node(node).spiffe_uri(self.cluster))?;

        let statement = receipt_statement(self.cluster, fields, node);

        // The first 64 bytes are the ECDSA signature. If the receipt was signed in a batch, the
        // hashes of the batch's other receipts follow. The batch statement sorts the hashes, so the
        // position of this receipt's hash does not matter.
        let (shared, others) = signature.split_at_checked(64).ok_or(CryptoError::BadSignature)?;
        match others.as_chunks() {
            ([], []) => verify(&leaf, &statement, shared),
            (others, []) if others.len() < MAX_VERIFIED_BATCH => {
                let hashes = [others, &[sha256(&statement)]].concat();
                verify(&leaf, &receipt_batch_statement(&hashes), shared)
            }
            _ => Err(CryptoError::BadSignature),
        }
    }

    /// Verifies that `node` of this cluster signed this checkpoint, with a certificate that was
    /// valid at `when`.
    ///
    /// # Errors
    /// After an error, the checkpoint is not evidence of anything.
    pub fn verify_checkpoint(
        &self,
        fields: &CheckpointFields,
        node: NodeId,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
        when: Timestamp,
    ) -> Result<(), CryptoError> {
        let leaf = self.verify_chain(chain, Purpose::Server, when)?;
        expect_uri(&leaf, &Actor::Node(node).spiffe_uri(self.cluster))?;
        verify(&leaf, &checkpoint_statement(self.cluster, fields, node), signature)
    }

    /// Verifies that `node` of this cluster signed this evidence about a device, with a certificate
    /// that was valid at the time of signing.
    pub fn verify_evidence(
        &self,
        fields: &EvidenceFields,
        node: NodeId,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
    ) -> Result<(), CryptoError> {
        let leaf = self.verify_chain(chain, Purpose::Server, fields.time)?;
        expect_uri(&leaf, &Actor::Node(node).spiffe_uri(self.cluster))?;
        verify(&leaf, &evidence_statement(self.cluster, fields, node), signature)
    }

    fn verify_chain(
        &self,
        chain: &[impl AsRef<[u8]>],
        purpose: Purpose,
        now: Timestamp,
    ) -> Result<Leaf, CryptoError> {
        let digest = chain_digest(chain, purpose);
        if let Some(leaf) = self.chains.lock().get(&digest)
            && leaf.not_before <= now
            && now <= leaf.not_after
        {
            return Ok(leaf.clone());
        }

        let leaf = self.node_ca.verify(chain, purpose, now)?;

        let mut cache = self.chains.lock();
        if cache.len() >= MAX_CACHED_CHAINS {
            cache.clear();
        }
        cache.insert(digest, leaf.clone());
        Ok(leaf)
    }
}

fn expect_uri(leaf: &Leaf, expected: &str) -> Result<(), CryptoError> {
    if leaf.uri == expected {
        return Ok(());
    }
    Err(CryptoError::WrongSigner { expected: expected.to_owned(), actual: leaf.uri.clone() })
}

pub(super) fn verify(leaf: &Leaf, statement: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, leaf.public_key)
        .verify(statement, signature)
        .map_err(|_| CryptoError::BadSignature)
}

fn chain_digest(chain: &[impl AsRef<[u8]>], purpose: Purpose) -> [u8; 32] {
    let mut hash = Sha256::new();

    // The purpose is part of the cache key, so that a chain verified for a server is not accepted
    // for the escrow signer, or the reverse.
    hash.update([u8::from(purpose == Purpose::EscrowSigner)]);
    for der in chain {
        let der = der.as_ref();
        hash.update((der.len() as u64).to_be_bytes());
        hash.update(der);
    }
    hash.finalize().into()
}

#[cfg(test)]
mod tests;
