//! Provider metadata (OpenID Connect Discovery).

use holdfast_core::domain::Issuer;
use serde::Deserialize;

use super::keys::{KeySet, KeySetError};
use crate::fetch::{FetchError, Fetcher};

/// Maximum size of an OIDC provider's discovery document, in bytes.
const MAX_METADATA_BYTES: usize = 64 * 1024;
/// Maximum size of an OIDC provider's key set (JWKS), in bytes.
pub(super) const MAX_KEY_SET_BYTES: usize = 256 * 1024;
const WELL_KNOWN: &str = ".well-known/openid-configuration";

/// The reason why an OIDC provider's metadata or keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    /// An HTTP request to the OIDC provider failed.
    #[error("{url}: {source}")]
    Fetch { url: String, source: FetchError },
    /// The OIDC provider's discovery document is invalid or names another issuer.
    #[error("{url}: this is not a valid description of a provider: {problem}")]
    Metadata { url: String, problem: String },
    /// The OIDC provider's key set (JWKS) is invalid.
    #[error("{url}: {source}")]
    Keys { url: String, source: KeySetError },
}

/// The issuer that an access token must name, and the keys that may sign it.
#[derive(Debug, Clone)]
pub struct Signer {
    /// The issuer name (`iss` claim) that access tokens must carry.
    pub issuer: String,
    pub keys: KeySet,
}

/// An OIDC provider's discovery document.
#[derive(Debug, Clone, Deserialize)]
pub struct Metadata {
    issuer: String,
    /// The issuer name in access tokens, if it differs: AD FS uses one name for access tokens and
    /// another for ID tokens ([MS-OIDCE] 3.2.5.3.1.3).
    #[serde(default)]
    access_token_issuer: Option<String>,
    pub(super) jwks_uri: String,
    #[serde(default)]
    pub(super) authorization_endpoint: String,
    #[serde(default)]
    pub(super) token_endpoint: String,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) end_session_endpoint: Option<String>,
    pub(super) code_challenge_methods_supported: Option<Vec<String>>,
    pub(super) scopes_supported: Option<Vec<String>>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Metadata {
    /// Fetches a provider's metadata and checks that it names the expected issuer.
    ///
    /// # Errors
    /// Fails if the request fails, or if the metadata is invalid or names another issuer.
    pub async fn discover(fetcher: &Fetcher, issuer: &Issuer) -> Result<Self, ProviderError> {
        let url = format!("{}/{WELL_KNOWN}", issuer.as_str().trim_end_matches('/'));
        let bytes = match fetcher.get(&url, MAX_METADATA_BYTES).await {
            Ok(bytes) => bytes,
            Err(source) => return Err(ProviderError::Fetch { url, source }),
        };

        let problem = match serde_json::from_slice::<Self>(&bytes) {
            // Compare exactly. The issuer is part of a user's identity, so another spelling would
            // make every token identify a different user.
            Ok(metadata) if metadata.issuer == issuer.as_str() => return Ok(metadata),
            Ok(metadata) => format!("its issuer is {:?}, not {issuer}", metadata.issuer),
            Err(error) => error.to_string(),
        };
        Err(ProviderError::Metadata { url, problem })
    }

    /// Fetches the keys that access tokens are verified with. Taking the issuer name from this
    /// metadata does not weaken the check: the metadata comes from the configured provider and
    /// already determines the trusted keys.
    pub async fn fetch_signer(&self, fetcher: &Fetcher) -> Result<Signer, ProviderError> {
        let key_set_url = || self.jwks_uri.clone();
        let bytes = fetcher
            .get(&self.jwks_uri, MAX_KEY_SET_BYTES)
            .await
            .map_err(|source| ProviderError::Fetch { url: key_set_url(), source })?;

        let keys = KeySet::parse(&bytes)
            .map_err(|source| ProviderError::Keys { url: key_set_url(), source })?;

        let issuer = self.access_token_issuer.as_ref().unwrap_or(&self.issuer).clone();
        Ok(Signer { issuer, keys })
    }
}
