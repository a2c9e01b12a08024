//! Encryption and signatures of backups. `docs/reference/formats-backup.md` specifies the bytes.
//!
//! Two key pairs are derived from the root key: an X-Wing key to which backups are encrypted, and
//! an Ed25519 key that certifies the signing key of each node. A node stores only its own signing
//! key and public values. It can therefore write a backup while it is sealed, but cannot read a
//! backup. Verification uses neither a CA's certificate nor a clock, so a backup is valid for as
//! long as its root key exists.

use std::path::Path;
use std::str::FromStr;
use std::{fmt, io};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rand::CryptoRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::domain::{CipherSuite, ClusterId, FieldError, KemPublicKey, NodeId};
use crate::fs::{Fs, OpenMode};

use super::kem::{TAG_BYTES, decrypt, encrypt};
use super::{CryptoError, PrivateKey, RootKey, Secret};

const DECRYPTION_KEY_LABEL: &[u8] = b"holdfast backup decryption key v1\0";
const CERTIFYING_KEY_LABEL: &[u8] = b"holdfast backup certifying key v1\0";
const CERTIFICATE_LABEL: &[u8] = b"holdfast backup certificate v1\0";
const FILE_KEY_LABEL: &[u8] = b"holdfast backup file key v1\0";
const SIGNATURE_LABEL: &[u8] = b"holdfast backup v2\0";
/// Backups always use the strongest cipher suite, so that a backup is never less protected than the
/// escrow key of any epoch.
const SUITE: CipherSuite = CipherSuite::XWing;
/// Length of an Ed25519 seed or public key, and of a file key, in bytes.
const KEY_BYTES: usize = 32;
/// Length of an Ed25519 signature, in bytes.
const SIGNATURE_BYTES: usize = 64;

/// A short public name of a root key: the start of its key check value. It helps a person to find
/// the right key, and authenticates nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RootKeyId([u8; 4]);

impl RootKeyId {
    /// Returns the id of the root key that has this key check value.
    pub const fn of(root_check: &[u8; 32]) -> Self {
        let [a, b, c, d, ..] = *root_check;
        Self([a, b, c, d])
    }
}

impl fmt::Display for RootKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for RootKeyId {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let mut bytes = [0; 4];
        hex::decode_to_slice(text, &mut bytes)
            .map_err(|_| FieldError::new("root_key_id", "must have 8 hexadecimal digits"))?;
        Ok(Self(bytes))
    }
}

/// The public values that are derived from a root key and a cluster id. They suffice to verify that
/// a backup is authentic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupAuthority {
    cluster: ClusterId,
    root_check: [u8; 32],
    certifying_key: [u8; KEY_BYTES],
    encryption_key: KemPublicKey,
}

/// The private keys that are derived from a root key, with their public values.
struct DerivedKeys {
    authority: BackupAuthority,
    certifying_key: Ed25519KeyPair,
    decryption_key: PrivateKey,
}

impl DerivedKeys {
    fn new(root: &RootKey, cluster: ClusterId) -> Result<Self, CryptoError> {
        let certifying_key = derive_certifying_key(root, cluster)?;
        let seed = root.derive(DECRYPTION_KEY_LABEL, cluster)?;
        let decryption_key = PrivateKey::from_slice(SUITE, seed.as_ref())?;

        let authority = BackupAuthority {
            cluster,
            root_check: root.check_value(cluster)?,
            certifying_key: public_key(&certifying_key)?,
            encryption_key: decryption_key.public_key(),
        };
        Ok(Self { authority, certifying_key, decryption_key })
    }
}

impl BackupAuthority {
    /// Returns the cluster that the authority belongs to.
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the key check value of the root key from which the authority is derived.
    pub const fn root_check(&self) -> &[u8; 32] {
        &self.root_check
    }

    /// Verifies that `node` signed the manifest and the envelope, with a key that is certified
    /// under this authority's root key.
    pub fn verify(
        &self,
        node: NodeId,
        manifest: &[u8],
        envelope: &BackupEnvelope,
    ) -> Result<(), CryptoError> {
        let statement = self.certificate_statement(node, &envelope.signing_key);
        verify(&self.certifying_key, &statement, &envelope.certificate)?;
        verify(&envelope.signing_key, &envelope.statement(manifest), &envelope.signature)
    }

    /// Verifies a signature of [`sign_as_root`].
    pub(super) fn verify_root(
        &self,
        statement: &[u8],
        signature: &[u8],
    ) -> Result<(), CryptoError> {
        verify(&self.certifying_key, statement, signature)
    }

