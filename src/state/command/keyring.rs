//! What is proposed about the keyring and the seal.

use bytes::Bytes;
use holdfast_core::domain::{Epoch, Fingerprint, NodeId, Sealed, ShareSet};

use super::{EpochRecord, Wrapped};
use crate::KeyRef;

/// Another root key, by which everything is wrapped that the old one wrapped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rekey {
    /// Check value of the root key that it takes the place of.
    pub replaces: [u8; 32],
    /// Its own check value.
    pub root_check: [u8; 32],
    /// Private key of the signer.
    pub signer: Wrapped,
    /// Private keys of all epochs, the first epoch's first.
    pub epochs: Vec<Wrapped>,
    /// Private keys of all CAs of devices, in the order of their numbers.
    pub agent_cas: Vec<Wrapped>,
    /// How it is split, if it is.
    pub shares: Option<ShareSet>,
}

/// Another certificate of the escrow signer, for the key that it has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewSigner {
    /// The certificate that it takes the place of. Whoever proposes it has compared the key of that one with the new one's.
    pub replaces: Fingerprint,
    /// The certificate and its issuers, DER, the signer first.
    pub chain: Vec<Bytes>,
}

/// A new epoch of the escrow key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotate {
    /// Check value of the root key that wrapped it: no other one could open it.
    pub root_check: [u8; 32],
    /// The epoch after the newest one.
    pub epoch: EpochRecord,
}

/// Keys that are sealed anew.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reseal {
    /// The epoch that they are sealed to.
    pub epoch: Epoch,
    /// At most [`holdfast_core::domain::limits::RESEALED_KEYS`].
    pub keys: Vec<ResealedKey>,
}

/// A key that is sealed anew. It counts only if what it replaces is still what is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResealedKey {
    /// Which one.
    pub at: KeyRef,
    /// [`holdfast_core::domain::sealed_digest`] of the sealed bytes that it takes the place of.
    pub replaces: [u8; 32],
    /// The key.
    pub sealed: Sealed,
    /// Its package, if it has one.
    pub package: Option<Sealed>,
}

/// Ends a seal, or records that a node was unsealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unseal {
    /// How often the cluster had been sealed when this was asked for: a later seal is not undone by it.
    pub seals: u64,
    /// By what.
    pub by: UnsealedBy,
}

/// What ends a seal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnsealedBy {
    /// An administrator: nodes may read the root key from where they have it.
    Order,
    /// Enough shares, which one node was given and has tried. The node is unsealed by this, and no other one but those
    /// that have the root key in a file.
    Shares {
        /// The node.
        node: NodeId,
        /// Numbers of the shares, ascending.
        numbers: Vec<u8>,
    },
    /// Another node that gave it the root key. It ends no seal: as long as one is on, nothing is given.
    Peer {
        /// The node, which asked for it: the actor.
        node: NodeId,
        /// Who gave it.
        giver: NodeId,
    },
}
