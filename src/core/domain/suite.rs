//! The HPKE cipher suites, and public keys that are tied to one.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use super::FieldError;

crate::named_enum! {
    /// An HPKE cipher suite. The suites differ only in the key encapsulation mechanism (KEM): all
    /// use HKDF-SHA256 and AES-256-GCM.
    pub enum CipherSuite {
        /// DHKEM(X25519, HKDF-SHA256) of RFC 9180.
        X25519 = "x25519",
        /// X-Wing, the hybrid of ML-KEM-768 and X25519, which is secure while either of them is.
        XWing = "x-wing",
    }
}

impl CipherSuite {
    /// Returns the KEM's identifier in IANA's HPKE registry.
    pub const fn kem_id(self) -> u16 {
        match self {
            Self::X25519 => 0x0020,
            Self::XWing => 0x647a,
        }
    }

    /// Returns the length of a public key, in bytes.
    pub const fn public_key_bytes(self) -> usize {
        match self {
            Self::X25519 => 32,
            Self::XWing => 1216,
        }
    }

    /// Returns the length of an encapsulated key, in bytes.
    pub const fn encapsulated_key_bytes(self) -> usize {
        match self {
            Self::X25519 => 32,
            Self::XWing => 1120,
        }
    }

    /// Returns true if `previous` resists a quantum computer and this suite does not.
    pub const fn is_downgrade_from(self, previous: Self) -> bool {
        matches!((previous, self), (Self::XWing, Self::X25519))
    }
}

impl FromStr for CipherSuite {
    type Err = FieldError;

    fn from_str(name: &str) -> Result<Self, FieldError> {
        Self::parse(name).ok_or_else(|| FieldError::new("suite", "must be x25519 or x-wing"))
    }
}

/// An administrator's choice of the cipher suite for a new epoch. The default keeps the suite.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SuiteChoice {
    /// The suite of the new epoch; `None` for that of the newest epoch.
    pub suite: Option<CipherSuite>,
    /// Whether the new epoch may give up the resistance to a quantum computer.
    pub allow_downgrade: bool,
}

/// An HPKE public key, whose length is that of its cipher suite.
#[derive(Clone, PartialEq, Eq)]
pub struct KemPublicKey {
    suite: CipherSuite,
    bytes: Bytes,
}

impl KemPublicKey {
    /// Creates a public key from its serialised form. The bytes are copied, so that a long-lived
    /// key does not retain the buffer of a message.
    pub fn new(field: &'static str, suite: CipherSuite, bytes: &[u8]) -> Result<Self, FieldError> {
        let length = suite.public_key_bytes();
        if bytes.len() != length {
            return Err(FieldError::new(field, format!("must have {length} bytes for {suite}")));
        }

        Ok(Self::serialised(suite, bytes))
    }

    /// Creates a public key from bytes that the suite's own KEM has serialised.
    pub(crate) fn serialised(suite: CipherSuite, bytes: &[u8]) -> Self {
        Self { suite, bytes: Bytes::copy_from_slice(bytes) }
    }

    /// Returns a key of the right length that consists of one repeated byte.
    #[cfg(any(test, feature = "testing"))]
    pub fn filled(suite: CipherSuite, fill: u8) -> Self {
        Self::serialised(suite, &vec![fill; suite.public_key_bytes()])
    }

    /// Returns the cipher suite that the key belongs to.
    pub const fn suite(&self) -> CipherSuite {
        self.suite
    }

    /// Returns the serialised key.
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl fmt::Debug for KemPublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The slice is never too short, because the keys of every suite have at least 32 bytes.
        let start = self.bytes.get(..8).unwrap_or_default();
        write!(f, "KemPublicKey({}, {}...)", self.suite, hex::encode(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_key_must_have_the_length_of_its_suite() {
        for suite in CipherSuite::ALL {
            for length in [0, 31, 32, 33, 1215, 1216, 1217] {
                let key = KemPublicKey::new("public_key", suite, &vec![1; length]);
                assert_eq!(key.is_ok(), length == suite.public_key_bytes(), "{suite}, {length}");
            }
        }
    }
}
