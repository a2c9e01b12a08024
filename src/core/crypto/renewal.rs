//! Certificate renewal without the CA's key.
//!
//! When the CA issues the first certificate of a server or a user, it also signs all later ones in
//! advance: one successor for each period of 30 days until the CA expires. It encrypts each
//! successor with its own *renewal key*. The holder stores the encrypted certificates, and obtains
//! the key of the current period from a server.
//!
//! A server can derive the renewal keys of every user and of every *other* server, but not its own.
//! A server that the others have shut out therefore cannot renew its certificate. No server can
//! sign a certificate either. `docs/reference/formats-sealing.md` specifies the bytes.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use crate::domain::{DAY_MS, Fingerprint, NodeId, Timestamp};

use super::pem::{self, PemFault};
use super::{CryptoError, IssuerKey};

/// Length of a renewal period, in days.
const PERIOD_DAYS: u64 = 30;
const CA_LABEL: &[u8] = b"holdfast renewal secret v1\0";
const KEY_LABEL: &[u8] = b"holdfast renewal key v1\0";
const SECRET_BYTES: usize = 32;
/// Depth of the tree of secrets, which has one leaf for each node id.
const TREE_DEPTH: u32 = u64::BITS;

/// A renewal period: the number of whole intervals of 30 days since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RenewalPeriod(pub u32);

impl RenewalPeriod {
    /// Returns the period that contains `time`.
    pub fn at(time: Timestamp) -> Self {
        Self(u32::try_from(time.as_millis() / (PERIOD_DAYS * DAY_MS)).unwrap_or(u32::MAX))
    }

    /// Returns the first moment of the period.
    pub fn start(self) -> Timestamp {
        Timestamp::from_millis(u64::from(self.0).saturating_mul(PERIOD_DAYS * DAY_MS))
    }

    /// Returns the following period.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// The key that decrypts one holder's certificate for one period. It is useless without the
/// holder's key file.
#[derive(Clone, PartialEq, Eq)]
pub struct RenewalKey {
    /// The period of the certificate that the key decrypts.
    pub period: RenewalPeriod,
    /// The AES-256-GCM key.
    pub bytes: [u8; SECRET_BYTES],
}

impl RenewalKey {
    /// Creates a key from the fields of a response. Returns `None` unless there are 32 bytes.
    pub fn from_parts(period: u32, bytes: &[u8]) -> Option<Self> {
        Some(Self { period: RenewalPeriod(period), bytes: bytes.try_into().ok()? })
    }

    /// Returns the cipher and the nonce. The nonce can be constant, because a key encrypts exactly
    /// one certificate.
    fn cipher(&self) -> Result<(LessSafeKey, Nonce), CryptoError> {
        let key = UnboundKey::new(&AES_256_GCM, &self.bytes)
            .map_err(|_| CryptoError::Library("AES-256-GCM"))?;
        Ok((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN])))
    }
}

impl fmt::Debug for RenewalKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RenewalKey({}, [redacted])", self.period.0)
    }
}

/// A secret from which renewal keys, or further secrets, are derived.
#[derive(Clone)]
pub struct RenewalSecret(Zeroizing<[u8; SECRET_BYTES]>);

impl RenewalSecret {
    /// Derives a CA's secret from its private key. The secret of the operator CA yields the renewal
    /// keys of users. The secret of the node CA is the root of the tree of the servers' secrets.
    pub fn of_ca(ca: &IssuerKey) -> Result<Self, CryptoError> {
        Ok(Self::mac(ca.scalar()?.expose_secret(), CA_LABEL))
    }

    /// Derives the secret of one server from the node CA's secret.
    #[must_use]
    pub fn of_node(&self, node: NodeId) -> Self {
        self.descend(node, 0)
    }

    /// Derives the key of the certificate that succeeds `first` in `period`.
    pub fn key(&self, first: Fingerprint, period: RenewalPeriod) -> RenewalKey {
        let message = [KEY_LABEL, first.as_bytes(), &period.0.to_be_bytes()].concat();
        RenewalKey { period, bytes: *Self::mac(self.0.as_ref(), &message).0 }
    }

