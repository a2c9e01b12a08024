//! The public keys of a provider (JWKS, RFC 7517).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, KeyAlgorithm, PublicKeyUse, RSAKeyParameters};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

/// Maximum number of keys in a provider's key set. Two or three are typical.
const MAX_KEYS: usize = 100;

/// The reason why a provider's key set cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// The OIDC provider's document is not a valid key set (JWKS).
    #[error("this is not a valid key set (JWKS): {0}")]
    Json(#[from] serde_json::Error),
    /// The OIDC provider's key set has more keys than the limit.
    #[error("there are {0} keys, at most {MAX_KEYS} are read")]
    TooMany(usize),
    /// The OIDC provider's key set has no asymmetric signature key.
    #[error("no key in it is for signatures by RSA, EC or EdDSA")]
    NoneUsable,
}

/// One of an OIDC provider's public keys for verifying tokens.
#[derive(Debug, Clone)]
pub(super) struct Key {
    /// The id (`kid`) by which tokens name this key; `None` if the provider gives none.
    id: Option<String>,
    pub(super) decoding: DecodingKey,
    family: AlgorithmFamily,
    /// The only algorithm that the key may be used with, if it specifies one.
    algorithm: Option<KeyAlgorithm>,
}

impl Key {
    /// Returns true if the key can be used with `algorithm`.
    pub(super) fn supports(&self, algorithm: Algorithm) -> bool {
        let is_for_another =
            self.algorithm.is_some_and(|only| only != KeyAlgorithm::from(algorithm));
        !is_for_another && self.family == algorithm.family()
    }
}

/// A provider's key set. Several keys may share an id (RFC 7517 4.5): Keycloak lists a key once for
/// each of its algorithms.
#[derive(Debug, Clone)]
pub struct KeySet {
    keys: Vec<Key>,
}

impl KeySet {
    /// Parses a key set. Keys that are not for signatures or are of an unknown type are skipped.
    /// Symmetric keys are skipped too, because a signature that the verifier could also create
    /// authenticates nothing.
    ///
    /// # Errors
    /// Fails if the document is not a key set, has too many keys, or has no usable key.
    pub fn parse(bytes: &[u8]) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }

        let set: Set = serde_json::from_slice(bytes)?;
        if set.keys.len() > MAX_KEYS {
            return Err(KeySetError::TooMany(set.keys.len()));
        }

        let keys: Vec<_> = set.keys.into_iter().filter_map(parse_signing_key).collect();
        if keys.is_empty() { Err(KeySetError::NoneUsable) } else { Ok(Self { keys }) }
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns true if there are no keys, which never holds for a parsed set.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the keys that may have signed a token: those with its `kid`, or all if it has none.
    /// AD FS omits `kid` in access tokens, and a provider with a single key may do so too (OpenID
    /// Connect Core 10.1).
    pub(super) fn candidates(&self, id: Option<&str>) -> Vec<&Key> {
        self.keys.iter().filter(|key: &&Key| id.is_none() || key.id.as_deref() == id).collect()
    }
}

fn parse_signing_key(value: Value) -> Option<Key> {
    let jwk: Jwk = serde_json::from_value(value).ok()?;
    if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
        return None;
    }

    let decoding = match &jwk.algorithm {
        AlgorithmParameters::RSA(key) => decode_rsa(key)?,
        _ => DecodingKey::from_jwk(&jwk).ok()?,
    };

    let family = decoding.family();
    let key = Key { id: jwk.common.key_id, decoding, family, algorithm: jwk.common.key_algorithm };
    (family != AlgorithmFamily::Hmac).then_some(key)
}

/// Decodes an RSA key, tolerating a leading zero byte or `=` padding in the modulus, which some
/// providers add (RFC 7518 6.3.1.1 warns of the former).
fn decode_rsa(key: &RSAKeyParameters) -> Option<DecodingKey> {
    let decode_number = |text: &str| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok();
    let modulus = decode_number(&key.n)?;
    let first = modulus.iter().position(|byte| *byte != 0)?;
    Some(DecodingKey::from_rsa_raw_components(modulus.get(first..)?, &decode_number(&key.e)?))
}
