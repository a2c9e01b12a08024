//! The keyring: the root key, the escrow keys and sealing.

mod escrow_signer;
pub(crate) mod parts;
pub(crate) mod peer_unseal;
pub(crate) mod rekey;
pub(crate) mod root_key;
pub(crate) mod rotation;
pub(crate) mod sealing;
pub(crate) mod self_test;
pub(crate) mod unseal_command;
pub(crate) mod unsealing;
