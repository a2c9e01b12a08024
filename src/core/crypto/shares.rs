//! Key shares of the root key (Shamir's secret sharing over GF(256)). A threshold of shares
//! reconstructs the key; fewer reveal nothing about it.
//!
//! Each share carries metadata, so a share that is from another cluster, from an earlier split,
//! duplicated or mistyped gets a specific error. `docs/reference/formats-sealing.md` specifies
//! every byte.

use std::fmt;

use blahaj::Sharks;
use rand::CryptoRng;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::domain::{ClusterId, ShareSet, ShareSetId};

use super::root::ROOT_KEY_BYTES;
use super::{CryptoError, RootKey};

/// Prefix of a share's text.
pub const SHARE_PREFIX: &str = "holdfast-share-v1:";
/// Domain separation label that the checksum covers before the share's content.
const LABEL: &[u8] = b"holdfast share v1\0";
const CHECKSUM_BYTES: usize = 5;
/// Length in bytes of a key share without its checksum: cluster id, set id, number, share count,
/// threshold and value.
const CONTENT_BYTES: usize = 16 + 8 + 1 + 1 + 1 + ROOT_KEY_BYTES;
const SHARE_BYTES: usize = CONTENT_BYTES + CHECKSUM_BYTES;
/// Number of hexadecimal digits between two dashes in a key share's text.
const GROUP_DIGITS: usize = 8;
/// Maximum accepted length of a key share's text after the prefix, in bytes. It allows for a space
/// next to every digit.
const MAX_TEXT_BYTES: usize = 4 * SHARE_BYTES + 64;

/// The reason why a text is not a valid key share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ShareFault {
    /// The text lacks the share prefix.
    #[error("must begin with holdfast-share-v1:")]
    NotAShare,
    /// The key share contains a character that is not a hexadecimal digit.
    #[error("has a character that is not a hexadecimal digit")]
    NotHexadecimal,
    /// The key share has too few or too many digits.
    #[error("must have 128 hexadecimal digits, and has {0}")]
    Length(usize),
    /// The key share's checksum does not match, so it was probably mistyped.
    #[error("is mistyped: its checksum is wrong")]
    Checksum,
    /// The key share's number, share count or threshold is impossible, although the checksum
    /// matches.
    #[error("is not well-formed: its number or threshold is impossible")]
    Numbers,
}

/// The non-secret metadata of a key share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareLabel {
    /// The cluster whose root key was split.
    pub cluster: ClusterId,
    /// The share set that the share belongs to.
    pub set: ShareSet,
    /// The share's number, starting at 1.
    pub number: u8,
}

/// A key share. Zeroised on drop, and printed only by [`Share::expose_text`].
pub struct Share {
    label: ShareLabel,
    value: Zeroizing<[u8; ROOT_KEY_BYTES]>,
}

impl Share {
    /// Splits a root key so that `threshold` of `shares` reconstruct it.
    pub fn split(
        root: &RootKey,
        cluster: ClusterId,
        shares: u8,
        threshold: u8,
        mut rng: &mut (impl CryptoRng + ?Sized),
    ) -> Result<Vec<Self>, CryptoError> {
        let mut id = [0; 8];
        rng.fill_bytes(&mut id);
        let set = ShareSet::new(ShareSetId::from_bytes(id), shares, threshold)
            .map_err(CryptoError::InvalidShareParameters)?;

        Sharks(threshold)
            .dealer_rng(root.bytes(), &mut rng)
            .zip(1..=shares)
            .map(|(dealt, number)| Self::from_dealt(&dealt, cluster, set, number))
            .collect()
    }

    fn from_dealt(
        dealt: &blahaj::Share,
        cluster: ClusterId,
        set: ShareSet,
        number: u8,
    ) -> Result<Self, CryptoError> {
        let library_error = || CryptoError::Library("secret sharing");
        let bytes = Zeroizing::new(Vec::from(dealt));
        let (x, y) = bytes.split_first().ok_or_else(library_error)?;

        let mut value = Zeroizing::new([0; ROOT_KEY_BYTES]);
        if *x != number || y.len() != value.len() {
            return Err(library_error());
        }

        value.copy_from_slice(y);
        Ok(Self { label: ShareLabel { cluster, set, number }, value })
    }

    /// Reconstructs a root key from shares of one set. Verify the result with [`RootKey::check`]:
    /// forged shares yield a different key.
    ///
    /// # Errors
    /// Fails if the shares are too few, duplicated, or from different sets.
    pub fn combine(shares: &[&Self]) -> Result<RootKey, CryptoError> {
        let first = shares.first().ok_or(CryptoError::IncompatibleShares)?.label;
        let mut numbers: Vec<_> = shares.iter().map(|share| share.label.number).collect();
        numbers.sort_unstable();
        numbers.dedup();

        let are_distinct = numbers.len() == shares.len();
        let are_enough = numbers.len() >= usize::from(first.set.threshold());
        let are_of_one_set = shares
            .iter()
            .all(|share| share.label.cluster == first.cluster && share.label.set == first.set);
        if !(are_distinct && are_enough && are_of_one_set) {
            return Err(CryptoError::IncompatibleShares);
        }

        let library_error = |_| CryptoError::Library("secret sharing");
        let mut points = Vec::new();
        for share in shares {
            let mut bytes = Zeroizing::new([0; ROOT_KEY_BYTES + 1]);
            let [x, y @ ..] = &mut *bytes;
            *x = share.label.number;
            y.copy_from_slice(&*share.value);
            let point = blahaj::Share::try_from(bytes.as_slice()).map_err(library_error)?;
            points.push(point);
        }

        let sharks = Sharks(first.set.threshold());
        let secret = Zeroizing::new(sharks.recover(&points).map_err(library_error)?);
        RootKey::from_slice(&secret).ok_or(CryptoError::Library("secret sharing"))
    }