    fn certificate_statement(&self, node: NodeId, signing_key: &[u8; KEY_BYTES]) -> Vec<u8> {
        let parts: [&[u8]; 6] = [
            CERTIFICATE_LABEL,
            self.cluster.as_bytes(),
            &self.root_check,
            &node.get().to_be_bytes(),
            signing_key,
            self.encryption_key.bytes(),
        ];
        parts.concat()
    }
}

/// A node's key for writing backups: its signing key, the public key to encrypt to, and the
/// certificate of both. Wiped from memory when dropped, never printed.
pub struct BackupKey {
    authority: BackupAuthority,
    node: NodeId,
    seed: Zeroizing<[u8; KEY_BYTES]>,
    certificate: [u8; SIGNATURE_BYTES],
}

impl BackupKey {
    /// Generates a signing key for `node`, and certifies it under the root key.
    pub fn issue(
        root: &RootKey,
        cluster: ClusterId,
        node: NodeId,
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Self, CryptoError> {
        let DerivedKeys { authority, certifying_key, .. } = DerivedKeys::new(root, cluster)?;
        let mut seed = Zeroizing::new([0; KEY_BYTES]);
        rng.fill_bytes(seed.as_mut());

        let signing_key = public_key(&key_pair_from_seed(&seed)?)?;
        let statement = authority.certificate_statement(node, &signing_key);
        let certificate = sign(&certifying_key, &statement)?;
        Ok(Self { authority, node, seed, certificate })
    }

    /// Stores the key atomically and durably, in a file that only its owner can read.
    pub fn write(&self, fs: &Fs, file: &Path) -> io::Result<()> {
        fs.write_atomically_as(file, self.to_secret().expose_secret(), OpenMode::CreatePrivate)
    }

    fn to_secret(&self) -> Secret {
        let BackupAuthority { root_check, certifying_key, encryption_key, .. } = &self.authority;
        let parts: [&[u8]; 5] =
            [&*self.seed, &self.certificate, root_check, certifying_key, encryption_key.bytes()];
        Secret::new(parts.concat())
    }

    /// Parses a file from [`BackupKey::write`]. Returns `None` if any byte is damaged, or if the
    /// key belongs to another node or cluster.
    pub fn from_secret(stored: &Secret, cluster: ClusterId, node: NodeId) -> Option<Self> {
        let (seed, rest) = stored.expose_secret().split_first_chunk()?;
        let (&certificate, rest) = rest.split_first_chunk::<SIGNATURE_BYTES>()?;
        let (&root_check, rest) = rest.split_first_chunk()?;
        let (&certifying_key, rest) = rest.split_first_chunk()?;
        let encryption_key = KemPublicKey::new("encryption_key", SUITE, rest).ok()?;
        let authority = BackupAuthority { cluster, root_check, certifying_key, encryption_key };

        let signing_key = public_key(&key_pair_from_seed(seed).ok()?).ok()?;
        let statement = authority.certificate_statement(node, &signing_key);
        verify(&certifying_key, &statement, &certificate).ok()?;

        Some(Self { authority, node, seed: Zeroizing::new(*seed), certificate })
    }

    /// Returns the public values of the root key that certified this key.
    pub const fn authority(&self) -> &BackupAuthority {
        &self.authority
    }

    /// Returns the node for which the key is certified.
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Generates the file key of a new backup. Returns the signed envelope that contains the key,
    /// and the cipher for the backup's content.
    ///
    /// The signature covers the encrypted file key, which only this node and the holder of the root
    /// key know. Content that decrypts with that key is therefore authentic too, and a reader never
    /// has to parse unauthenticated data.
    pub fn begin_backup(
        &self,
        manifest: &[u8],
        rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<(BackupEnvelope, ChunkCipher), CryptoError> {
        let mut buffer = Zeroizing::new(Vec::with_capacity(KEY_BYTES + TAG_BYTES));
        buffer.resize(KEY_BYTES, 0);
        rng.fill_bytes(&mut buffer);
        let cipher = ChunkCipher::new(&buffer)?;

        let pair = key_pair_from_seed(&self.seed)?;
        let info = hpke_info(manifest);
        let encapsulated = encrypt(&self.authority.encryption_key, &mut buffer, &info, &[], rng)?;

        let mut envelope = BackupEnvelope {
            signing_key: public_key(&pair)?,
            certificate: self.certificate,
            encapsulated_key: encapsulated.to_vec(),
            file_key: buffer.to_vec(),
            signature: [0; SIGNATURE_BYTES],
        };
        envelope.signature = sign(&pair, &envelope.statement(manifest))?;

        Ok((envelope, cipher))
    }
}

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackupKey(node {}, [redacted])", self.node)
    }
}

