//! The trait for decrypting stored keys.

use holdfast_core::crypto::tang::ExchangeKey;
use holdfast_core::crypto::{
    AgentCaSigner, Binding, CryptoError, EscrowPublicKey, Part, Secret, UnlockedKeyring, system_rng,
};
use holdfast_core::domain::{DeviceId, Epoch, Sealed, VolumeId};
use zeroize::Zeroizing;

/// Decrypts data that was encrypted to the cluster's escrow key.
pub trait KeyDecryptor: Send + Sync + 'static {
    /// Decrypts `sealed`, a stored recovery key or key package that is bound to `binding`.
    ///
    /// # Errors
    /// Fails if it was encrypted to another key, has a different binding, or was modified.
    fn open(&self, binding: &Binding, part: Part, sealed: &Sealed) -> Result<Secret, CryptoError>;

    /// Decrypts the value of the secret setting `name`.
    ///
    /// # Errors
    /// Fails if it was encrypted for another setting or to another key, or was modified.
    fn open_setting(&self, name: &str, sealed: &str) -> Result<Zeroizing<String>, CryptoError>;

    /// Derives the exchange key of a binding for network unlock.
    ///
    /// # Errors
    /// Returns [`CryptoError::UnknownEpoch`] if `epoch` is not unlocked.
    fn exchange_key(
        &self,
        epoch: Epoch,
        device: DeviceId,
        volume: VolumeId,
        nonce: &[u8; 16],
    ) -> Result<ExchangeKey, CryptoError>;

    /// Returns true if the private escrow key of `epoch` is unlocked.
    fn has_epoch(&self, epoch: Epoch) -> bool;

    /// Returns true if a test value encrypted to `key` can be decrypted.
    fn opens_to(&self, key: &EscrowPublicKey) -> bool;

    /// Re-encrypts `sealed` to another escrow key of the same cluster without exposing the
    /// plaintext.
    ///
    /// # Errors
    /// Fails if the key cannot be decrypted, or if data encrypted to the new key cannot be
    /// decrypted here.
    fn reseal(
        &self,
        to: &EscrowPublicKey,
        binding: &Binding,
        part: Part,
        sealed: &Sealed,
    ) -> Result<Sealed, CryptoError>;

    /// Returns the CA that signs device certificates, if there is one.
    fn agent_ca(&self) -> Result<Option<&AgentCaSigner>, &CryptoError>;
}

impl KeyDecryptor for UnlockedKeyring {
    fn open(&self, binding: &Binding, part: Part, sealed: &Sealed) -> Result<Secret, CryptoError> {
        Self::open(self, binding, part, sealed)
    }

    fn open_setting(&self, name: &str, sealed: &str) -> Result<Zeroizing<String>, CryptoError> {
        Self::open_setting(self, name, sealed)
    }

    fn exchange_key(
        &self,
        epoch: Epoch,
        device: DeviceId,
        volume: VolumeId,
        nonce: &[u8; 16],
    ) -> Result<ExchangeKey, CryptoError> {
        Self::exchange_key(self, epoch, device, volume, nonce)
    }

    fn has_epoch(&self, epoch: Epoch) -> bool {
        Self::has_epoch(self, epoch)
    }

    fn opens_to(&self, key: &EscrowPublicKey) -> bool {
        Self::can_decrypt_for(self, key, &mut system_rng())
    }

    fn reseal(
        &self,
        to: &EscrowPublicKey,
        binding: &Binding,
        part: Part,
        sealed: &Sealed,
    ) -> Result<Sealed, CryptoError> {
        Self::reseal(self, to, binding, part, sealed, &mut system_rng())
    }

    fn agent_ca(&self) -> Result<Option<&AgentCaSigner>, &CryptoError> {
        Self::agent_ca(self)
    }
}
