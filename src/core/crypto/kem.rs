//! HPKE (RFC 9180) in base mode, for each [`CipherSuite`]: key pairs, encryption and decryption of
//! one message.

use std::fmt;

use bytes::Bytes;
use hpke::aead::{AeadTag, AesGcm256};
use hpke::inout::InOutBuf;
use hpke::kdf::HkdfSha256;
// Both of these KEMs reject an X25519 shared secret of zero. The crate's plain `XWing` is not used:
// it accepts that secret, and its behaviour is announced to change with the RFC.
use hpke::kem::{X25519HkdfSha256 as X25519, XWingRejectNonContrib as XWing};
use hpke::{Deserializable as _, HpkeError, Kem, OpModeR, OpModeS, Serializable as _};
use rand::CryptoRng;
use zeroize::Zeroizing;

use crate::domain::{CipherSuite, KemPublicKey};

use super::CryptoError;

/// Length of AES-GCM's authentication tag, in bytes.
pub(super) const TAG_BYTES: usize = 16;
/// Length of a serialised private key, in bytes: an X25519 scalar, or the seed of an X-Wing key.
/// The length does not reveal the suite, so the suite must be authenticated with the key.
const PRIVATE_KEY_BYTES: usize = 32;

/// An HPKE private key. Wiped from memory when dropped, never printed.
pub struct PrivateKey(SuiteKey);

enum SuiteKey {
    X25519(<X25519 as Kem>::PrivateKey),
    XWing(Box<<XWing as Kem>::PrivateKey>),
}

impl PrivateKey {
    /// Generates a private key of a cipher suite.
    pub fn generate(suite: CipherSuite, rng: &mut (impl CryptoRng + ?Sized)) -> Self {
        let mut seed = Zeroizing::new([0; PRIVATE_KEY_BYTES]);
        rng.fill_bytes(seed.as_mut());

        Self(match suite {
            CipherSuite::X25519 => SuiteKey::X25519(X25519::derive_keypair(seed.as_ref()).0),
            CipherSuite::XWing => SuiteKey::XWing(Box::new(XWing::derive_keypair(seed.as_ref()).0)),
        })
    }

    /// Creates a private key of a cipher suite from its serialised form.
    pub fn from_slice(suite: CipherSuite, bytes: &[u8]) -> Result<Self, CryptoError> {
        let key = match suite {
            CipherSuite::X25519 => {
                <X25519 as Kem>::PrivateKey::from_bytes(bytes).map(SuiteKey::X25519)
            }
            CipherSuite::XWing => {
                <XWing as Kem>::PrivateKey::from_bytes(bytes).map(Box::new).map(SuiteKey::XWing)
            }
        };
        key.map(Self).map_err(|_| CryptoError::BadPrivateKey)
    }

    /// Returns the public key of this private key.
    pub fn public_key(&self) -> KemPublicKey {
        match &self.0 {
            SuiteKey::X25519(key) => {
                KemPublicKey::serialised(CipherSuite::X25519, &X25519::sk_to_pk(key).to_bytes())
            }
            SuiteKey::XWing(key) => {
                KemPublicKey::serialised(CipherSuite::XWing, &XWing::sk_to_pk(key).to_bytes())
            }
        }
    }

    /// Returns true if [`decrypt`] would succeed without associated data. X25519 uses the HPKE of
    /// rustls, which is faster and does not zeroise its shared secrets.
    pub(super) fn opens_offline(
        &self,
        encapsulated_key: &[u8],
        info: &[u8],
        sealed: &[u8],
    ) -> bool {
        use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
        use rustls::crypto::hpke::{EncapsulatedSecret, Hpke as _, HpkePrivateKey};

        // The faster path is only for X25519, and only for an encapsulated key of the exact length
        // that both libraries accept. Everything else goes through `decrypt`.
        if !matches!(self.0, SuiteKey::X25519(_))
            || encapsulated_key.len() != CipherSuite::X25519.encapsulated_key_bytes()
        {
            return decrypt(self, encapsulated_key, info, &[], sealed).is_ok();
        }

        let encapsulated = EncapsulatedSecret(encapsulated_key.to_vec());
        let key = HpkePrivateKey::from(self.expose_secret().to_vec());
        SUITE.open(&encapsulated, info, &[], sealed, &key).map(Zeroizing::new).is_ok()
    }