/// The cryptographic part of a backup's header: the signer's certified key, the encrypted file key
/// and the signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupEnvelope {
    signing_key: [u8; KEY_BYTES],
    certificate: [u8; SIGNATURE_BYTES],
    encapsulated_key: Vec<u8>,
    file_key: Vec<u8>,
    signature: [u8; SIGNATURE_BYTES],
}

impl BackupEnvelope {
    /// Length of an encoded envelope, in bytes.
    pub const BYTES: usize =
        2 * (KEY_BYTES + SIGNATURE_BYTES) + SUITE.encapsulated_key_bytes() + TAG_BYTES;

    /// Encodes the envelope.
    pub fn to_bytes(&self) -> Vec<u8> {
        [self.signed_fields().as_slice(), &self.signature].concat()
    }

    /// Parses an envelope without verifying it. Returns `None` if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&signing_key, rest) = bytes.split_first_chunk()?;
        let (&certificate, rest) = rest.split_first_chunk()?;
        let (encapsulated_key, rest) = rest.split_at_checked(SUITE.encapsulated_key_bytes())?;
        let (file_key, signature) = rest.split_at_checked(KEY_BYTES + TAG_BYTES)?;

        Some(Self {
            signing_key,
            certificate,
            encapsulated_key: encapsulated_key.to_vec(),
            file_key: file_key.to_vec(),
            signature: signature.try_into().ok()?,
        })
    }

    /// Verifies the envelope as [`BackupAuthority::verify`] does, and returns the cipher for the
    /// backup's content.
    ///
    /// # Errors
    /// Fails if the backup is not authentic under this root key.
    pub fn open(
        &self,
        root: &RootKey,
        cluster: ClusterId,
        node: NodeId,
        manifest: &[u8],
    ) -> Result<ChunkCipher, CryptoError> {
        let DerivedKeys { authority, decryption_key, .. } = DerivedKeys::new(root, cluster)?;
        authority.verify(node, manifest, self)?;

        let info = hpke_info(manifest);
        let key = decrypt(&decryption_key, &self.encapsulated_key, &info, &[], &self.file_key)?;
        ChunkCipher::new(&key)
    }

    fn signed_fields(&self) -> Vec<u8> {
        let parts: [&[u8]; 4] =
            [&self.signing_key, &self.certificate, &self.encapsulated_key, &self.file_key];
        parts.concat()
    }

    fn statement(&self, manifest: &[u8]) -> Vec<u8> {
        [SIGNATURE_LABEL, &self.signed_fields(), manifest].concat()
    }
}

/// AES-256-GCM for the chunks of one backup, in the STREAM construction: the nonce holds the
/// chunk's number and marks the last chunk, so chunks cannot be reordered, dropped or appended.
#[derive(Debug)]
pub struct ChunkCipher {
    key: LessSafeKey,
    next_chunk: u64,
}

impl ChunkCipher {
    /// Number of bytes by which encryption lengthens a chunk.
    pub const OVERHEAD_BYTES: usize = TAG_BYTES;

    fn new(key: &[u8]) -> Result<Self, CryptoError> {
        let key =
            UnboundKey::new(&AES_256_GCM, key).map_err(|_| CryptoError::Library("AES-256-GCM"))?;
        Ok(Self { key: LessSafeKey::new(key), next_chunk: 0 })
    }

    /// Encrypts the next chunk in place.
    pub fn encrypt(&mut self, chunk: &mut Vec<u8>, is_last: bool) -> Result<(), CryptoError> {
        let nonce = self.next_nonce(is_last)?;
        self.key
            .seal_in_place_append_tag(nonce, Aad::empty(), chunk)
            .map_err(|_| CryptoError::Library("AES-256-GCM"))
    }

    /// Decrypts the next chunk in place.
    ///
    /// # Errors
    /// Returns [`CryptoError::DecryptionFailed`] if the chunk was modified or is out of place.
    pub fn decrypt(&mut self, chunk: &mut Vec<u8>, is_last: bool) -> Result<(), CryptoError> {
        let nonce = self.next_nonce(is_last)?;
        let length = self
            .key
            .open_in_place(nonce, Aad::empty(), chunk)
            .map_err(|_| CryptoError::DecryptionFailed)?
            .len();
        chunk.truncate(length);
        Ok(())
    }

