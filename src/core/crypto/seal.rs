//! Encryption of recovery keys and key packages: HPKE (RFC 9180) in base mode with DHKEM(X25519,
//! HKDF-SHA256), HKDF-SHA256 and AES-256-GCM.
//!
//! The identity of the key is bound as associated data, so a ciphertext that is moved to another
//! record fails to decrypt.

use std::fmt;

use bytes::Bytes;
use hpke::aead::{AeadTag, AesGcm256};
use hpke::inout::InOutBuf;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _};
use rand::CryptoRng;
use zeroize::Zeroizing;

use crate::bug_injection::{self, InjectedBug};
use crate::domain::{
    ClusterId, DeviceId, Epoch, KeyVersion, ProtectorId, ProtectorKind, Sealed, VolumeId, limits,
};

use super::{CryptoError, Secret};

/// HPKE's `info` parameter for recovery keys and key packages. It names the product and the format
/// version.
const INFO: &[u8] = b"holdfast seal v1";
/// Length of AES-GCM's authentication tag, in bytes.
pub(super) const TAG_BYTES: usize = 16;
/// Length to which a recovery key is padded before encryption, so that the ciphertext length does
/// not reveal its kind.
pub const KEY_PLAINTEXT_BYTES: usize = 128;
/// Maximum plaintext size of a key package, in bytes.
const MAX_PACKAGE_BYTES: usize = limits::MAX_SEALED_PACKAGE_BYTES - TAG_BYTES;
/// Length in bytes of the associated data that binds a ciphertext to its key record.
const AAD_BYTES: usize = 4 * 16 + 1 + 4 + 4 + 1;

/// The public key to which recovery keys are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EscrowPublicKey {
    /// The cluster that holds the private key.
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// The X25519 public key to which recovery keys of this epoch are encrypted.
    pub key: [u8; 32],
}

/// The identity of an encrypted recovery key, which is bound to the ciphertext as associated data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Binding {
    pub cluster: ClusterId,
    /// The device that escrows the key.
    pub device: DeviceId,
    /// The volume that the key unlocks.
    pub volume: VolumeId,
    pub protector: ProtectorId,
    pub protector_kind: ProtectorKind,
    /// The version assigned to the key.
    pub version: KeyVersion,
}

/// Selects one of the two secrets of a key record: the recovery key or the key package.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Key,
    Package,
}

/// An X25519 private key. Wiped from memory when dropped, never printed.
pub struct PrivateKey(<X25519HkdfSha256 as Kem>::PrivateKey);

impl PrivateKey {
    pub fn generate(rng: &mut (impl CryptoRng + ?Sized)) -> Self {
        let mut seed = Zeroizing::new([0; 32]);
        rng.fill_bytes(seed.as_mut());
        Self(X25519HkdfSha256::derive_keypair(seed.as_ref()).0)
    }

    /// Creates an X25519 private key from its 32 bytes.
    ///
    /// # Errors
    /// Fails if the length is wrong.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, CryptoError> {
        let key = <X25519HkdfSha256 as Kem>::PrivateKey::from_bytes(bytes);
        key.map(Self).map_err(|_| CryptoError::BadPrivateKey)
    }

    pub fn public_key(&self) -> [u8; 32] {
        X25519HkdfSha256::sk_to_pk(&self.0).to_bytes().into()
    }

    pub(super) fn expose_secret(&self) -> Zeroizing<[u8; 32]> {
        let mut bytes = Zeroizing::new([0; 32]);
        self.0.write_exact(bytes.as_mut());
        bytes
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey([redacted])")
    }
}

/// Encrypts a secret to the escrow key. A recovery key is padded with zero bytes to
/// [`KEY_PLAINTEXT_BYTES`]; a key package is not padded.
///
/// # Errors
/// Fails if the secret is empty or too long, if a recovery key ends in a zero byte, if the binding
/// and the key belong to different clusters, or if the public key is invalid.
pub fn seal(
    escrow_key: &EscrowPublicKey,
    binding: &Binding,
    part: Part,
    secret: &[u8],
    rng: &mut (impl CryptoRng + ?Sized),
) -> Result<Sealed, CryptoError> {
    let mut buffer = plaintext(escrow_key, binding, part, secret)?;
    let aad = associated_data(binding, escrow_key.epoch, part);
    let encapsulated_key = encrypt(&escrow_key.key, &mut buffer, INFO, &aad, rng)?;
    let ciphertext = Bytes::copy_from_slice(&buffer);
    Ok(Sealed { epoch: escrow_key.epoch, encapsulated_key, ciphertext })
}

