//! Signatures over statements: a node signs receipts and checkpoints, and whoever got one checks it.
//!
//! A signature counts only if the certificate that came with it ends at the cluster's node CA and names exactly who may
//! sign such a statement.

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

use super::certificate::{Authority, Leaf, Purpose, escrow_signer_uri};
use super::statement::{
    BackupFacts, CheckpointFacts, ReceiptFacts, backup_statement, checkpoint_statement,
    escrow_key_statement, receipt_batch_statement, receipt_statement,
};
use super::{CryptoError, EscrowPublicKey};

/// Most verified chains that a [`StatementVerifier`] remembers; a cluster has a handful of nodes.
const REMEMBERED_CHAINS: usize = 64;
/// Most receipts that may share a signature.
const BATCH_LIMIT: usize = 16;
/// Most that do. With more hashes an answer would pass 1,024 bytes, from which on h2 sends each by itself: that costs as much as a signature.
const BATCH: usize = 5;

/// A key pair with the certificate that vouches for it.
pub(super) struct Signer {
    pair: EcdsaKeyPair,
    leaf: Leaf,
}

impl Signer {
    /// From a chain of certificates (DER, its own first) and its private key (PKCS #8, DER).
    pub(super) fn new(chain: &[Bytes], private_key: &[u8]) -> Result<Self, CryptoError> {
        let first = chain.first().ok_or(super::CertificateError::Missing)?;
        let leaf = Leaf::read(first)?;
        Ok(Self { pair: pair_of(&leaf, private_key)?, leaf })
    }

    pub(super) fn expect_uri(&self, expected: &str) -> Result<(), CryptoError> {
        expect_uri(&self.leaf, expected)
    }

    /// Signs anew each time: two signatures of one statement differ, and both are right.
    pub(super) fn sign(&self, statement: &[u8]) -> Result<Bytes, CryptoError> {
        let signature = self.pair.sign(&SystemRandom::new(), statement);
        let signature = signature.map_err(|_| CryptoError::Library("signing"))?;
        Ok(Bytes::copy_from_slice(signature.as_ref()))
    }
}

/// The key pair of a certificate, from its private key (PKCS #8, DER).
fn pair_of(leaf: &Leaf, private_key: &[u8]) -> Result<EcdsaKeyPair, CryptoError> {
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, private_key)
        .map_err(|_| CryptoError::BadPrivateKey)?;
    let fits = pair.public_key().as_ref() == leaf.public_key;
    if fits { Ok(pair) } else { Err(CryptoError::KeyMismatch) }
}

/// Checks that a private key (PKCS #8, DER) is that of a certificate.
///
/// # Errors
/// If it is no P-256 key, or another one.
pub fn check_pair(leaf: &Leaf, private_key: &[u8]) -> Result<(), CryptoError> {
    pair_of(leaf, private_key).map(drop)
}

/// Signs receipts and checkpoints with a node's own key.
pub struct NodeSigner {
    cluster: ClusterId,
    node: NodeId,
    chain: Vec<Bytes>,
    signer: Signer,
}

impl NodeSigner {
    /// From the node's chain of certificates (DER, its own first) and its private key (PKCS #8, DER).
    ///
    /// # Errors
    /// If the key is no P-256 key or not the certificate's, or the certificate is not this node's.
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

    /// The node's certificate and its issuers, DER, its own first.
    pub fn chain(&self) -> &[Bytes] {
        &self.chain
    }

    /// The node.
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Signs a receipt by itself: 64 bytes.
    ///
    /// # Errors
    /// Never expected; if the library refuses.
    pub fn sign_receipt(&self, facts: &ReceiptFacts) -> Result<Bytes, CryptoError> {
        self.signer.sign(&receipt_statement(self.cluster, facts, self.node))
    }

    /// A signature for each receipt, in their order. Several share the first 64 bytes; behind these each has the hashes of the others.
    ///
    /// # Errors
    /// Never expected; if the library refuses.
    pub fn sign_receipts(&self, receipts: &[ReceiptFacts]) -> Result<Vec<Bytes>, CryptoError> {
        let mut signatures = Vec::with_capacity(receipts.len());
        for batch in receipts.chunks(BATCH) {
            if let [alone] = batch {
                signatures.push(self.sign_receipt(alone)?);
                continue;
            }
            let hash = |facts| Sha256::digest(receipt_statement(self.cluster, facts, self.node));
            let hashes: Vec<[u8; 32]> = batch.iter().map(hash).map(Into::into).collect();
            let shared = self.signer.sign(&receipt_batch_statement(&hashes))?;
            signatures.extend((0..hashes.len()).map(|own| {
                let (before, rest) = hashes.split_at(own);
                let after = rest.get(1..).unwrap_or_default();
                Bytes::from([&shared, before.as_flattened(), after.as_flattened()].concat())
            }));
        }
        Ok(signatures)
    }

    /// Signs a checkpoint: 64 bytes.
    ///
    /// # Errors
    /// Never expected; if the library refuses.
    pub fn sign_checkpoint(&self, facts: &CheckpointFacts) -> Result<Bytes, CryptoError> {
        self.signer.sign(&checkpoint_statement(self.cluster, facts, self.node))
    }

