//! Sealing and opening of recovery keys, the keyring behind it, and signatures.
//!
//! The plaintext of a key exists here while it is sealed or opened, and nowhere in the log, the state or a snapshot.
//! `docs/formats-sealing.md` lays down every byte that this module makes, `docs/formats-evidence.md` those of checkpoints.
//!
//! This module does no network I/O, knows neither the replicated state nor the wire, and reads no clock: time and
//! randomness are parameters, but that keys which sign, and their signatures, are as random as the library makes them. It never logs.

mod agent_ca;
mod certificate;
mod csr;
mod device_key;
mod error;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod handover;
mod key_pair;
mod keyring;
pub mod pem;
mod root;
mod seal;
mod secret;
mod shares;
mod signing;
mod statement;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod token;
#[cfg(test)]
mod vectors;
mod webhook;

pub use agent_ca::{AgentCaParts, AgentCaSigner, SignedDevice};
pub use certificate::read_pem_certificates;
pub use certificate::read_pem_chain;
pub use certificate::{Authority, Leaf, Purpose, chain_begins, escrow_signer_uri, not_after};
pub use csr::{CsrError, read_csr};
pub use device_key::{DeviceKey, certificate_pem};
pub use error::{CertificateError, CryptoError, RootKeyFault};
pub use handover::{Handover, SealedRootKey};
#[cfg(any(test, feature = "testing"))]
pub(crate) use key_pair::known_pkcs8;
pub use key_pair::{IssuerKey, public_key_info};
pub use keyring::{EpochParts, KeyringParts, SignerParts, SigningMaterial, UnlockedKeyring};
pub use pem::PemFault;
pub use root::{ROOT_KEY_BYTES, ROOT_KEY_PREFIX, RootKey, WrapPurpose};
pub use seal::{
    Binding, EscrowPublicKey, KEY_PLAINTEXT_BYTES, Part, PrivateKey, open, seal, seal_imported,
};
pub use secret::Secret;
pub use shares::{SHARE_PREFIX, Share, ShareFault, ShareLabel};
pub use signing::{NodeSigner, StatementVerifier, check_pair};
pub use statement::{
    BackupFacts, CheckpointFacts, ReceiptFacts, backup_statement, checkpoint_statement,
    escrow_key_statement, receipt_batch_statement, receipt_statement,
};
pub use token::{EnrolmentToken, TOKEN_PREFIX};
pub use webhook::WebhookKey;

/// The operating system's randomness, asked anew for each value: nothing of it stays in this process, and a forked or
/// restored process repeats nothing.
pub type SystemRng = rand::rand_core::UnwrapErr<rand::rngs::OsRng>;

/// The operating system's randomness. It panics should the operating system refuse: there is nothing safe to do then.
pub const fn system_rng() -> SystemRng {
    rand::rand_core::UnwrapErr(rand::rngs::OsRng)
}
