//! Encryption of the secrets among the replicated settings, such as the password for SMTP.
//!
//! In the replicated state, a secret is encrypted to an epoch of the escrow key, so it is restored
//! with a backup and needs no attention when the root key is replaced. A sealed server cannot
//! decrypt that value, so each server also keeps a copy under a key that it derives from its own
//! private key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rand::CryptoRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::domain::{ClusterId, Epoch, Sealed};

use super::kem::{PrivateKey, TAG_BYTES, decrypt, encrypt};
use super::root::{RootKey, WrapPurpose};
use super::seal::EscrowPublicKey;
use super::{CryptoError, Secret};

/// HPKE's `info` parameter. It differs from the `info` of recovery keys, so a setting cannot be
/// decrypted as a recovery key, or the reverse.
const INFO: &[u8] = b"holdfast setting secret v1";
const COPY_KEY_LABEL: &[u8] = b"holdfast setting secrets copy v1\0";

fn associated_data(cluster: ClusterId, name: &str) -> Vec<u8> {
    [cluster.as_bytes().as_slice(), name.as_bytes()].concat()
}

/// Encrypts the value of the setting `name`. Returns `EPOCH.ENCAPSULATED_KEY.CIPHERTEXT`, with the
/// last two parts in Base64.
pub fn seal_setting(
    to: &EscrowPublicKey,
    name: &str,
    secret: &str,
    rng: &mut (impl CryptoRng + ?Sized),
) -> Result<String, CryptoError> {
    let mut buffer = Zeroizing::new(Vec::with_capacity(secret.len().saturating_add(TAG_BYTES)));
    buffer.extend_from_slice(secret.as_bytes());

    let encapsulated_key =
        encrypt(&to.key, &mut buffer, INFO, &associated_data(to.cluster, name), rng)?;
    Ok(format!(
        "{}.{}.{}",
        to.epoch.get(),
        STANDARD.encode(encapsulated_key),
        STANDARD.encode(&*buffer)
    ))
}

/// Decrypts the output of [`seal_setting`] with the private key that `key_of` returns for its
/// epoch.
pub(super) fn open<'a>(
    key_of: impl FnOnce(Epoch) -> Option<&'a PrivateKey>,
    cluster: ClusterId,
    name: &str,
    sealed: &str,
) -> Result<Zeroizing<String>, CryptoError> {
    let sealed = parse_sealed(sealed).ok_or(CryptoError::DecryptionFailed)?;
    let private_key = key_of(sealed.epoch).ok_or(CryptoError::UnknownEpoch(sealed.epoch))?;

    let aad = associated_data(cluster, name);
    let plaintext = decrypt(private_key, &sealed.encapsulated_key, INFO, &aad, &sealed.ciphertext)?;
    let text = std::str::from_utf8(&plaintext).map_err(|_| CryptoError::DecryptionFailed)?;
    Ok(Zeroizing::new(text.to_owned()))
}

/// Parses the output of [`seal_setting`] into its three parts.
fn parse_sealed(text: &str) -> Option<Sealed> {
    let (epoch, rest) = text.split_once('.')?;
    let (encapsulated_key, ciphertext) = rest.split_once('.')?;
    Some(Sealed {
        epoch: Epoch::new(epoch.parse().ok()?),
        encapsulated_key: STANDARD.decode(encapsulated_key).ok()?.into(),
        ciphertext: STANDARD.decode(ciphertext).ok()?.into(),
    })
}

/// The key under which a server stores its copy of the settings' secrets.
#[derive(Debug)]
pub struct SecretCopyKey {
    cluster: ClusterId,
    key: RootKey,
}

impl SecretCopyKey {
    /// Derives the key from the private key of the server's certificate, which is stored outside
    /// the data directory and stays the same when the certificate is renewed.
    pub fn derive(cluster: ClusterId, private_key: &Secret) -> Self {
        let digest = Sha256::new_with_prefix(COPY_KEY_LABEL)
            .chain_update(private_key.expose_secret())
            .finalize();
        Self { cluster, key: RootKey::from_bytes(digest.into()) }
    }

    /// Encrypts a copy.
    pub fn seal(
        &self,
        copy: &[u8],
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Bytes, CryptoError> {
        self.key.wrap(WrapPurpose::SettingSecrets, self.cluster, copy, rng)
    }

    /// Decrypts a copy.
    ///
    /// # Errors
    /// Fails if the copy is damaged or was encrypted under another private key.
    pub fn open(&self, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, CryptoError> {
        let copy = self
            .key
            .unwrap(WrapPurpose::SettingSecrets, self.cluster, sealed)?
            .ok_or(CryptoError::DecryptionFailed)?;
        Ok(copy.expose_secret().to_vec().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::testing::{CLUSTER, rng};
    use crate::domain::{CipherSuite, SettingEdit, limits};

    #[test]
    fn longest_secret_can_be_stored_and_opens_only_under_its_name() {
        for suite in CipherSuite::ALL {
            let key = PrivateKey::generate(suite, &mut rng());
            let to =
                EscrowPublicKey { cluster: CLUSTER, epoch: Epoch::new(3), key: key.public_key() };
            let secret = "s".repeat(limits::MAX_SETTING_SECRET_BYTES);

            let sealed = seal_setting(&to, "mail.password", &secret, &mut rng()).unwrap();
            SettingEdit::new("mail.password", &sealed).unwrap();

            let key_of = |epoch| (epoch == to.epoch).then_some(&key);
            assert_eq!(*open(key_of, CLUSTER, "mail.password", &sealed).unwrap(), secret);
            assert!(open(key_of, CLUSTER, "directory.password", &sealed).is_err());
            assert!(
                open(key_of, ClusterId::from_bytes([1; 16]), "mail.password", &sealed).is_err()
            );
        }
    }

    #[test]
    fn copy_opens_only_with_the_same_private_key() {
        let key = |byte| SecretCopyKey::derive(CLUSTER, &Secret::new(vec![byte; 32]));
        let sealed = key(1).seal(b"copy", &mut rng()).unwrap();
        assert_eq!(*key(1).open(&sealed).unwrap(), b"copy");
        assert!(key(2).open(&sealed).is_err());
    }
}
