//! The credentials of portal sessions, of `holdfast login` and of login links.

use std::fmt;
use std::str::FromStr;

use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{FieldError, Timestamp};
use rand::RngExt as _;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::Caller;

/// Size of the server's half of a command-line session's secret, in bytes.
pub const CODE_BYTES: usize = 16;

/// The number in the key of a session to which the log has not assigned a number yet.
const UNASSIGNED_NUMBER: u64 = 0;

/// The credential that a browser presents to continue a session: the session number and its secret.
/// Only [`SessionKey::expose_text`] reveals the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKey {
    pub number: u64,
    secret: Zeroizing<[u8; 32]>,
    pub kind: KeyKind,
}

/// The way in which a session key was presented. A key is valid only in the way for which it was
/// issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// A cookie at the portal's internal port.
    Internal,
    /// A cookie at the self-service port.
    SelfService,
    /// The access token of `holdfast login`.
    CommandLine,
    /// The secret of a login link.
    LoginLink,
}

/// Returns the digest of a command-line session. The session's secret has two halves, as in PKCE.
/// The `code` reaches `holdfast login` through the browser. The verifier never enters the browser;
/// `challenge` is its SHA-256.
pub fn command_line_digest(code: &[u8], challenge: &[u8]) -> [u8; 32] {
    Sha256::new()
        .chain_update(b"command line\0")
        .chain_update(code)
        .chain_update(challenge)
        .finalize()
        .into()
}

impl SessionKey {
    /// Parses the access token that `holdfast login` stores; `None` for any other token.
    pub fn from_access_token(token: &str) -> Option<Self> {
        Some(Self { kind: KeyKind::CommandLine, ..token.parse().ok()? })
    }

    /// Marks a cookie as having been presented at the self-service port.
    #[must_use]
    pub fn at_self_service_port(self) -> Self {
        Self { kind: KeyKind::SelfService, ..self }
    }

    /// Generates the key of a session that has no number yet.
    pub fn generate(kind: KeyKind) -> Self {
        let mut secret = Zeroizing::new([0; 32]);
        system_rng().fill(secret.as_mut_slice());
        Self { number: UNASSIGNED_NUMBER, secret, kind }
    }

    /// Returns the key with the number that the log has assigned to its session.
    pub fn with_number(self, number: u64) -> Self {
        Self { number, ..self }
    }

    /// Returns the hash that the replicated state stores instead of the secret.
    pub fn digest(&self) -> [u8; 32] {
        if self.kind != KeyKind::CommandLine {
            return Sha256::digest(self.secret.as_ref()).into();
        }

        let (code, verifier) = self.secret.split_at(CODE_BYTES);
        command_line_digest(code, &Sha256::digest(verifier))
    }

    /// Returns the session key as text for the browser, including its secret: `NUMBER.HEX_SECRET`.
    pub fn expose_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{}.{}", self.number, hex::encode(self.secret.as_ref())))
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SessionKey({}, [redacted])", self.number)
    }
}

impl FromStr for SessionKey {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let invalid_session_error = || FieldError::new("session", "is not one of this portal");
        let (number, digits) = text.split_once('.').ok_or_else(invalid_session_error)?;
        let mut secret = Zeroizing::new([0; 32]);
        hex::decode_to_slice(digits, secret.as_mut()).map_err(|_| invalid_session_error())?;

        // Reject the number of a new session. It would start a session with a secret that an
        // attacker has chosen.
        let number = number
            .parse()
            .ok()
            .filter(|number| *number != UNASSIGNED_NUMBER)
            .ok_or_else(invalid_session_error)?;
        Ok(Self { number, secret, kind: KeyKind::Internal })
    }
}

/// The user of a valid portal session, and when the session's roles were last refreshed.
#[derive(Debug, Clone)]
pub struct LoggedIn {
    pub caller: Caller,
    /// When the session's roles were last obtained from the identity provider.
    pub renewed_at: Timestamp,
    /// Whether the user has changed the settings of the login since then.
    pub has_changed_login: bool,
}
