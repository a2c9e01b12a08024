//! What a provider says about itself (OpenID Connect Discovery).

use holdfast_core::domain::Issuer;
use serde::Deserialize;

use super::keys::{KeySet, KeySetError};
use crate::fetch::{FetchError, Fetcher};

/// Largest description of a provider, in bytes.
const METADATA_BYTES: usize = 64 * 1024;
/// Largest set of keys, in bytes.
const KEYS_BYTES: usize = 256 * 1024;
const WELL_KNOWN: &str = ".well-known/openid-configuration";

/// Why a provider can't be used.
#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    /// It gave no answer.
    #[error("{url}: {source}")]
    Fetch {
        /// What was asked for.
        url: String,
        /// Why there is none.
        source: FetchError,
    },
    /// Its description is none.
    #[error("{url}: this is not a valid description of a provider: {what}")]
    Metadata {
        /// Where it was.
        url: String,
        /// What is wrong.
        what: String,
    },
    /// Its keys are none.
    #[error("{url}: {source}")]
    Keys {
        /// Where they were.
        url: String,
        /// What is wrong.
        source: KeySetError,
    },
}

/// Whose signature an access token has to have, and whom it has to name as its issuer.
#[derive(Debug, Clone)]
pub struct Signer {
    /// What stands in `iss`.
    pub issuer: String,
    /// Its keys.
    pub keys: KeySet,
}

/// A provider's description of itself.
#[derive(Debug, Clone, Deserialize)]
pub struct Metadata {
    issuer: String,
    /// Its name in access tokens, if that is another one: AD FS has one for these and one for ID tokens ([MS-OIDCE] 3.2.5.3.1.3).
    #[serde(default)]
    access_token_issuer: Option<String>,
    jwks_uri: String,
    #[serde(default)]
    pub(super) authorization_endpoint: String,
    #[serde(default)]
    pub(super) token_endpoint: String,
}

impl Metadata {
    /// Asks a provider, and checks that it is the one that was meant.
    ///
    /// # Errors
    /// If there is no answer, or it is another provider's.
    pub async fn discover(fetcher: &Fetcher, issuer: &Issuer) -> Result<Self, ProviderError> {
        let url = format!("{}/{WELL_KNOWN}", issuer.as_str().trim_end_matches('/'));
        let bytes = match fetcher.get(&url, METADATA_BYTES).await {
            Ok(bytes) => bytes,
            Err(source) => return Err(ProviderError::Fetch { url, source }),
        };
        let read: Result<Self, _> = serde_json::from_slice(&bytes);
        let what = match read {
            // Another spelling would be another issuer, and so another person in each of its tokens.
            Ok(read) if read.issuer == issuer.as_str() => return Ok(read),
            Ok(read) => format!("its issuer is {:?}, not {issuer}", read.issuer),
            Err(error) => error.to_string(),
        };
        Err(ProviderError::Metadata { url, what })
    }

    /// What its access tokens are checked by. That this description names the issuer takes nothing from the check: it comes from
    /// the configured provider, and names the keys that are believed.
    ///
    /// # Errors
    /// If there is no answer, or no key in it that can be used.
    pub async fn signer(&self, fetcher: &Fetcher) -> Result<Signer, ProviderError> {
        let url = || self.jwks_uri.clone();
        let bytes = fetcher.get(&self.jwks_uri, KEYS_BYTES).await;
        let bytes = bytes.map_err(|source| ProviderError::Fetch { url: url(), source })?;
        let keys = KeySet::parse(&bytes);
        let keys = keys.map_err(|source| ProviderError::Keys { url: url(), source })?;
        let issuer = self.access_token_issuer.as_ref().unwrap_or(&self.issuer).clone();
        Ok(Signer { issuer, keys })
    }
}
