//! Commands for the keyring, sealing and unsealing.

use bytes::Bytes;
use holdfast_core::domain::{Epoch, Fingerprint, NodeId, Sealed, ShareSet};

use super::{EpochRecord, Wrapped};
use crate::KeyRef;

/// A command that replaces the root key. It carries all private keys, rewrapped with the new root
/// key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rekey {
    /// The check value of the old root key.
    pub replaces: [u8; 32],
    /// The check value of the new root key.
    pub root_check: [u8; 32],
    /// The escrow signer's private key, wrapped with the new root key.
    pub signer: Wrapped,
    /// The private escrow keys of all epochs, oldest first, wrapped with the new root key.
    pub epochs: Vec<Wrapped>,
    /// The private keys of all agent CAs, in the order of their numbers, wrapped with the new root
    /// key.
    pub agent_cas: Vec<Wrapped>,
    /// How the new root key is split into key shares; `None` if it is not split.
    pub shares: Option<ShareSet>,
}

/// A command that installs a new certificate for the escrow signer's existing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewSigner {
    /// The fingerprint of the escrow signer's certificate that is to be replaced. The proposer has
    /// checked that it has the same public key as the new certificate.
    pub replaces: Fingerprint,
    /// The DER certificate chain, starting with the signer's certificate.
    pub chain: Vec<Bytes>,
}

/// A command that adds a new epoch of the escrow key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotate {
    /// The check value of the root key that wraps the epoch's private key. No other root key can
    /// unwrap it.
    pub root_check: [u8; 32],
    /// The new epoch, which must be newer than all existing epochs.
    pub epoch: EpochRecord,
    /// Whether the new epoch may have a weaker cipher suite than the newest existing one.
    pub allow_downgrade: bool,
}

/// A command that stores re-encrypted keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reseal {
    /// The escrow key epoch to which the keys were re-encrypted.
    pub epoch: Epoch,
    /// The re-encrypted keys to store, at most
    /// [`holdfast_core::domain::limits::MAX_RESEALED_KEYS`].
    pub keys: Vec<ResealedKey>,
}

/// A re-encrypted key. It is stored only if the ciphertext that it replaces is still the stored
/// one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResealedKey {
    /// The id and version of the stored key whose ciphertext is replaced.
    pub at: KeyRef,
    /// The [`holdfast_core::domain::sealed_digest`] of the ciphertext to replace.
    pub replaces: [u8; 32],
    /// The re-encrypted recovery key.
    pub sealed: Sealed,
    /// The re-encrypted key package, if the key has one.
    pub package: Option<Sealed>,
}

/// A command that unseals the cluster, or records that a node was unsealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unseal {
    /// The cluster's seal count at the time of the request, so that the command cannot undo a later
    /// seal.
    pub seals: u64,
    pub by: UnsealedBy,
}

/// How the cluster or a node is unsealed: by an administrator's order, with key shares, or by a
/// peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnsealedBy {
    /// An administrator's order: nodes may load the root key from their configured source.
    Order,
    /// Enough key shares, which one node has received and verified. This unseals that node and the
    /// nodes that have the root key in a file, but no others.
    Shares {
        /// The node that received the key shares.
        node: NodeId,
        /// The numbers of the key shares that were used to unseal, in ascending order.
        numbers: Vec<u8>,
    },
    /// A transfer of the root key from another node. This does not end a seal: the root key is
    /// never transferred while the cluster is sealed.
    Peer {
        /// The node that requested the root key, which is the actor.
        node: NodeId,
        /// The node that sent the root key.
        giver: NodeId,
    },
}
