//! Writes and reads the JWE of a clevis token: one `tang` pin per server, under an `sss` pin with
//! the threshold 1, so that clevis asks all servers at once and needs one answer.
//!
//! The members of every header are in alphabetical order, because clevis.go re-encodes a header
//! before it checks the authentication tag, and the bytes must come out the same.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use p256::SecretKey;
use rand::CryptoRng;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::{COORDINATE_BYTES, ExchangeKey, Point};
use crate::crypto::CryptoError;
use crate::domain::{BindingId, DeviceId};

/// The prime 2^256 - 189 in base64url. clevis.go tests that the modulus is prime.
const PRIME: &str = "_________________________________________0M";
/// The `OtherInfo` of the Concat KDF (RFC 7518, section 4.6.2): the algorithm, two empty parties
/// and the key's size in bits.
const KDF_INFO: &[u8] = b"\0\0\0\x07A256GCM\0\0\0\0\0\0\0\0\0\0\x01\0";

/// The device and the servers that the URLs of a token name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenUrls {
    pub device: DeviceId,
    pub servers: BTreeSet<SocketAddr>,
}

impl TokenUrls {
    /// Reads the member `jwe` of a token. Returns `None` unless it has the form that [`encrypt`]
    /// writes, and every share uses the key of `binding`.
    pub fn read(jwe: &Value, binding: BindingId) -> Option<Self> {
        let has_value =
            |header: &Value, pointer: &str, value: Value| header.pointer(pointer) == Some(&value);
        let outer = decode_header(jwe.get("protected")?.as_str()?)?;
        if !has_value(&outer, "/clevis/pin", json!("sss"))
            || !has_value(&outer, "/clevis/sss/t", json!(1))
        {
            return None;
        }

        let mut first_device = None;
        let mut servers = BTreeSet::new();
        for share in outer.pointer("/clevis/sss/jwe")?.as_array()? {
            let share = decode_header(share.as_str()?)?;
            let url = share.pointer("/clevis/tang/url")?.as_str()?;
            let (server, device) = url.strip_prefix("http://")?.split_once('/')?;
            let device: DeviceId = device.parse().ok()?;

            let is_tang = has_value(&share, "/clevis/pin", json!("tang"));
            let uses_binding =
                has_value(&share, "/kid", json!(URL_SAFE_NO_PAD.encode(binding.as_bytes())));
            let expected_device = *first_device.get_or_insert(device);
            if !is_tang || !uses_binding || device != expected_device {
                return None;
            }

            servers.insert(server.parse().ok()?);
        }

        Some(Self { device: first_device?, servers })
    }
}

