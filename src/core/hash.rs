//! SHA-256 for the data that is hashed in every write.

use aws_lc_rs::digest::{SHA256, digest};

/// Returns the SHA-256 of `bytes`.
///
/// AWS-LC is used because it is faster than the `sha2` crate on CPUs without SHA instructions. This
/// function takes one slice, because AWS-LC's incremental interface costs more than concatenating a
/// short input.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}
