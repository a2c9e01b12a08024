//! The root key: the only secret that an operator keeps. It protects all other keys.
//!
//! It is read from a file that only its owner can read and that is outside the data directory, so a
//! copy of the data alone is useless. It wraps the private keys of the keyring and never leaves the
//! process.

#[cfg(unix)]
mod file;

use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
use bytes::Bytes;
use rand::CryptoRng;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::domain::{CipherSuite, ClusterId, Epoch};

use super::{CryptoError, Secret};

/// Prefix of a root key file's text; 64 lower-case hexadecimal digits follow.
pub const ROOT_KEY_PREFIX: &str = "holdfast-root-key-v1:";
/// Length of a root key, in bytes.
pub const ROOT_KEY_BYTES: usize = 32;
const CHECK_LABEL: &[u8] = b"holdfast root check v1\0";
const WRAPPING_KEY_LABEL: &[u8] = b"holdfast root wrapping key v1\0";
const WRAP_LABEL: &[u8] = b"holdfast wrap v1\0";
/// Format version, stored as the first byte of a wrapped key.
const WRAP_VERSION: u8 = 1;
const TAG_BYTES: usize = 16;

/// The kind of key that the root key wraps. It is bound as associated data, so one wrapped key
/// cannot be substituted for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WrapPurpose {
    /// The wrapped key is the escrow signer's private key.
    Signer,
    /// The wrapped key is the escrow private key of this epoch. The suite is bound too, because the
    /// private keys of all suites have the same length.
    Epoch(Epoch, CipherSuite),
    /// The wrapped key is the private key of the agent CA with this number.
    AgentCa(u32),
    /// The wrapped value is a server's copy of the settings' secrets, under that server's own key.
    SettingSecrets,
}

/// The root key. Wiped from memory when dropped, never printed.
pub struct RootKey(Zeroizing<[u8; 32]>);

impl RootKey {
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Creates a root key from a slice, or returns `None` if the length is wrong.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        let mut key = Zeroizing::new([0; ROOT_KEY_BYTES]);
        if bytes.len() != key.len() {
            return None;
        }

