//! SHA-256 for the data that is hashed in every write.

use aws_lc_rs::digest::{SHA256, digest};

/// Returns the SHA-256 of `bytes`.
///
/// Without SHA instructions, AWS-LC is faster than the `sha2` crate. Its incremental interface
/// costs more than concatenating a short input.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}
