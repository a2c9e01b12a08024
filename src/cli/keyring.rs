//! The keyring: the root key, the escrow keys and sealing.

pub mod escrow_key;
pub mod root_key;