    fn mac(key: &[u8], message: &[u8]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
        let mut secret = Zeroizing::new([0; SECRET_BYTES]);
        secret.copy_from_slice(tag.as_ref());
        Self(secret)
    }

    fn child(&self, is_right: bool) -> Self {
        Self::mac(self.0.as_ref(), &[u8::from(is_right)])
    }

    /// Follows the path of `node` from this secret, which is at `depth`, to the leaf.
    fn descend(&self, node: NodeId, depth: u32) -> Self {
        let mut secret = self.clone();
        for level in depth..TREE_DEPTH {
            secret = secret.child(bit(node, level));
        }
        secret
    }
}

/// Returns the bit of a node id that selects the child at `depth`, the most significant one first.
const fn bit(node: NodeId, depth: u32) -> bool {
    (node.get() << depth) >> (TREE_DEPTH - 1) == 1
}

/// The secrets with which one server derives the renewal keys of users and of all other servers.
///
/// The servers' secrets are the leaves of a GGM tree (Goldreich, Goldwasser and Micali). A server
/// has the sibling of each tree node on the path to its own leaf. The subtrees below these siblings
/// contain the leaf of every other node id, so a server needs no update when another server joins.
pub struct ServerSecrets {
    node: NodeId,
    operators: RenewalSecret,
    /// The siblings of the path to the leaf of `node`, from the root downwards.
    siblings: Vec<RenewalSecret>,
}

impl ServerSecrets {
    /// Derives the secrets for the server `node` from those of the node CA and the operator CA.
    pub fn new(node: NodeId, node_ca: &RenewalSecret, operator_ca: RenewalSecret) -> Self {
        let mut on_path = node_ca.clone();
        let mut siblings = Vec::with_capacity(TREE_DEPTH as usize);
        for depth in 0..TREE_DEPTH {
            siblings.push(on_path.child(!bit(node, depth)));
            on_path = on_path.child(bit(node, depth));
        }

        Self { node, operators: operator_ca, siblings }
    }

    /// Returns the secret of another server, or `None` for the server that holds these secrets.
    pub fn of_node(&self, other: NodeId) -> Option<RenewalSecret> {
        // The two paths part at the first bit in which the ids differ, so the sibling at that depth
        // is an ancestor of the leaf of `other`. For the server's own id, all 64 bits are equal and
        // there is no sibling at that index.
        let common_bits = (self.node.get() ^ other.get()).leading_zeros();
        let sibling = self.siblings.get(usize::try_from(common_bits).ok()?)?;
        Some(sibling.descend(other, common_bits + 1))
    }

    /// Returns the secret that yields the renewal keys of users.
    pub const fn of_operators(&self) -> &RenewalSecret {
        &self.operators
    }

    fn encode(&self) -> Zeroizing<Vec<u8>> {
        let length = size_of::<u64>() + (1 + self.siblings.len()) * SECRET_BYTES;
        let mut bytes = Zeroizing::new(Vec::with_capacity(length));

        bytes.extend_from_slice(&self.node.get().to_be_bytes());
        for secret in std::iter::once(&self.operators).chain(&self.siblings) {
            bytes.extend_from_slice(secret.0.as_ref());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (node, secrets) = bytes.split_first_chunk()?;
        let ([operators, siblings @ ..], []) = secrets.as_chunks() else { return None };
        if siblings.len() != TREE_DEPTH as usize {
            return None;
        }

        let to_secret = |bytes: &[u8; SECRET_BYTES]| RenewalSecret(Zeroizing::new(*bytes));
        Some(Self {
            node: NodeId::new(u64::from_be_bytes(*node)),
            operators: to_secret(operators),
            siblings: siblings.iter().map(to_secret).collect(),
        })
    }
}

/// A certificate that cannot be used before its renewal key is known.
struct EncryptedCertificate {
    not_after: Timestamp,
    ciphertext: Vec<u8>,
}

/// The part of a key file that is used for certificate renewal. It is empty for a device's key.
#[derive(Default)]
pub struct Renewals {
    /// The successors of the holder's certificate; none if it was issued for a fixed term.
    certificates: BTreeMap<RenewalPeriod, EncryptedCertificate>,
    /// The secrets of a server; `None` for any other holder.
    pub secrets: Option<ServerSecrets>,
}

impl Renewals {
    /// Encrypts and adds the certificate (DER) for the period of `key`.
    pub fn add(&mut self, key: &RenewalKey, certificate: &[u8]) -> Result<(), CryptoError> {
        let not_after = super::not_after(certificate)?;
        let (cipher, nonce) = key.cipher()?;
        let mut ciphertext = certificate.to_vec();
        cipher
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut ciphertext)
            .map_err(|_| CryptoError::Library("AES-256-GCM"))?;

