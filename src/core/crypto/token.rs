//! Enrolment tokens, which an administrator gives to the person who sets up a device.

use std::fmt;
use std::str::FromStr;

use rand::CryptoRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::domain::{FieldError, TokenId};

/// Prefix of an enrolment token's text; 96 hexadecimal digits follow.
pub const TOKEN_PREFIX: &str = "holdfast-enrol-v1:";
const LABEL: &[u8] = b"holdfast enrolment token v1\0";
const ID_BYTES: usize = 16;
const TOKEN_BYTES: usize = 48;

/// An enrolment token: a non-secret id and a 32-byte secret. Zeroised on drop and never printed.
pub struct EnrolmentToken(Zeroizing<[u8; TOKEN_BYTES]>);

impl EnrolmentToken {
    pub fn generate(rng: &mut (impl CryptoRng + ?Sized)) -> Self {
        let mut bytes = Zeroizing::new([0; TOKEN_BYTES]);
        rng.fill_bytes(bytes.as_mut());
        Self(bytes)
    }

    /// Replaces the token's id, and keeps its secret. The cluster issues each id only once.
    #[must_use]
    pub fn with_id(mut self, id: TokenId) -> Self {
        for (to, from) in self.0.iter_mut().zip(id.as_bytes()) {
            *to = *from;
        }
        self
    }

    pub fn id(&self) -> TokenId {
        let mut id = [0; ID_BYTES];
        for (to, from) in id.iter_mut().zip(self.0.iter()) {
            *to = *from;
        }
        TokenId::from_bytes(id)
    }

    /// Returns the SHA-256 digest that the cluster stores in place of the enrolment token. The
    /// secret has 256 bits of entropy, so a fast hash is sufficient.
    pub fn digest(&self) -> [u8; 32] {
        Sha256::new().chain_update(LABEL).chain_update(self.0.as_ref()).finalize().into()
    }

    /// Returns the enrolment token as text, including its secret.
    pub fn expose_text(&self) -> Zeroizing<String> {
        let mut digits = Zeroizing::new([0; 2 * TOKEN_BYTES]);
        let mut text = Zeroizing::new(String::with_capacity(TOKEN_PREFIX.len() + 2 * TOKEN_BYTES));
        text.push_str(TOKEN_PREFIX);
        if hex::encode_to_slice(self.0.as_ref(), digits.as_mut()).is_ok() {
            text.extend(digits.iter().copied().map(char::from));
        }
        text
    }
}

impl FromStr for EnrolmentToken {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let malformed_error =
            || FieldError::new("token", "must be holdfast-enrol-v1: and 96 hexadecimal digits");

        let digits = text.strip_prefix(TOKEN_PREFIX).ok_or_else(malformed_error)?;
        let mut bytes = Zeroizing::new([0; TOKEN_BYTES]);
        hex::decode_to_slice(digits, bytes.as_mut()).map_err(|_| malformed_error())?;
        Ok(Self(bytes))
    }
}

impl fmt::Debug for EnrolmentToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EnrolmentToken({}, [redacted])", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::system_rng;

    #[test]
    fn token_parses_only_in_its_printed_form() {
        let token = EnrolmentToken::generate(&mut system_rng());
        let text = token.expose_text();
        let parsed: EnrolmentToken = text.parse().unwrap();
        assert_eq!((parsed.id(), parsed.digest()), (token.id(), token.digest()));

        for bad in ["", "holdfast-enrol-v1:", &text[1..], &text[..text.len() - 2]] {
            assert_eq!(bad.parse::<EnrolmentToken>().unwrap_err().field, "token", "{bad}");
        }
        assert!(format!("{}0", text.as_str()).parse::<EnrolmentToken>().is_err());
    }

    #[test]
    fn token_is_redacted_and_its_digest_matches_the_documented_vector() {
        let token = EnrolmentToken(Zeroizing::new([7; TOKEN_BYTES]));
        let shown = format!("{token:?}");
        assert_eq!(shown, "EnrolmentToken(07070707-0707-0707-0707-070707070707, [redacted])");

        let digest = Sha256::digest([LABEL, &[7; TOKEN_BYTES]].concat());
        assert_eq!(token.digest(), <[u8; 32]>::from(digest));
        let page = include_str!("../../../docs/reference/formats-sealing.md");
        assert!(page.contains(&format!("token digest      {}", hex::encode(digest))));
    }
}