    fn next_nonce(&mut self, is_last: bool) -> Result<Nonce, CryptoError> {
        let [a, b, c, d, e, f, g, h] = self.next_chunk.to_be_bytes();
        let nonce: [u8; NONCE_LEN] = [0, 0, 0, a, b, c, d, e, f, g, h, is_last.into()];

        self.next_chunk =
            self.next_chunk.checked_add(1).ok_or(CryptoError::Library("counting chunks"))?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

/// Signs a labelled statement with the certifying key. Even a sealed node can verify the signature,
/// because every node stores the public certifying key.
pub(super) fn sign_as_root(
    root: &RootKey,
    cluster: ClusterId,
    statement: &[u8],
) -> Result<[u8; SIGNATURE_BYTES], CryptoError> {
    let certifying_key = derive_certifying_key(root, cluster)?;
    sign(&certifying_key, statement)
}

/// Derives the key pair that certifies the backup keys of a cluster's nodes.
fn derive_certifying_key(
    root: &RootKey,
    cluster: ClusterId,
) -> Result<Ed25519KeyPair, CryptoError> {
    let seed = root.derive(CERTIFYING_KEY_LABEL, cluster)?;
    key_pair_from_seed(&seed)
}

fn hpke_info(manifest: &[u8]) -> Vec<u8> {
    [FILE_KEY_LABEL, &Sha256::digest(manifest)].concat()
}

fn key_pair_from_seed(seed: &[u8; KEY_BYTES]) -> Result<Ed25519KeyPair, CryptoError> {
    Ed25519KeyPair::from_seed_unchecked(seed).map_err(|_| CryptoError::Library("Ed25519"))
}

fn public_key(pair: &Ed25519KeyPair) -> Result<[u8; KEY_BYTES], CryptoError> {
    pair.public_key().as_ref().try_into().map_err(|_| CryptoError::Library("Ed25519"))
}

fn sign(pair: &Ed25519KeyPair, statement: &[u8]) -> Result<[u8; SIGNATURE_BYTES], CryptoError> {
    let signature = pair.try_sign(statement).map_err(|_| CryptoError::Library("Ed25519"))?;
    signature.as_ref().try_into().map_err(|_| CryptoError::Library("Ed25519"))
}

fn verify(key: &[u8; KEY_BYTES], statement: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
    UnparsedPublicKey::new(&ED25519, key)
        .verify(statement, signature)
        .map_err(|_| CryptoError::BadSignature)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::testing::{CLUSTER, rng};

    const NODE: NodeId = NodeId::new(2);

    fn key_of(root: u8) -> BackupKey {
        BackupKey::issue(&RootKey::from_bytes([root; 32]), CLUSTER, NODE, &mut rng()).unwrap()
    }

    #[test]
    fn stored_key_is_rejected_if_damaged_or_of_another_node() {
        let stored = key_of(1).to_secret();
        assert!(BackupKey::from_secret(&stored, CLUSTER, NODE).is_some());
        assert!(BackupKey::from_secret(&stored, CLUSTER, NodeId::new(3)).is_none());
        assert!(BackupKey::from_secret(&stored, ClusterId::from_bytes([7; 16]), NODE).is_none());

        for offset in (0..stored.expose_secret().len()).step_by(16) {
            let mut changed = stored.expose_secret().to_vec();
            changed[offset] ^= 1;
            assert!(
                BackupKey::from_secret(&Secret::new(changed), CLUSTER, NODE).is_none(),
                "{offset}"
            );
        }
    }

    #[test]
    fn public_values_do_not_suffice_to_forge_a_backup() {
        let root = RootKey::from_bytes([1; 32]);
        let genuine = key_of(1);
        let opens = |key: &BackupKey, node| {
            let (envelope, _) = key.begin_backup(b"manifest", &mut rng()).unwrap();
            envelope.open(&root, CLUSTER, node, b"manifest").map(drop)
        };

        opens(&genuine, NODE).unwrap();

        let authority = || genuine.authority.clone();
        let self_certified = BackupKey { authority: authority(), ..key_of(2) };
        let with_copied_certificate = BackupKey { seed: Zeroizing::new([9; 32]), ..key_of(1) };
        for (key, node) in
            [(&self_certified, NODE), (&with_copied_certificate, NODE), (&genuine, NodeId::new(3))]
        {
            assert!(matches!(opens(key, node), Err(CryptoError::BadSignature)));
        }

        // A genuine signature does not cover a file key that the attacker has chosen.
        let (signed, _) = genuine.begin_backup(b"manifest", &mut rng()).unwrap();
        let mut other_rng = rng();
        drop(RootKey::generate(&mut other_rng));
        let (forged, _) = self_certified.begin_backup(b"manifest", &mut other_rng).unwrap();
        let encapsulated_key = forged.encapsulated_key;
        let file_key = forged.file_key;
        let spliced = BackupEnvelope { encapsulated_key, file_key, ..signed };

        let result = spliced.open(&root, CLUSTER, NODE, b"manifest");
        assert!(matches!(result, Err(CryptoError::BadSignature)));
    }
}
