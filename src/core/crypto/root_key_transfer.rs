//! Transfer of the root key from one node to another. In addition to TLS, the root key is encrypted
//! to a key that the requesting node generates for this one request. It uses HPKE, like recovery
//! keys, with its own `info` and with the sender, the recipient and the seal count as associated
//! data.

use bytes::Bytes;
use rand::CryptoRng;
use zeroize::Zeroizing;

use crate::domain::{CipherSuite, ClusterId, KemPublicKey, NodeId};

use super::kem::{TAG_BYTES, decrypt, encrypt};
use super::{CryptoError, PrivateKey, ROOT_KEY_BYTES, RootKey};

/// HPKE's `info` parameter for root key transfers. It names the product and the format version.
const INFO: &[u8] = b"holdfast root key handover v1";

/// The context of a root key transfer: sender, recipient and seal count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootKeyTransfer {
    pub cluster: ClusterId,
    /// The node that holds the root key.
    pub from: NodeId,
    /// The node that requested the root key.
    pub to: NodeId,
    /// The number of times that the cluster had been sealed at the time of the transfer.
    pub seals: u64,
}

/// The root key, encrypted with HPKE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedRootKey {
    /// HPKE's encapsulated key.
    pub encapsulated_key: Bytes,
    /// The encrypted root key, followed by its authentication tag.
    pub ciphertext: Bytes,
}

impl RootKeyTransfer {
    /// The cipher suite of the requesting node's key. The root key unlocks every epoch, so its
    /// transfer always uses the strongest suite. X-Wing is still a draft, but the ciphertext is
    /// never stored, so a change to the draft would lose no data.
    pub const SUITE: CipherSuite = CipherSuite::XWing;

    /// Encrypts the root key to the public key of the requesting node.
    pub fn seal(
        &self,
        root: &RootKey,
        public_key: &KemPublicKey,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<SealedRootKey, CryptoError> {
        let capacity = ROOT_KEY_BYTES.saturating_add(TAG_BYTES);
        let mut buffer = Zeroizing::new(Vec::with_capacity(capacity));
        buffer.extend_from_slice(root.bytes());

        let encapsulated_key =
            encrypt(public_key, &mut buffer, INFO, &self.associated_data(), rng)?;
        Ok(SealedRootKey { encapsulated_key, ciphertext: Bytes::copy_from_slice(&buffer) })
    }

    /// Decrypts the output of [`RootKeyTransfer::seal`]. The caller must check that the result is
    /// the cluster's root key.
    ///
    /// # Errors
    /// Returns [`CryptoError::DecryptionFailed`] if the ciphertext was modified, or was created for
    /// another key or transfer.
    pub fn open(
        &self,
        private_key: &PrivateKey,
        sealed: &SealedRootKey,
    ) -> Result<RootKey, CryptoError> {
        let aad = self.associated_data();
        let plaintext =
            decrypt(private_key, &sealed.encapsulated_key, INFO, &aad, &sealed.ciphertext)?;
        RootKey::from_slice(&plaintext).ok_or(CryptoError::DecryptionFailed)
    }

    fn associated_data(&self) -> Vec<u8> {
        let numbers = [self.from.get(), self.to.get(), self.seals].map(u64::to_be_bytes);
        [self.cluster.as_bytes().as_slice(), numbers.as_flattened()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::testing::{CLUSTER, rng};

    const TRANSFER: RootKeyTransfer =
        RootKeyTransfer { cluster: CLUSTER, from: NodeId::new(1), to: NodeId::new(2), seals: 3 };

    #[test]
    fn root_key_decrypts_only_for_its_recipient_and_context() {
        let root = RootKey::generate(&mut rng());
        let requester = PrivateKey::generate(RootKeyTransfer::SUITE, &mut rng());
        let sealed = TRANSFER.seal(&root, &requester.public_key(), &mut rng()).unwrap();

        let opened = TRANSFER.open(&requester, &sealed).unwrap();
        assert_eq!(opened.expose_secret(), root.expose_secret());
        let shown = format!("{sealed:?}");
        assert!(!shown.contains(&format!("{:?}", Bytes::copy_from_slice(root.expose_secret()))));

        let mut seed = rng();
        let other = [
            PrivateKey::generate(RootKeyTransfer::SUITE, &mut seed),
            PrivateKey::generate(RootKeyTransfer::SUITE, &mut seed),
        ];
        assert!(matches!(TRANSFER.open(&other[1], &sealed), Err(CryptoError::DecryptionFailed)));

        for wrong in [
            RootKeyTransfer { cluster: ClusterId::from_bytes([7; 16]), ..TRANSFER },
            RootKeyTransfer { from: NodeId::new(3), ..TRANSFER },
            RootKeyTransfer { to: NodeId::new(3), ..TRANSFER },
            RootKeyTransfer { seals: 4, ..TRANSFER },
        ] {
            let result = wrong.open(&requester, &sealed);
            assert!(matches!(result, Err(CryptoError::DecryptionFailed)), "{wrong:?}");
        }

        for offset in 0..sealed.ciphertext.len() {
            let mut changed = sealed.ciphertext.to_vec();
            changed[offset] ^= 1;
            let changed = SealedRootKey { ciphertext: changed.into(), ..sealed.clone() };
            assert!(TRANSFER.open(&requester, &changed).is_err());
        }
    }

    #[test]
    fn encryption_to_a_small_order_key_is_rejected() {
        let root = RootKey::generate(&mut rng());
        let small_order = KemPublicKey::filled(CipherSuite::X25519, 0);
        let result = TRANSFER.seal(&root, &small_order, &mut rng());
        assert!(matches!(result, Err(CryptoError::BadPublicKey)));
    }
}