/// Encrypts like [`seal`] in half the time, for bulk imports of a million keys. It uses the HPKE of
/// rustls, with X25519 from AWS-LC. That implementation does not zeroise its shared secrets, so it
/// is only for imports, which have already read all keys from a file or a database.
///
/// # Errors
/// See [`seal`].
pub fn seal_imported(
    escrow_key: &EscrowPublicKey,
    binding: &Binding,
    part: Part,
    secret: &[u8],
) -> Result<Sealed, CryptoError> {
    use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
    use rustls::crypto::hpke::{Hpke as _, HpkePublicKey};

    let plaintext = plaintext(escrow_key, binding, part, secret)?;
    let aad = associated_data(binding, escrow_key.epoch, part);
    let sealed = SUITE.seal(INFO, &aad, &plaintext, &HpkePublicKey(escrow_key.key.to_vec()));
    let (encapsulated, ciphertext) = sealed.map_err(|_| CryptoError::BadPublicKey)?;
    let encapsulated_key = encapsulated.0.try_into().map_err(|_| CryptoError::BadPublicKey)?;
    Ok(Sealed { epoch: escrow_key.epoch, encapsulated_key, ciphertext: ciphertext.into() })
}

/// Validates a secret and returns the padded plaintext.
fn plaintext(
    escrow_key: &EscrowPublicKey,
    binding: &Binding,
    part: Part,
    secret: &[u8],
) -> Result<Zeroizing<Vec<u8>>, CryptoError> {
    if binding.cluster != escrow_key.cluster {
        return Err(CryptoError::ForeignCluster);
    }
    check_plaintext(part, secret)?;
    let padded = if part == Part::Key { KEY_PLAINTEXT_BYTES } else { secret.len() };
    // Reserve capacity for the tag up front: a reallocation would leave a copy of the secret in
    // memory.
    let mut buffer = Zeroizing::new(Vec::with_capacity(padded.saturating_add(TAG_BYTES)));
    buffer.extend_from_slice(secret);
    buffer.resize(padded, 0);
    Ok(buffer)
}

/// Encrypts `buffer` in place with HPKE, appends the tag and returns the encapsulated key. The
/// buffer should have spare capacity for the tag.
pub(super) fn encrypt(
    public_key: &[u8; 32],
    buffer: &mut Vec<u8>,
    info: &[u8],
    aad: &[u8],
    rng: &mut (impl CryptoRng + ?Sized),
) -> Result<[u8; 32], CryptoError> {
    let public_key = <X25519HkdfSha256 as Kem>::PublicKey::from_bytes(public_key)
        .map_err(|_| CryptoError::BadPublicKey)?;
    let mut seed = Zeroizing::new([0; 32]);
    rng.fill_bytes(seed.as_mut());
    let (encapsulated, tag) =
        hpke::single_shot_seal_inout_detached_with_rng::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
            &OpModeS::Base,
            &public_key,
            info,
            InOutBuf::from(buffer.as_mut_slice()),
            aad,
            &mut SeedRng(seed),
        )
        .map_err(|_| CryptoError::BadPublicKey)?;
    buffer.extend_from_slice(&tag.to_bytes());
    Ok(encapsulated.to_bytes().into())
}

/// Decrypts the output of [`seal`], and strips the zero padding of a recovery key. The caller must
/// check that the result is a well-formed key, because the sender alone chose the plaintext.
///
/// # Errors
/// Returns [`CryptoError::DecryptionFailed`] if any bound field differs or the ciphertext was
/// modified.
pub fn open(
    private_key: &PrivateKey,
    binding: &Binding,
    part: Part,
    sealed: &Sealed,
) -> Result<Secret, CryptoError> {
    let aad = associated_data(binding, sealed.epoch, part);
    let mut buffer =
        decrypt(private_key, &sealed.encapsulated_key, INFO, &aad, &sealed.ciphertext)?;
    let mut secret = Secret::new(std::mem::take(&mut *buffer));
    if part == Part::Key {
        let kept = secret.expose_secret().iter().rposition(|byte| *byte != 0);
        secret.truncate(kept.map_or(0, |last| last.saturating_add(1)));
    }
    Ok(secret)
}

