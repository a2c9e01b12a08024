//! Bytes that are wiped when dropped and never printed.

use std::fmt;

use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

/// Secret bytes. Wiped from memory when dropped; `Debug` prints none of them.
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    /// Creates a secret that takes ownership of `bytes`. The vector must not have been reallocated
    /// since it first held secret data, because reallocation leaves a copy in memory.
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    pub fn expose_secret(&self) -> &[u8] {
        &self.0
    }

    /// Compares two secrets in constant time; only their lengths can leak.
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }

    /// Shortens the secret. The removed bytes are still zeroised on drop.
    pub(super) fn truncate(&mut self, length: usize) {
        self.0.truncate(length);
    }
}

impl From<Zeroizing<Vec<u8>>> for Secret {
    fn from(bytes: Zeroizing<Vec<u8>>) -> Self {
        Self(bytes)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret([redacted])")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_of_a_secret_prints_none_of_it() {
        let secret = Secret::new(b"471207-278498".to_vec());
        assert_eq!(format!("{secret:?}"), "Secret([redacted])");
    }
}
