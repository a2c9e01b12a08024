//! The keyring: the epochs of the escrow key and the escrow signer, wrapped by the root key.
//!
//! [`KeyringParts`] is the form stored in the replicated state, as plain bytes. [`UnlockedKeyring`]
//! is what an unsealed node holds in memory. Unlocking runs a self-test, so an unlocked keyring is
//! known to decrypt.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use rand::CryptoRng;

use crate::domain::{
    CipherSuite, ClusterId, DeviceId, Epoch, KemPublicKey, KeyVersion, ProtectorId, ProtectorKind,
    Sealed, Timestamp, VolumeId,
};

use super::agent_ca::{AgentCaParts, AgentCaSigner};
use super::certificate::{Authority, Purpose, escrow_signer_uri};
use super::kem::PrivateKey;
use super::root::{RootKey, WrapPurpose};
use super::seal::{self, Binding, EscrowPublicKey, Part};
use super::signing::Signer;
use super::statement::escrow_key_statement;
use super::tang::ExchangeKey;
use super::{CryptoError, Secret};

/// Plaintext that the keyring's self-test encrypts and decrypts; not secret.
const CANARY: &[u8] = b"holdfast canary";

/// The escrow signer's certificate and private key, which an operator generates for a new cluster.
pub struct SigningMaterial {
    /// The certificate chain in DER, leaf first.
    pub chain: Vec<Bytes>,
    /// The private key in PKCS #8 DER.
    pub private_key: Secret,
}

impl fmt::Debug for SigningMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningMaterial([redacted])")
    }
}

/// The stored form of the escrow signer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignerParts {
    /// The certificate chain in DER, leaf first.
    pub chain: Vec<Bytes>,
    /// The private key, wrapped by the root key.
    pub private_key: Bytes,
}

/// The stored form of one epoch (generation) of the escrow key pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EpochParts {
    pub epoch: Epoch,
    /// The epoch's cipher suite and public key, to which recovery keys are encrypted.
    pub public_key: KemPublicKey,
    /// The epoch's private key, wrapped by the root key.
    pub private_key: Bytes,
    /// The signer's signature over the escrow key statement.
    pub signature: Bytes,
}

/// The stored form of the keyring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyringParts {
    /// Key check value that identifies the correct root key.
    pub root_check: [u8; 32],
    /// The escrow signer, which signs the public key of each epoch.
    pub signer: SignerParts,
    /// All epochs in ascending order. Numbers may be skipped but are never reused.
    pub epochs: Vec<EpochParts>,
    /// The agent CAs, oldest first. The last one signs.
    pub agent_cas: Vec<AgentCaParts>,
}

