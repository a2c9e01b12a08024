//! The trait that opens sealed keys.

use holdfast_core::crypto::{
    AgentCaSigner, Binding, CryptoError, EscrowPublicKey, Part, Secret, UnlockedKeyring, system_rng,
};
use holdfast_core::domain::{Epoch, Sealed};

/// Opens what was sealed to the cluster's escrow key.
pub trait Opener: Send + Sync + 'static {
    /// Opens it.
    ///
    /// # Errors
    /// If it was sealed to another key, bound to something else, or changed.
    fn open(&self, binding: &Binding, part: Part, sealed: &Sealed) -> Result<Secret, CryptoError>;

    /// Whether it has the private key of an epoch.
    fn has_epoch(&self, epoch: Epoch) -> bool;

    /// Whether what is sealed to this escrow key opens: it is tried.
    fn opens_to(&self, key: &EscrowPublicKey) -> bool;

    /// Seals it to another escrow key of the same cluster, without letting the plaintext out.
    ///
    /// # Errors
    /// As [`Opener::open`]; or if the other key can't be opened here.
    fn reseal(
        &self,
        to: &EscrowPublicKey,
        binding: &Binding,
        part: Part,
        sealed: &Sealed,
    ) -> Result<Sealed, CryptoError>;

    /// The CA that signs certificates of devices, if there is one.
    ///
    /// # Errors
    /// Why it does not open.
    fn agent_ca(&self) -> Result<Option<&AgentCaSigner>, &CryptoError>;
}

impl Opener for UnlockedKeyring {
    fn open(&self, binding: &Binding, part: Part, sealed: &Sealed) -> Result<Secret, CryptoError> {
        Self::open(self, binding, part, sealed)
    }

    fn has_epoch(&self, epoch: Epoch) -> bool {
        Self::has_epoch(self, epoch)
    }

    fn opens_to(&self, key: &EscrowPublicKey) -> bool {
        Self::opens_to(self, key, &mut system_rng())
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