        self.certificates.insert(key.period, EncryptedCertificate { not_after, ciphertext });
        Ok(())
    }

    /// Returns true if there is a certificate for `period` that expires after `current`.
    pub fn extends(&self, period: RenewalPeriod, current: Timestamp) -> bool {
        self.certificates.get(&period).is_some_and(|next| next.not_after > current)
    }

    /// Returns true if there is a certificate for any period that expires after `current`.
    pub fn ever_extends(&self, current: Timestamp) -> bool {
        self.certificates.values().any(|next| next.not_after > current)
    }

    /// Decrypts the certificate for the period of `key`. Returns `None` if there is none, or if the
    /// key is not the right one.
    pub fn decrypt(&self, key: &RenewalKey) -> Option<CertificateDer<'static>> {
        let mut buffer = self.certificates.get(&key.period)?.ciphertext.clone();
        let (cipher, nonce) = key.cipher().ok()?;
        let certificate = cipher.open_in_place(nonce, Aad::empty(), &mut buffer).ok()?;
        Some(certificate.to_vec().into())
    }

    /// Returns the PEM blocks that follow the private key in its file.
    pub fn expose_pem(&self) -> Zeroizing<String> {
        let mut bytes = Vec::new();
        for (period, EncryptedCertificate { not_after, ciphertext }) in &self.certificates {
            bytes.extend_from_slice(&period.0.to_be_bytes());
            bytes.extend_from_slice(&not_after.as_millis().to_be_bytes());
            bytes.extend_from_slice(&(ciphertext.len() as u64).to_be_bytes());
            bytes.extend_from_slice(ciphertext);
        }

        let mut blocks = Vec::new();
        if let Some(secrets) = &self.secrets {
            blocks.push(pem::write(pem::RENEWAL_SECRETS, &secrets.encode()));
        }
        if !bytes.is_empty() {
            blocks.push(pem::write(pem::RENEWALS, &bytes));
        }

        let texts: Vec<_> = blocks.iter().map(|block| block.as_str()).collect();
        Zeroizing::new(texts.concat())
    }

    /// Reads the renewal blocks of a key file.
    pub fn from_key_file(file: &[u8]) -> Result<Self, PemFault> {
        let certificates = pem::read_key_file_block(file, pem::RENEWALS, decode_certificates)?;
        let secrets = pem::read_key_file_block(file, pem::RENEWAL_SECRETS, ServerSecrets::decode)?;
        Ok(Self { certificates: certificates.unwrap_or_default(), secrets })
    }
}

impl fmt::Debug for Renewals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Renewals({} certificates, [redacted])", self.certificates.len())
    }
}

fn decode_certificates(mut bytes: &[u8]) -> Option<BTreeMap<RenewalPeriod, EncryptedCertificate>> {
    let mut certificates = BTreeMap::new();
    while !bytes.is_empty() {
        let (period, rest) = bytes.split_first_chunk()?;
        let (not_after, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let length = usize::try_from(u64::from_be_bytes(*length)).ok()?;
        let (ciphertext, rest) = rest.split_at_checked(length)?;

        let not_after = Timestamp::from_millis(u64::from_be_bytes(*not_after));
        let certificate = EncryptedCertificate { not_after, ciphertext: ciphertext.to_vec() };
        certificates.insert(RenewalPeriod(u32::from_be_bytes(*period)), certificate);
        bytes = rest;
    }

    Some(certificates)
}

#[cfg(test)]
mod tests;