/// Decodes the protected header with which a compact JWE starts.
fn decode_header(jwe: &str) -> Option<Value> {
    let encoded = jwe.split('.').next()?;
    let json = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Encrypts a passphrase to a public exchange key, and returns the member `jwe` of its token.
pub fn encrypt(
    passphrase: &[u8],
    key: &Point,
    urls: &TokenUrls,
    rng: &mut impl CryptoRng,
) -> Result<Value, CryptoError> {
    // The content key must be less than `PRIME`. Every scalar of P-256 is, so a random scalar is
    // used.
    let content_key: Zeroizing<[u8; 32]> = Zeroizing::new(random_scalar(rng)?.to_bytes().into());

    let mut shares = Vec::new();
    for (x, server) in (1..=u8::MAX).zip(&urls.servers) {
        // A share is a point (x, y) of the polynomial. With the threshold 1, the polynomial is
        // constant, so y is the content key for every x.
        let share = Zeroizing::new([[x; 32].as_slice(), content_key.as_slice()].concat());
        let url = format!("http://{server}/{}", urls.device);
        let jwe = encrypt_share(&share, key, &url, rng)?;
        shares.push(jwe);
    }

    let clevis = json!({ "pin": "sss", "sss": { "jwe": shares, "p": PRIME, "t": 1 } });
    let header = json!({ "alg": "dir", "clevis": clevis, "enc": "A256GCM" });
    let [protected, encrypted_key, iv, ciphertext, tag] =
        encrypt_to_jwe_parts(&header, &content_key, passphrase, rng)?;

    // RFC 7516 says to omit an empty `encrypted_key`. It is written anyway, because
    // clevis-luks-udisks2 skips a token that lacks it.
    Ok(json!({
        "ciphertext": ciphertext,
        "encrypted_key": encrypted_key,
        "iv": iv,
        "protected": protected,
        "tag": tag,
    }))
}

/// Generates a random scalar of P-256. Fails once in 2^32 calls, when the random number exceeds the
/// order of the curve.
fn random_scalar(rng: &mut impl CryptoRng) -> Result<SecretKey, CryptoError> {
    let mut bytes = Zeroizing::new([0; COORDINATE_BYTES]);
    rng.fill_bytes(bytes.as_mut_slice());
    SecretKey::from_slice(bytes.as_slice()).map_err(|_| CryptoError::BadPrivateKey)
}

fn encrypt_share(
    share: &[u8],
    key: &Point,
    url: &str,
    rng: &mut impl CryptoRng,
) -> Result<String, CryptoError> {
    let ephemeral = ExchangeKey(random_scalar(rng)?);
    let [x, y] = key.coordinates();
    let advertised = json!({
        "alg": "ECMR", "crv": "P-256", "key_ops": ["deriveKey"], "kty": "EC", "x": x, "y": y,
    });

    let [x, y] = ephemeral.public_key().coordinates();
    let header = json!({
        "alg": "ECDH-ES",
        "clevis": { "pin": "tang", "tang": { "adv": { "keys": [advertised] }, "url": url } },
        "enc": "A256GCM",
        "epk": { "crv": "P-256", "kty": "EC", "x": x, "y": y },
        "kid": URL_SAFE_NO_PAD.encode(key.thumbprint().as_bytes()),
    });

    let share_key = concat_kdf(&ephemeral.exchange(key))?;
    Ok(encrypt_to_jwe_parts(&header, &share_key, share, rng)?.join("."))
}

fn concat_kdf(shared: &Point) -> Result<Zeroizing<[u8; 32]>, CryptoError> {
    let point = Zeroizing::new(shared.to_sec1());
    let x = point.get(1..=COORDINATE_BYTES).ok_or(CryptoError::Library("ECDH"))?;

    // The Concat KDF hashes a round counter, the shared x coordinate and `OtherInfo`. One round of
    // SHA-256 yields the whole key.
    let hash = Sha256::new()
        .chain_update(1_u32.to_be_bytes())
        .chain_update(x)
        .chain_update(KDF_INFO)
        .finalize();
    Ok(Zeroizing::new(hash.into()))
}

/// Encrypts with AES-GCM, and returns the five parts of a compact JWE.
fn encrypt_to_jwe_parts(
    header: &Value,
    key: &[u8; 32],
    plaintext: &[u8],
    rng: &mut impl CryptoRng,
) -> Result<[String; 5], CryptoError> {
    let library_error = |_| CryptoError::Library("AES-GCM");
    let to_base64url = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let protected = to_base64url(header.to_string().as_bytes());

    let mut iv = [0; NONCE_LEN];
    let mut text = Zeroizing::new(plaintext.to_vec());
    rng.fill_bytes(&mut iv);

    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).map_err(library_error)?);
    let nonce = Nonce::assume_unique_for_key(iv);
    let aad = Aad::from(protected.as_bytes());
    let tag =
        key.seal_in_place_separate_tag(nonce, aad, text.as_mut_slice()).map_err(library_error)?;
    Ok([
        protected,
        String::new(),
        to_base64url(&iv),
        to_base64url(&text),
        to_base64url(tag.as_ref()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::system_rng;
    use crate::crypto::tang::tests::key;

    fn token() -> (Value, TokenUrls) {
        let servers =
            ["192.0.2.1:7406", "[2001:db8::1]:7406"].map(|address| address.parse().unwrap());
        let urls = TokenUrls { device: DeviceId::from_bytes([1; 16]), servers: servers.into() };
        (encrypt(b"secret", &key(3).public_key(), &urls, &mut system_rng()).unwrap(), urls)
    }

    fn decode(text: &str) -> Vec<u8> {
        URL_SAFE_NO_PAD.decode(text).unwrap()
    }

    fn sss(jwe: &Value) -> Value {
        decode_header(jwe["protected"].as_str().unwrap()).unwrap()["clevis"]["sss"].clone()
    }

    fn decrypt(parts: &[&str], key: &[u8]) -> Vec<u8> {
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).unwrap());
        let nonce = Nonce::try_assume_unique_for_key(&decode(parts[2])).unwrap();
        let mut text = [decode(parts[3]), decode(parts[4])].concat();
        key.open_in_place(nonce, Aad::from(parts[0].as_bytes()), &mut text[..]).unwrap().to_vec()
    }

    #[test]
    fn each_share_alone_recovers_the_passphrase() {
        let (jwe, _) = token();
        let names = ["protected", "encrypted_key", "iv", "ciphertext", "tag"];
        let outer = names.map(|name| jwe[name].as_str().unwrap());
        let sss = sss(&jwe);

        for index in 0..2_usize {
            let parts: Vec<&str> = sss["jwe"][index].as_str().unwrap().split('.').collect();
            let epk = decode_header(parts[0]).unwrap()["epk"].to_string();
            let shared = key(3).exchange(&Point::from_jwk(epk.as_bytes()).unwrap());
            let share = decrypt(&parts, concat_kdf(&shared).unwrap().as_slice());
            assert_eq!(decrypt(&outer, &share[32..]), b"secret");
        }
    }

    #[test]
    fn concat_kdf_matches_that_of_python_cryptography() {
        assert_eq!(
            hex::encode(concat_kdf(&key(3).public_key()).unwrap().as_slice()),
            "293705d39c8cedeb0afc44dab801ddd464ecf17667abe5ade7b9fc4f0c3c92f0"
        );
    }

    #[test]
    fn encrypted_key_is_present_and_empty() {
        assert_eq!(token().0["encrypted_key"], "");
    }

    #[test]
    fn headers_are_sorted_and_have_no_white_space() {
        let (jwe, _) = token();
        let sss = sss(&jwe);
        for text in [&jwe["protected"], &sss["jwe"][0]] {
            let encoded = text.as_str().unwrap().split('.').next().unwrap();
            let mut sorted = decode_header(encoded).unwrap();
            sorted.sort_all_objects();
            assert_eq!(sorted.to_string().into_bytes(), decode(encoded));
        }
    }

    #[test]
    fn modulus_is_the_largest_prime_of_256_bits() {
        let modulus = decode(sss(&token().0)["p"].as_str().unwrap());
        assert_eq!(hex::encode(modulus), format!("{}{:x}", "ff".repeat(31), 256 - 189));
    }

    #[test]
    fn urls_are_read_only_for_the_key_of_the_token() {
        let (jwe, urls) = token();
        assert_eq!(TokenUrls::read(&jwe, key(3).public_key().thumbprint()), Some(urls));
        assert_eq!(TokenUrls::read(&jwe, key(4).public_key().thumbprint()), None);
    }
}