        key.copy_from_slice(bytes);
        Some(Self(key))
    }

    pub(super) fn bytes(&self) -> &[u8; ROOT_KEY_BYTES] {
        &self.0
    }

    /// Returns the root key's bytes, for the one request that initialises a cluster with them.
    pub fn expose_secret(&self) -> &[u8] {
        self.0.as_ref()
    }

    pub fn generate(rng: &mut (impl CryptoRng + ?Sized)) -> Self {
        let mut bytes = Zeroizing::new([0; 32]);
        rng.fill_bytes(bytes.as_mut());
        Self(bytes)
    }

    /// Returns the content of the root key file, including the trailing newline.
    pub fn expose_file_text(&self) -> Zeroizing<String> {
        let mut digits = Zeroizing::new([0; 64]);
        let mut text = Zeroizing::new(String::with_capacity(96));
        text.push_str(ROOT_KEY_PREFIX);
        if hex::encode_to_slice(self.0.as_ref(), digits.as_mut()).is_ok() {
            text.extend(digits.iter().copied().map(char::from));
        }
        text.push('\n');
        text
    }

    /// Returns the key check value, which identifies the correct root key. It is public and differs
    /// between clusters.
    pub fn check_value(&self, cluster: ClusterId) -> Result<[u8; 32], CryptoError> {
        self.derive(CHECK_LABEL, cluster).map(|value| *value)
    }

    /// Compares the key check value with `recorded` in constant time.
    ///
    /// # Errors
    /// Returns [`CryptoError::WrongRootKey`] if this is not the cluster's root key.
    pub fn check(&self, cluster: ClusterId, recorded: &[u8; 32]) -> Result<(), CryptoError> {
        let is_equal = self.check_value(cluster)?.ct_eq(recorded);
        if bool::from(is_equal) { Ok(()) } else { Err(CryptoError::WrongRootKey) }
    }

    /// Wraps a secret for `purpose`, using AES-256-GCM with a random nonce.
    pub fn wrap(
        &self,
        purpose: WrapPurpose,
        cluster: ClusterId,
        secret: &[u8],
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Bytes, CryptoError> {
        let mut nonce = [0; NONCE_LEN];
        rng.fill_bytes(&mut nonce);

        let mut buffer = Zeroizing::new(Vec::with_capacity(secret.len().saturating_add(TAG_BYTES)));
        buffer.extend_from_slice(secret);
        self.wrapping_key(cluster)?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(wrap_associated_data(purpose, cluster)),
                &mut *buffer,
            )
            .map_err(|_| CryptoError::Library("AES-256-GCM"))?;

        let mut wrapped = Vec::with_capacity(buffer.len().saturating_add(1 + NONCE_LEN));
        wrapped.push(WRAP_VERSION);
        wrapped.extend_from_slice(&nonce);
        wrapped.extend_from_slice(&buffer);
        Ok(wrapped.into())
    }

    /// Unwraps the output of [`RootKey::wrap`]. Returns `None` if it is corrupt or was wrapped in
    /// another context.
    pub fn unwrap(
        &self,
        purpose: WrapPurpose,
        cluster: ClusterId,
        wrapped: &[u8],
    ) -> Result<Option<Secret>, CryptoError> {
        let Some((&WRAP_VERSION, rest)) = wrapped.split_first() else { return Ok(None) };
        let Some((nonce, ciphertext)) = rest.split_first_chunk::<NONCE_LEN>() else {
            return Ok(None);
        };

        let mut secret = Zeroizing::new(ciphertext.to_vec());
        let key = self.wrapping_key(cluster)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let aad = Aad::from(wrap_associated_data(purpose, cluster));
        let Ok(plaintext) = key.open_in_place(nonce, aad, secret.as_mut_slice()) else {
            return Ok(None);
        };
        let length = plaintext.len();

        let mut secret = Secret::new(std::mem::take(&mut *secret));
        secret.truncate(length);
        Ok(Some(secret))
    }

    fn wrapping_key(&self, cluster: ClusterId) -> Result<LessSafeKey, CryptoError> {
        let bytes = self.derive(WRAPPING_KEY_LABEL, cluster)?;
        UnboundKey::new(&AES_256_GCM, bytes.as_ref())
            .map(LessSafeKey::new)
            .map_err(|_| CryptoError::Library("AES-256-GCM"))
    }

    /// Derives a key with HKDF-Expand (RFC 5869). The root key is uniformly random, so the extract
    /// step is not needed.
    pub(super) fn derive(
        &self,
        label: &[u8],
        cluster: ClusterId,
    ) -> Result<Zeroizing<[u8; 32]>, CryptoError> {
        let mut out = Zeroizing::new([0; 32]);
        Prk::new_less_safe(HKDF_SHA256, self.0.as_ref())
            .expand(&[label, cluster.as_bytes()], HKDF_SHA256)
            .and_then(|okm| okm.fill(out.as_mut()))
            .map_err(|_| CryptoError::Library("HKDF"))?;
        Ok(out)
    }
}

impl fmt::Debug for RootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RootKey([redacted])")
    }
}

fn wrap_associated_data(purpose: WrapPurpose, cluster: ClusterId) -> Vec<u8> {
    let (tag, number) = match purpose {
        WrapPurpose::Signer => (1, 0),
        WrapPurpose::Epoch(epoch, _) => (2, epoch.get()),
        WrapPurpose::AgentCa(number) => (3, number),
        WrapPurpose::SettingSecrets => (4, 0),
    };

    // After the label come at most 23 bytes: tag (1), cluster id (16), number (4) and KEM id (2).
    let mut bytes = Vec::with_capacity(WRAP_LABEL.len().saturating_add(23));
    bytes.extend_from_slice(WRAP_LABEL);
    bytes.push(tag);
    bytes.extend_from_slice(cluster.as_bytes());
    bytes.extend_from_slice(&number.to_be_bytes());
    if let WrapPurpose::Epoch(_, suite) = purpose {
        bytes.extend_from_slice(&suite.kem_id().to_be_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests;