    pub const fn label(&self) -> &ShareLabel {
        &self.label
    }

    /// Parses a key share from its text. Whitespace and dashes between digits, and upper-case
    /// digits, are accepted.
    ///
    /// # Errors
    /// The error contains none of the text.
    pub fn parse(text: &[u8]) -> Result<Self, ShareFault> {
        let digits =
            text.trim_ascii().strip_prefix(SHARE_PREFIX.as_bytes()).ok_or(ShareFault::NotAShare)?;
        if digits.len() > MAX_TEXT_BYTES {
            return Err(ShareFault::Length(digits.len()));
        }

        let mut bare_digits: Zeroizing<Vec<u8>> = Zeroizing::new(Vec::with_capacity(digits.len()));
        bare_digits.extend(digits.iter().filter(|c| !c.is_ascii_whitespace() && **c != b'-'));
        if bare_digits.iter().any(|c| !c.is_ascii_hexdigit()) {
            return Err(ShareFault::NotHexadecimal);
        }

        let mut bytes = Zeroizing::new([0; SHARE_BYTES]);
        hex::decode_to_slice(bare_digits.as_slice(), bytes.as_mut())
            .map_err(|_| ShareFault::Length(bare_digits.len()))?;
        Self::from_bytes(&bytes)
    }

    fn from_bytes(bytes: &[u8; SHARE_BYTES]) -> Result<Self, ShareFault> {
        let (content, checksum) = bytes.split_at(CONTENT_BYTES);
        if checksum != checksum_of(content) {
            return Err(ShareFault::Checksum);
        }

        let (cluster, rest) = content.split_at(16);
        let (set, rest) = rest.split_at(8);
        let [number, shares, threshold, value @ ..] = rest else {
            return Err(ShareFault::Numbers);
        };

        let cluster = ClusterId::from_slice(cluster).map_err(|_| ShareFault::Numbers)?;
        let set = ShareSetId::from_slice(set).map_err(|_| ShareFault::Numbers)?;
        let set = ShareSet::new(set, *shares, *threshold).map_err(|_| ShareFault::Numbers)?;
        if *number == 0 || *number > *shares {
            return Err(ShareFault::Numbers);
        }

        let mut secret = Zeroizing::new([0; ROOT_KEY_BYTES]);
        secret.copy_from_slice(value);
        Ok(Self { label: ShareLabel { cluster, set, number: *number }, value: secret })
    }

    /// Returns the share's text, without a newline.
    pub fn expose_text(&self) -> Zeroizing<String> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(SHARE_BYTES));
        bytes.extend_from_slice(self.label.cluster.as_bytes());
        bytes.extend_from_slice(self.label.set.id().as_bytes());
        bytes.extend([self.label.number, self.label.set.shares(), self.label.set.threshold()]);
        bytes.extend_from_slice(&*self.value);

        let checksum = checksum_of(&bytes);
        bytes.extend_from_slice(&checksum);

        let mut digits = Zeroizing::new([0; 2 * SHARE_BYTES]);

        // Three characters per byte are enough for its two digits and the dashes. A reallocation
        // would leave a copy of the share in memory.
        let mut text = Zeroizing::new(String::with_capacity(SHARE_PREFIX.len() + 3 * SHARE_BYTES));
        text.push_str(SHARE_PREFIX);
        if hex::encode_to_slice(bytes.as_slice(), digits.as_mut()).is_ok() {
            for (index, group) in digits.chunks(GROUP_DIGITS).enumerate() {
                if index > 0 {
                    text.push('-');
                }
                text.extend(group.iter().copied().map(char::from));
            }
        }

        text
    }
}

impl fmt::Debug for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Share({} of {}, [redacted])", self.label.number, self.label.set.shares())
    }
}

/// Returns a key share's checksum: the first bytes of SHA-256 over the domain separation label and
/// the content. It detects typing errors; it does not authenticate the share.
fn checksum_of(content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = Sha256::new().chain_update(LABEL).chain_update(content).finalize();
    let mut checksum = [0; CHECKSUM_BYTES];
    for (to, from) in checksum.iter_mut().zip(digest) {
        *to = from;
    }
    checksum
}

/// Returns the text of a share with arbitrary `content` and a matching checksum.
#[cfg(any(test, feature = "testing"))]
pub(super) fn with_checksum(content: &[u8]) -> String {
    format!("{SHARE_PREFIX}{}{}", hex::encode(content), hex::encode(checksum_of(content)))
}

#[cfg(test)]
mod tests;
