//! Client configuration.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_core::domain::FieldError;

use super::address::Address;
use super::escrow::EscrowEpoch;

/// Files of a client certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityFiles {
    /// Certificate and its issuers, PEM, the certificate first.
    pub cert: PathBuf,
    /// Private key, PEM (PKCS #8).
    pub key: PathBuf,
}

/// The server addresses, credentials and timeouts of a client.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// Servers, in the order in which they are first tried.
    pub endpoints: Vec<Address>,
    /// The node CA, PEM: servers, receipts and the escrow key must chain to it.
    pub ca: PathBuf,
    /// The client's certificate. Without one, only calls that need no identity succeed.
    pub identity: Option<IdentityFiles>,
    /// File with an access token that is sent with every call. Only its owner may have access.
    pub access_token: Option<PathBuf>,
    /// Total time limit of a call across all servers.
    pub deadline: Duration,
    /// Timeout of one attempt, after which the next server is tried.
    pub attempt: Duration,
    /// The newest escrow key seen before. Escrow keys of another cluster or an older epoch are
    /// rejected. Epoch 0 is older than all others.
    pub escrow_epoch: Option<EscrowEpoch>,
}

impl ClientOptions {
    /// Creates options for a comma-separated list of servers, with a deadline of 15 s and 5 s per
    /// attempt.
    ///
    /// # Errors
    /// Fails if the list is empty or an address is not `host:port`.
    pub fn new(addresses: &str, ca: impl Into<PathBuf>) -> Result<Self, FieldError> {
        Ok(Self {
            endpoints: Address::parse_list(addresses)?,
            ca: ca.into(),
            identity: None,
            access_token: None,
            deadline: Duration::from_secs(15),
            attempt: Duration::from_secs(5),
            escrow_epoch: None,
        })
    }

    /// Sets the client certificate and its private key.
    #[must_use]
    pub fn with_identity(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some(IdentityFiles { cert: cert.into(), key: key.into() });
        self
    }

    /// Sets the access token file.
    #[must_use]
    pub fn with_access_token(mut self, file: impl Into<PathBuf>) -> Self {
        self.access_token = Some(file.into());
        self
    }

    /// Sets the deadline of each call.
    #[must_use]
    pub const fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }
}
