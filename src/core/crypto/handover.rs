//! The root key on its way from one node to another. Besides TLS it is sealed to a key that the asking node has made for this one
//! request: HPKE, as for recovery keys, with an `info` of its own and with who gives it to whom, and when, as associated data.

use bytes::Bytes;
use rand::CryptoRng;
use zeroize::Zeroizing;

use crate::domain::{ClusterId, NodeId};

use super::seal::{TAG_BYTES, decrypt, encrypt};
use super::{CryptoError, PrivateKey, ROOT_KEY_BYTES, RootKey};

/// HPKE's `info`: product and version of the format.
const INFO: &[u8] = b"holdfast root key handover v1";

/// Who gives the root key to whom, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handover {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node that has it.
    pub from: NodeId,
    /// The node that asked for it.
    pub to: NodeId,
    /// How often the cluster had been sealed by then.
    pub seals: u64,
}

/// The root key, sealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedRootKey {
    /// HPKE's encapsulated key.
    pub encapsulated_key: [u8; 32],
    /// Ciphertext and tag.
    pub ciphertext: Bytes,
}

impl Handover {
    /// Seals the root key to the X25519 public key of the node that asked.
    ///
    /// # Errors
    /// If the public key is none.
    pub fn seal(
        &self,
        root: &RootKey,
        public_key: &[u8; 32],
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<SealedRootKey, CryptoError> {
        let room = ROOT_KEY_BYTES.saturating_add(TAG_BYTES);
        let mut buffer = Zeroizing::new(Vec::with_capacity(room));
        buffer.extend_from_slice(root.bytes());
        let encapsulated_key =
            encrypt(public_key, &mut buffer, INFO, &self.associated_data(), rng)?;
        Ok(SealedRootKey { encapsulated_key, ciphertext: Bytes::copy_from_slice(&buffer) })
    }

    /// Opens what [`Handover::seal`] made. Whether it is the cluster's root key is for the caller to see.
    ///
    /// # Errors
    /// [`CryptoError::DoesNotOpen`] if it was sealed to another key or for another handover, or was changed.
    pub fn open(
        &self,
        private_key: &PrivateKey,
        sealed: &SealedRootKey,
    ) -> Result<RootKey, CryptoError> {
        let aad = self.associated_data();
        let opened =
            decrypt(private_key, &sealed.encapsulated_key, INFO, &aad, &sealed.ciphertext)?;
        RootKey::from_slice(&opened).ok_or(CryptoError::DoesNotOpen)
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

    const HANDOVER: Handover =
        Handover { cluster: CLUSTER, from: NodeId::new(1), to: NodeId::new(2), seals: 3 };

    #[test]
    fn a_root_key_opens_for_whom_it_was_sealed_and_for_nobody_and_nothing_else() {
        let root = RootKey::generate(&mut rng());
        let asker = PrivateKey::generate(&mut rng());
        let sealed = HANDOVER.seal(&root, &asker.public_key(), &mut rng()).unwrap();
        let opened = HANDOVER.open(&asker, &sealed).unwrap();
        assert_eq!(opened.expose_secret(), root.expose_secret());
        let shown = format!("{sealed:?}");
        assert!(!shown.contains(&format!("{:?}", Bytes::copy_from_slice(root.expose_secret()))));

        let mut seed = rng();
        let other = [PrivateKey::generate(&mut seed), PrivateKey::generate(&mut seed)];
        assert!(matches!(HANDOVER.open(&other[1], &sealed), Err(CryptoError::DoesNotOpen)));
        for wrong in [
            Handover { cluster: ClusterId::from_bytes([7; 16]), ..HANDOVER },
            Handover { from: NodeId::new(3), ..HANDOVER },
            Handover { to: NodeId::new(3), ..HANDOVER },
            Handover { seals: 4, ..HANDOVER },
        ] {
            let refused = wrong.open(&asker, &sealed);
            assert!(matches!(refused, Err(CryptoError::DoesNotOpen)), "{wrong:?}");
        }
        for at in 0..sealed.ciphertext.len() {
            let mut changed = sealed.ciphertext.to_vec();
            changed[at] ^= 1;
            let changed = SealedRootKey { ciphertext: changed.into(), ..sealed };
            assert!(HANDOVER.open(&asker, &changed).is_err());
        }
    }

    #[test]
    fn nothing_is_sealed_to_a_key_of_small_order() {
        let root = RootKey::generate(&mut rng());
        let refused = HANDOVER.seal(&root, &[0; 32], &mut rng());
        assert!(matches!(refused, Err(CryptoError::BadPublicKey)));
    }
}
