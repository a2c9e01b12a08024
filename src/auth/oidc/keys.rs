//! The public keys of a provider (JWKS, RFC 7517).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, KeyAlgorithm, PublicKeyUse, RSAKeyParameters};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

/// Most keys of a provider: two or three are usual.
const KEYS: usize = 100;

/// Why a provider's keys can't be used.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// It is no set of keys.
    #[error("this is not a valid key set (JWKS): {0}")]
    Json(#[from] serde_json::Error),
    /// There are too many.
    #[error("there are {0} keys, at most {KEYS} are read")]
    TooMany(usize),
    /// None of them is of use.
    #[error("no key in it is for signatures by RSA, EC or EdDSA")]
    NoneUsable,
}

/// A public key.
#[derive(Debug, Clone)]
pub(super) struct Key {
    /// What it is called (`kid`).
    id: Option<String>,
    pub(super) decoding: DecodingKey,
    family: AlgorithmFamily,
    /// The only algorithm that it is for, if it says so.
    algorithm: Option<KeyAlgorithm>,
}

impl Key {
    /// Whether it may have signed by this algorithm.
    pub(super) fn fits(&self, algorithm: Algorithm) -> bool {
        let other = self.algorithm.is_some_and(|only| only != KeyAlgorithm::from(algorithm));
        !other && self.family == algorithm.family()
    }
}

/// A provider's keys. Several may have one id (RFC 7517 4.5): Keycloak lists a key once for each of its algorithms.
#[derive(Debug, Clone)]
pub struct KeySet {
    keys: Vec<Key>,
}

impl KeySet {
    /// Reads a set. Keys that are not for signatures or are of a kind that is not known are passed over; so are secrets: a key
    /// that whoever checks could sign with proves nothing.
    ///
    /// # Errors
    /// If it is no set, or no key is left.
    pub fn parse(bytes: &[u8]) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let set: Set = serde_json::from_slice(bytes)?;
        if set.keys.len() > KEYS {
            return Err(KeySetError::TooMany(set.keys.len()));
        }
        let keys: Vec<_> = set.keys.into_iter().filter_map(usable).collect();
        if keys.is_empty() { Err(KeySetError::NoneUsable) } else { Ok(Self { keys }) }
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are none, which never is so.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The keys that a token may mean: those of the id that it names (`kid`), or all. AD FS names none in access tokens, and who has
    /// one key need not (OpenID Connect Core 10.1).
    pub(super) fn meant(&self, id: Option<&str>) -> Vec<&Key> {
        let meant = |key: &&Key| id.is_none() || key.id.as_deref() == id;
        self.keys.iter().filter(meant).collect()
    }
}

fn usable(value: Value) -> Option<Key> {
    let jwk: Jwk = serde_json::from_value(value).ok()?;
    if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
        return None;
    }
    let decoding = match &jwk.algorithm {
        AlgorithmParameters::RSA(key) => rsa(key)?,
        _ => DecodingKey::from_jwk(&jwk).ok()?,
    };
    let family = decoding.family();
    let key = Key { id: jwk.common.key_id, decoding, family, algorithm: jwk.common.key_algorithm };
    (family != AlgorithmFamily::Hmac).then_some(key)
}

/// An RSA key, also of providers that put a zero byte in front of its modulus, or `=` after it, which others leave out (RFC 7518
/// 6.3.1.1 warns of the former).
fn rsa(key: &RSAKeyParameters) -> Option<DecodingKey> {
    let number = |text: &str| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok();
    let modulus = number(&key.n)?;
    let first = modulus.iter().position(|byte| *byte != 0)?;
    Some(DecodingKey::from_rsa_raw_components(modulus.get(first..)?, &number(&key.e)?))
}