pub(super) fn decrypt(
    private_key: &PrivateKey,
    encapsulated_key: &[u8; 32],
    info: &[u8],
    aad: &[u8],
    sealed: &[u8],
) -> Result<Zeroizing<Vec<u8>>, CryptoError> {
    let split = sealed.len().checked_sub(TAG_BYTES).ok_or(CryptoError::DecryptionFailed)?;
    let (ciphertext, tag) = sealed.split_at_checked(split).ok_or(CryptoError::DecryptionFailed)?;
    let tag = AeadTag::<AesGcm256>::from_bytes(tag).map_err(|_| CryptoError::DecryptionFailed)?;
    let encapsulated = <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(encapsulated_key)
        .map_err(|_| CryptoError::DecryptionFailed)?;
    let mut buffer = Zeroizing::new(ciphertext.to_vec());
    hpke::single_shot_open_inout_detached::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
        &OpModeR::Base,
        &private_key.0,
        &encapsulated,
        info,
        InOutBuf::from(buffer.as_mut_slice()),
        aad,
        &tag,
    )
    .map_err(|_| CryptoError::DecryptionFailed)?;
    Ok(buffer)
}

fn check_plaintext(part: Part, secret: &[u8]) -> Result<(), CryptoError> {
    let (what, max, allowed) = match part {
        Part::Key => ("a recovery key", KEY_PLAINTEXT_BYTES, "1 to 128"),
        Part::Package => ("a key package", MAX_PACKAGE_BYTES, "1 to 65520"),
    };
    if secret.is_empty() || secret.len() > max {
        return Err(CryptoError::PlaintextLength { what, bytes: secret.len(), allowed });
    }
    if part == Part::Key && secret.last() == Some(&0) {
        return Err(CryptoError::TrailingZeroByte);
    }
    Ok(())
}

pub(super) fn associated_data(binding: &Binding, epoch: Epoch, part: Part) -> Vec<u8> {
    let kind = match binding.protector_kind {
        ProtectorKind::BitLockerRecoveryPassword => 1,
        ProtectorKind::Luks2RecoveryKey => 2,
        ProtectorKind::SnapdRecoveryKey => 3,
    };
    let part = match part {
        Part::Key => 1,
        Part::Package => 2,
    };
    let mut bytes = Vec::with_capacity(AAD_BYTES);
    bytes.extend_from_slice(binding.cluster.as_bytes());
    bytes.extend_from_slice(binding.device.as_bytes());
    bytes.extend_from_slice(binding.volume.as_bytes());
    bytes.extend_from_slice(binding.protector.as_bytes());
    bytes.push(kind);
    if !bug_injection::is(InjectedBug::VersionUnbound) {
        bytes.extend_from_slice(&binding.version.get().to_be_bytes());
    }
    bytes.extend_from_slice(&epoch.get().to_be_bytes());
    bytes.push(part);
    bytes
}

/// An RNG adapter that passes 32 pre-drawn bytes to HPKE, which uses another version of the `rand`
/// traits and draws exactly that many (the ephemeral key's seed). Further draws would return hashes
/// of the seed, but never occur.
struct SeedRng(Zeroizing<[u8; 32]>);

impl hpke::rand_core::TryRng for SeedRng {
    type Error = std::convert::Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        let mut bytes = [0; 4];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        let mut bytes = [0; 8];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Self::Error> {
        use sha2::Digest as _;
        for chunk in out.chunks_mut(32) {
            for (to, from) in chunk.iter_mut().zip(self.0.iter()) {
                *to = *from;
            }
            let next = sha2::Sha256::digest(self.0.as_ref());
            self.0.copy_from_slice(&next);
        }
        Ok(())
    }
}

impl hpke::rand_core::TryCryptoRng for SeedRng {}

#[cfg(test)]
mod tests;
