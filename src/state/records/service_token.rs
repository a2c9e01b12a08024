//! The stored tokens of service accounts.

use holdfast_core::crypto::service_token;
use holdfast_core::domain::{Actor, Fingerprint, OperatorName, Timestamp, TokenId};

/// A token of a service account, without its secret. A revocation deletes the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceToken {
    /// The name of the account, without `service/`.
    pub account: OperatorName,
    /// The SHA-256 of the token.
    pub digest: [u8; 32],
    /// The administrator who created the token, and who has therefore seen it.
    pub issued_by: Actor,
    /// The certificate with which the token was created; `None` if there was none.
    pub certificate: Option<Fingerprint>,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
}

impl ServiceToken {
    /// Returns the id under which the token is listed, audited and revoked.
    pub fn id(&self) -> TokenId {
        service_token::id(&self.digest)
    }
}