impl KeyringParts {
    /// Creates the keyring of a new cluster, with its first epoch. That epoch uses X25519, because
    /// the specification of X-Wing is still a draft.
    ///
    /// # Errors
    /// Fails if the signer's certificate does not chain to the node CA, is not valid at `now`, does
    /// not name the cluster's escrow signer, or does not match the private key.
    pub fn create(
        root: &RootKey,
        cluster: ClusterId,
        signer: &SigningMaterial,
        node_ca: &Authority,
        now: Timestamp,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Self, CryptoError> {
        node_ca.verify_exact(&signer.chain, Purpose::EscrowSigner, now)?;
        let key = signer.private_key.expose_secret();
        let pair = Signer::new(&signer.chain, key)?;
        pair.expect_uri(&escrow_signer_uri(cluster))?;

        let parts = SignerParts {
            chain: signer.chain.clone(),
            private_key: root.wrap(WrapPurpose::Signer, cluster, key, rng)?,
        };
        let first = generate_epoch(root, cluster, &pair, Epoch::new(1), CipherSuite::X25519, rng)?;
        let root_check = root.check_value(cluster)?;
        Ok(Self { root_check, signer: parts, epochs: vec![first], agent_cas: Vec::new() })
    }

    /// Generates the next epoch, numbered above both the last epoch and `above`. It takes effect
    /// once the cluster has stored it. Without `suite`, it has the cipher suite of the last epoch.
    pub fn next_epoch(
        &self,
        above: Epoch,
        suite: Option<CipherSuite>,
        root: &RootKey,
        cluster: ClusterId,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<EpochParts, CryptoError> {
        root.check(cluster, &self.root_check)?;

        let last = self.epochs.last().ok_or(CryptoError::BadEpochs)?;
        let suite = suite.unwrap_or(last.public_key.suite());
        let highest = last.epoch.max(above);
        let next = highest
            .get()
            .checked_add(1)
            .map(Epoch::new)
            .ok_or(CryptoError::EpochsExhausted(highest))?;

        let key = root
            .unwrap(WrapPurpose::Signer, cluster, &self.signer.private_key)?
            .ok_or(CryptoError::DamagedKeyring("the signer's private key"))?;
        let signer = Signer::new(&self.signer.chain, key.expose_secret())?;

        generate_epoch(root, cluster, &signer, next, suite, rng)
    }

    /// Returns the same keyring, rewrapped with the root key `new`.
    pub fn rewrap(
        &self,
        root: &RootKey,
        new: &RootKey,
        cluster: ClusterId,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Self, CryptoError> {
        root.check(cluster, &self.root_check)?;

        let mut rewrap_key = |purpose, wrapped: &Bytes, description| {
            let secret = root
                .unwrap(purpose, cluster, wrapped)?
                .ok_or(CryptoError::DamagedKeyring(description))?;
            new.wrap(purpose, cluster, secret.expose_secret(), rng)
        };

        let mut rewrapped = self.clone();
        rewrapped.root_check = new.check_value(cluster)?;
        rewrapped.signer.private_key =
            rewrap_key(WrapPurpose::Signer, &self.signer.private_key, "the signer's private key")?;

        for part in &mut rewrapped.epochs {
            let purpose = WrapPurpose::Epoch(part.epoch, part.public_key.suite());
            part.private_key = rewrap_key(purpose, &part.private_key, "an epoch's private key")?;
        }

        for ca in &mut rewrapped.agent_cas {
            let purpose = WrapPurpose::AgentCa(ca.number);
            ca.private_key =
                rewrap_key(purpose, &ca.private_key, "the private key of an agent CA")?;
        }

        Ok(rewrapped)
    }

    /// Returns the public key of the newest epoch, to which new keys are encrypted.
    pub fn current(&self, cluster: ClusterId) -> Option<EscrowPublicKey> {
        let last = self.epochs.last()?;
        Some(EscrowPublicKey { cluster, epoch: last.epoch, key: last.public_key.clone() })
    }
}

fn generate_epoch(
    root: &RootKey,
    cluster: ClusterId,
    signer: &Signer,
    epoch: Epoch,
    suite: CipherSuite,
    rng: &mut (impl CryptoRng + ?Sized),
) -> Result<EpochParts, CryptoError> {
    let key = PrivateKey::generate(suite, rng);
    let public_key = key.public_key();
    let wrapped =
        root.wrap(WrapPurpose::Epoch(epoch, suite), cluster, key.expose_secret().as_ref(), rng)?;

    let statement =
        escrow_key_statement(&EscrowPublicKey { cluster, epoch, key: public_key.clone() });
    let signature = signer.sign(&statement)?;
    Ok(EpochParts { epoch, public_key, private_key: wrapped, signature })
}

/// The keyring's private keys, in the memory of an unsealed node. Never printed.
pub struct UnlockedKeyring {
    cluster: ClusterId,
    epochs: BTreeMap<Epoch, PrivateKey>,
    /// The newest agent CA; older ones no longer sign. If the CA fails to unlock, the error is
    /// stored here instead of failing the whole keyring, so that disclosures still work.
    agent_ca: Option<Result<AgentCaSigner, CryptoError>>,
}

impl UnlockedKeyring {
    /// Unlocks a keyring with the root key, and self-tests each epoch with an encrypt-and-decrypt
    /// round trip.
    pub fn unlock(
        root: &RootKey,
        cluster: ClusterId,
        parts: &KeyringParts,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Self, CryptoError> {
        root.check(cluster, &parts.root_check)?;

        let starts_at_one = parts.epochs.first().is_some_and(|first| first.epoch.get() == 1);
        let ascends = parts.epochs.is_sorted_by(|previous, next| previous.epoch < next.epoch);
        if !(starts_at_one && ascends) {
            return Err(CryptoError::BadEpochs);
        }

        let mut epochs = BTreeMap::new();
        for part in &parts.epochs {
            let suite = part.public_key.suite();
            let secret = root
                .unwrap(WrapPurpose::Epoch(part.epoch, suite), cluster, &part.private_key)?
                .ok_or(CryptoError::DamagedKeyring("an epoch's private key"))?;
            let key = PrivateKey::from_slice(suite, secret.expose_secret())
                .map_err(|_| CryptoError::DamagedKeyring("an epoch's private key"))?;

            let public =
                EscrowPublicKey { cluster, epoch: part.epoch, key: part.public_key.clone() };
            self_test(&public, &key, rng)?;
            epochs.insert(part.epoch, key);
        }

        let agent_ca = parts.agent_cas.last().map(|ca| AgentCaSigner::unlock(root, cluster, ca));
        Ok(Self { cluster, epochs, agent_ca })
    }

    /// Decrypts data that was encrypted to any epoch of the keyring.
    pub fn open(
        &self,
        binding: &Binding,
        part: Part,
        sealed: &Sealed,
    ) -> Result<Secret, CryptoError> {
        if binding.cluster != self.cluster {
            return Err(CryptoError::ForeignCluster);
        }

        let key = self.epochs.get(&sealed.epoch).ok_or(CryptoError::UnknownEpoch(sealed.epoch))?;
        seal::open(key, binding, part, sealed)
    }

    /// Returns true if [`UnlockedKeyring::open`] would succeed, in about half its time. Shared
    /// secrets remain in freed memory, so only a short-lived process that has the root key may call
    /// this function.
    pub fn opens_offline(&self, binding: &Binding, part: Part, sealed: &Sealed) -> bool {
        if binding.cluster != self.cluster {
            return false;
        }

        let Some(key) = self.epochs.get(&sealed.epoch) else { return false };
        let info = seal::hpke_info(binding, sealed.epoch, part);
        key.opens_offline(&sealed.encapsulated_key, &info, &sealed.ciphertext)
    }

    /// Decrypts the value of the secret setting `name`.
    ///
    /// # Errors
    /// Fails if the value is damaged, or was encrypted for another setting or an unknown epoch.
    pub fn open_setting(
        &self,
        name: &str,
        sealed: &str,
    ) -> Result<zeroize::Zeroizing<String>, CryptoError> {
        super::setting_secret::open(|epoch| self.epochs.get(&epoch), self.cluster, name, sealed)
    }

    /// Derives the exchange key of a binding for network unlock.
    ///
    /// # Errors
    /// Returns [`CryptoError::UnknownEpoch`] if `epoch` is not unlocked.
    pub fn exchange_key(
        &self,
        epoch: Epoch,
        device: DeviceId,
        volume: VolumeId,
        nonce: &[u8; 16],
    ) -> Result<ExchangeKey, CryptoError> {
        let key = self.epochs.get(&epoch).ok_or(CryptoError::UnknownEpoch(epoch))?;
        ExchangeKey::derive(key, device, volume, nonce)
    }

    /// Returns true if the keyring has the private key of `epoch`.
    pub fn has_epoch(&self, epoch: Epoch) -> bool {
        self.epochs.contains_key(&epoch)
    }

    /// Re-encrypts data from any epoch of the keyring to the epoch of `to`, with the same binding.
    /// The plaintext does not leave this function.
    ///
    /// # Errors
    /// Fails if the plaintext is not valid for encryption, which only a faulty client can cause.
    pub fn reseal(
        &self,
        to: &EscrowPublicKey,
        binding: &Binding,
        part: Part,
        sealed: &Sealed,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Sealed, CryptoError> {
        let secret = self.open(binding, part, sealed)?;
        let resealed = seal::seal(to, binding, part, secret.expose_secret(), rng)?;

        // Decrypt the new ciphertext as a check, so that a working ciphertext is never replaced by
        // a broken one.
        let reopened = self.open(binding, part, &resealed)?;
        if reopened.expose_secret() == secret.expose_secret() {
            Ok(resealed)
        } else {
            Err(CryptoError::SelfTest(to.epoch))
        }
    }

    /// Returns true if a round trip shows that data encrypted to `key` can be decrypted with the
    /// private key of its epoch.
    pub fn can_decrypt_for(
        &self,
        key: &EscrowPublicKey,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> bool {
        if key.cluster != self.cluster {
            return false;
        }

        let Some(private_key) = self.epochs.get(&key.epoch) else { return false };
        self_test(key, private_key, rng).is_ok()
    }

    /// Returns the CA that signs device certificates, if there is one.
    ///
    /// # Errors
    /// Returns the reason why the CA failed to unlock. The rest of the keyring remains usable.
    pub fn agent_ca(&self) -> Result<Option<&AgentCaSigner>, &CryptoError> {
        self.agent_ca.as_ref().map(Result::as_ref).transpose()
    }

    pub fn newest_epoch(&self) -> Option<Epoch> {
        self.epochs.last_key_value().map(|(epoch, _)| *epoch)
    }
}

impl fmt::Debug for UnlockedKeyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UnlockedKeyring({} epochs, [redacted])", self.epochs.len())
    }
}

fn self_test(
    public: &EscrowPublicKey,
    key: &PrivateKey,
    rng: &mut (impl CryptoRng + ?Sized),
) -> Result<(), CryptoError> {
    let binding = Binding {
        cluster: public.cluster,
        device: DeviceId::from_bytes([0; 16]),
        volume: VolumeId::from_bytes([0; 16]),
        protector: ProtectorId::from_bytes([0; 16]),
        protector_kind: ProtectorKind::Luks2RecoveryKey,
        version: KeyVersion::NONE,
    };

    let sealed = seal::seal(public, &binding, Part::Key, CANARY, rng)?;
    match seal::open(key, &binding, Part::Key, &sealed) {
        Ok(plaintext) if plaintext.expose_secret() == CANARY => Ok(()),
        Ok(_) | Err(_) => Err(CryptoError::SelfTest(public.epoch)),
    }
}

#[cfg(test)]
mod tests;
