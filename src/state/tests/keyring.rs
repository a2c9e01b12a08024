//! Tests of the keyring: the root key, the escrow keys and sealing.

mod peer_unseal;
mod rekey;
mod reseal;
mod seal;
pub(super) mod signer;
mod suites;
