//! The keyring: the root key, the escrow keys and sealing.

pub(super) mod root_key;
pub(super) mod unseal;