    /// Signs a backup: 64 bytes.
    ///
    /// # Errors
    /// Never expected; if the library refuses.
    pub fn sign_backup(&self, facts: &BackupFacts) -> Result<Bytes, CryptoError> {
        self.signer.sign(&backup_statement(self.cluster, facts, self.node))
    }

    /// The cluster.
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }
}

impl fmt::Debug for NodeSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeSigner(node {}, [redacted])", self.node)
    }
}

/// Checks signed statements of one cluster. Verified chains are remembered, since the same few nodes sign all receipts.
pub struct StatementVerifier {
    cluster: ClusterId,
    node_ca: Authority,
    chains: Mutex<BTreeMap<[u8; 32], Leaf>>,
}

impl StatementVerifier {
    /// For a cluster and the CA that its nodes' certificates end at.
    pub fn new(cluster: ClusterId, node_ca: Authority) -> Self {
        Self { cluster, node_ca, chains: Mutex::new(BTreeMap::new()) }
    }

    /// The cluster.
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Checks that the escrow signer of the cluster signed this escrow key.
    ///
    /// # Errors
    /// Says what is wrong. The key must not be used then.
    pub fn escrow_key(
        &self,
        key: &EscrowPublicKey,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
        now: Timestamp,
    ) -> Result<(), CryptoError> {
        if key.cluster != self.cluster {
            return Err(CryptoError::ForeignCluster);
        }
        let leaf = self.leaf(chain, Purpose::EscrowSigner, now)?;
        expect_uri(&leaf, &escrow_signer_uri(self.cluster))?;
        verify(&leaf, &escrow_key_statement(key), signature)
    }

    /// Checks that this node of the cluster signed this receipt. That its facts are those of one's own request is for the
    /// caller to compare.
    ///
    /// # Errors
    /// Says what is wrong. The key that was escrowed must not be used then.
    pub fn receipt(
        &self,
        facts: &ReceiptFacts,
        node: NodeId,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
        now: Timestamp,
    ) -> Result<(), CryptoError> {
        let leaf = self.leaf(chain, Purpose::Server, now)?;
        expect_uri(&leaf, &Actor::Node(node).spiffe_uri(self.cluster))?;
        let statement = receipt_statement(self.cluster, facts, node);
        let (shared, others) = signature.split_at_checked(64).ok_or(CryptoError::BadSignature)?;
        match others.as_chunks() {
            ([], []) => verify(&leaf, &statement, shared),
            (others, []) if others.len() < BATCH_LIMIT => {
                let hashes = [others, &[Sha256::digest(statement).into()]].concat();
                verify(&leaf, &receipt_batch_statement(&hashes), shared)
            }
            _ => Err(CryptoError::BadSignature),
        }
    }

    /// Checks that this node of the cluster signed this checkpoint, with a certificate that was valid at `when`.
    ///
    /// # Errors
    /// Says what is wrong. The checkpoint proves nothing then.
    pub fn checkpoint(
        &self,
        facts: &CheckpointFacts,
        node: NodeId,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
        when: Timestamp,
    ) -> Result<(), CryptoError> {
        let leaf = self.leaf(chain, Purpose::Server, when)?;
        expect_uri(&leaf, &Actor::Node(node).spiffe_uri(self.cluster))?;
        verify(&leaf, &checkpoint_statement(self.cluster, facts, node), signature)
    }

    /// Checks that this node of the cluster signed this backup, with a certificate that was valid when it was made.
    ///
    /// # Errors
    /// Says what is wrong. Nobody vouches for the backup then.
    pub fn backup(
        &self,
        facts: &BackupFacts,
        node: NodeId,
        chain: &[impl AsRef<[u8]>],
        signature: &[u8],
    ) -> Result<(), CryptoError> {
        let leaf = self.leaf(chain, Purpose::Server, facts.created_at)?;
        expect_uri(&leaf, &Actor::Node(node).spiffe_uri(self.cluster))?;
        verify(&leaf, &backup_statement(self.cluster, facts, node), signature)
    }

    fn leaf(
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
        let mut chains = self.chains.lock();
        if chains.len() >= REMEMBERED_CHAINS {
            chains.clear();
        }
        chains.insert(digest, leaf.clone());
        Ok(leaf)
    }
}

fn expect_uri(leaf: &Leaf, expected: &str) -> Result<(), CryptoError> {
    if leaf.uri == expected {
        return Ok(());
    }
    Err(CryptoError::WrongSigner { expected: expected.to_owned(), found: leaf.uri.clone() })
}

fn verify(leaf: &Leaf, statement: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, leaf.public_key)
        .verify(statement, signature)
        .map_err(|_| CryptoError::BadSignature)
}

fn chain_digest(chain: &[impl AsRef<[u8]>], purpose: Purpose) -> [u8; 32] {
    let mut hash = Sha256::new();
    hash.update([u8::from(purpose == Purpose::EscrowSigner)]);
    for der in chain {
        let der = der.as_ref();
        hash.update(u64::try_from(der.len()).unwrap_or(u64::MAX).to_be_bytes());
        hash.update(der);
    }
    hash.finalize().into()
}

#[cfg(test)]
mod tests;