    pub(super) fn expose_secret(&self) -> Zeroizing<[u8; PRIVATE_KEY_BYTES]> {
        let mut bytes = Zeroizing::new([0; PRIVATE_KEY_BYTES]);
        match &self.0 {
            SuiteKey::X25519(key) => key.write_exact(bytes.as_mut()),
            SuiteKey::XWing(key) => key.write_exact(bytes.as_mut()),
        }
        bytes
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey([redacted])")
    }
}

/// Encrypts `buffer` in place, appends the tag and returns the encapsulated key. The buffer should
/// have spare capacity for the tag.
pub(super) fn encrypt(
    public_key: &KemPublicKey,
    buffer: &mut Vec<u8>,
    info: &[u8],
    aad: &[u8],
    rng: &mut (impl CryptoRng + ?Sized),
) -> Result<Bytes, CryptoError> {
    let key = public_key.bytes();
    let encapsulated = match public_key.suite() {
        CipherSuite::X25519 => encrypt_with::<X25519>(key, buffer, info, aad, rng),
        CipherSuite::XWing => encrypt_with::<XWing>(key, buffer, info, aad, rng),
    };
    encapsulated.map_err(|_| CryptoError::BadPublicKey)
}

fn encrypt_with<K: Kem>(
    public_key: &[u8],
    buffer: &mut Vec<u8>,
    info: &[u8],
    aad: &[u8],
    mut rng: &mut (impl CryptoRng + ?Sized),
) -> Result<Bytes, HpkeError> {
    let (encapsulated, tag) =
        hpke::single_shot_seal_inout_detached_with_rng::<AesGcm256, HkdfSha256, K>(
            &OpModeS::Base,
            &K::PublicKey::from_bytes(public_key)?,
            info,
            InOutBuf::from(buffer.as_mut_slice()),
            aad,
            &mut rng,
        )?;

    buffer.extend_from_slice(&tag.to_bytes());
    Ok(Bytes::copy_from_slice(&encapsulated.to_bytes()))
}

/// Decrypts the output of [`encrypt`]: `sealed` is the ciphertext followed by its tag.
pub(super) fn decrypt(
    private_key: &PrivateKey,
    encapsulated_key: &[u8],
    info: &[u8],
    aad: &[u8],
    sealed: &[u8],
) -> Result<Zeroizing<Vec<u8>>, CryptoError> {
    let plaintext = match &private_key.0 {
        SuiteKey::X25519(key) => decrypt_with::<X25519>(key, encapsulated_key, info, aad, sealed),
        SuiteKey::XWing(key) => decrypt_with::<XWing>(key, encapsulated_key, info, aad, sealed),
    };
    plaintext.map_err(|_| CryptoError::DecryptionFailed)
}

fn decrypt_with<K: Kem>(
    private_key: &K::PrivateKey,
    encapsulated_key: &[u8],
    info: &[u8],
    aad: &[u8],
    sealed: &[u8],
) -> Result<Zeroizing<Vec<u8>>, HpkeError> {
    let (ciphertext, tag) = sealed.split_last_chunk::<TAG_BYTES>().ok_or(HpkeError::OpenError)?;
    let mut buffer = Zeroizing::new(ciphertext.to_vec());

    hpke::single_shot_open_inout_detached::<AesGcm256, HkdfSha256, K>(
        &OpModeR::Base,
        private_key,
        &K::EncappedKey::from_bytes(encapsulated_key)?,
        info,
        InOutBuf::from(buffer.as_mut_slice()),
        aad,
        &AeadTag::from_bytes(tag)?,
    )?;
    Ok(buffer)
}

#[cfg(test)]
mod tests;
