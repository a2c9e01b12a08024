//! The parameters of a root key split into key shares: the share count, the threshold and the id of
//! the share set.

use std::fmt;

use super::{FieldError, limits};

/// Identifies one split of the root key. It is random, so that shares of two splits are never
/// confused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareSetId([u8; 8]);

impl ShareSetId {
    pub const fn from_bytes(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }

    /// Creates a share set's id from a slice.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, FieldError> {
        bytes.try_into().map(Self).map_err(|_| FieldError::new("share_set", "must have 8 bytes"))
    }

    pub const fn as_bytes(&self) -> &[u8; 8] {
        &self.0
    }
}

impl fmt::Display for ShareSetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The parameters of one split of the root key. None of them is secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareSet {
    id: ShareSetId,
    shares: u8,
    threshold: u8,
}

impl ShareSet {
    /// Creates a share set in which `threshold` of `shares` reconstruct the root key.
    ///
    /// # Errors
    /// Fails if `shares` exceeds [`limits::MAX_KEY_SHARES`], or if `threshold` is less than
    /// [`limits::MIN_KEY_THRESHOLD`] or greater than `shares`.
    pub fn new(id: ShareSetId, shares: u8, threshold: u8) -> Result<Self, FieldError> {
        if shares > limits::MAX_KEY_SHARES {
            let problem = format!("must be at most {}", limits::MAX_KEY_SHARES);
            return Err(FieldError::new("key_shares", problem));
        }
        if threshold < limits::MIN_KEY_THRESHOLD || threshold > shares {
            let problem = "must be 2 or more, and no more than there are shares";
            return Err(FieldError::new("key_threshold", problem));
        }

        Ok(Self { id, shares, threshold })
    }

    pub const fn id(&self) -> ShareSetId {
        self.id
    }

    /// Returns the number of key shares that the root key was split into. They are numbered from 1.
    pub const fn shares(&self) -> u8 {
        self.shares
    }

    /// Returns the number of shares needed to reconstruct the root key.
    pub const fn threshold(&self) -> u8 {
        self.threshold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_must_be_between_two_and_the_share_count() {
        let id = ShareSetId::from_bytes([7; 8]);
        for (shares, threshold) in [(2, 2), (5, 3), (32, 32)] {
            assert!(ShareSet::new(id, shares, threshold).is_ok(), "{threshold} of {shares}");
        }

        for (shares, threshold, field) in
            [(5, 1, "threshold"), (5, 0, "threshold"), (3, 4, "threshold"), (33, 3, "shares")]
        {
            let error = ShareSet::new(id, shares, threshold).unwrap_err();
            assert_eq!(error.field, format!("key_{field}"), "{threshold} of {shares}");
        }
    }
}
