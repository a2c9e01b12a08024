//! The bearer tokens of service accounts.

use rand::{CryptoRng, RngExt as _};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::domain::TokenId;

/// Prefix of a token, by which servers and secret scanners recognise it.
const PREFIX: &str = "holdfast-service-v1.";

/// Generates a token: the prefix and 64 random hexadecimal digits.
pub fn generate(rng: &mut impl CryptoRng) -> Zeroizing<String> {
    let secret = Zeroizing::new(rng.random::<[u8; 32]>());
    let digits = Zeroizing::new(hex::encode(secret.as_slice()));
    Zeroizing::new([PREFIX, digits.as_str()].concat())
}

/// Returns whether a bearer token claims to be that of a service account.
pub fn has_prefix(token: &str) -> bool {
    token.starts_with(PREFIX)
}

/// Returns the SHA-256 that the cluster stores in place of a token. A token has 256 bits of
/// entropy, so a fast hash is sufficient.
pub fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Returns the public id of a token: the first half of its digest.
pub fn id(digest: &[u8; 32]) -> TokenId {
    let mut id = [0; 16];
    for (to, from) in id.iter_mut().zip(digest) {
        *to = *from;
    }
    TokenId::from_bytes(id)
}
