//! Creates login links, and ends the pause that follows too many wrong passwords.

use bytes::Bytes;
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::Fingerprint;
use holdfast_proto::v1;
use rand::RngExt as _;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::error::ClientError;
use crate::{Client, new_request_id};

/// A link with which the holder of a certificate logs in to the portal once.
pub struct LoginLink {
    /// The link, including its secret.
    pub url: Zeroizing<String>,
    /// When the link expires, in milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The fingerprint of the certificate that the portal presents.
    pub portal_fingerprint: Fingerprint,
}

impl Client {
    /// Creates a login link. Its secret is generated here, and the servers receive only its hash.
    ///
    /// # Errors
    /// Fails if the client has an access token, or if the server serves no portal.
    pub async fn create_login_link(&self) -> Result<LoginLink, ClientError> {
        let secret = Zeroizing::new(system_rng().random::<[u8; 32]>());
        let digest = Bytes::copy_from_slice(&Sha256::digest(secret.as_slice()));

        let message = v1::CreateLoginLinkRequest { request_id: new_request_id(), digest };
        let link = self.call(message).await?;

        let portal_fingerprint = Fingerprint::from_slice(&link.portal_fingerprint)
            .map_err(|error| ClientError::BadResponse(error.to_string()))?;
        let url = Zeroizing::new(link.url_prefix + &hex::encode(secret.as_slice()));
        Ok(LoginLink { url, expires_ms: link.expires_ms, portal_fingerprint })
    }

    /// Discards the wrong passwords that the cluster has counted for an Active Directory account.
    ///
    /// # Errors
    /// Fails if the domain has no such account, or if no domain controller answers.
    pub async fn unlock_login(
        &self,
        account: &str,
    ) -> Result<v1::UnlockLoginResponse, ClientError> {
        let account = account.to_owned();
        self.call(v1::UnlockLoginRequest { request_id: new_request_id(), account }).await
    }
}
