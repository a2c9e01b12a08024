//! The state digest: a sum that is updated incrementally per record and does not depend on the
//! order of changes.
//!
//! The digest detects corruption and divergence, but not forgery: an attacker who can write records
//! can also adjust the sum.

use std::fmt;

use holdfast_core::hash::sha256;

use super::{Record, StateMeta, Table};

/// The sum, modulo 2^256, of the SHA-256 of each record. The hash covers the table's tag (1 byte),
/// the key's length (4 bytes, big-endian), the key and the value. Unlike with XOR, a record that is
/// counted twice does not cancel itself out.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Digest([u64; 4]); // least significant first

impl Digest {
    /// The digest of an empty set of records.
    pub const ZERO: Self = Self([0; 4]);

    /// Returns the digest of one record, or zero for [`Table::Meta`], which is excluded from the
    /// sum.
    pub fn of_record(table: Table, key: &[u8], value: &[u8]) -> Self {
        if table == Table::Meta {
            return Self::ZERO;
        }

        // Keys are at most a few hundred bytes long.
        let length = u32::try_from(key.len()).unwrap_or(u32::MAX).to_be_bytes();
        let message = [&[table.tag()][..], &length, key, value].concat();
        Self::from_bytes(&sha256(&message))
    }

    /// Adds a record's digest, or another sum, to this state digest, modulo 2^256.
    pub fn add(&mut self, other: Self) {
        let mut carry = false;
        for (limb, other_limb) in self.0.iter_mut().zip(other.0) {
            let (sum, overflows) = limb.overflowing_add(other_limb);
            let (sum, carry_overflows) = sum.overflowing_add(u64::from(carry));
            *limb = sum;
            carry = overflows || carry_overflows;
        }
    }

    /// Subtracts a record's digest, or another sum, from this state digest, modulo 2^256.
    pub fn remove(&mut self, other: Self) {
        let mut borrow = false;
        for (limb, other_limb) in self.0.iter_mut().zip(other.0) {
            let (rest, underflows) = limb.overflowing_sub(other_limb);
            let (rest, borrow_underflows) = rest.overflowing_sub(u64::from(borrow));
            *limb = rest;
            borrow = underflows || borrow_underflows;
        }
    }

    /// Returns the digest as 32 big-endian bytes.
    pub fn to_bytes(self) -> [u8; 32] {
        let mut bytes = [0; 32];
        for (chunk, limb) in bytes.rchunks_exact_mut(8).zip(self.0) {
            chunk.copy_from_slice(&limb.to_be_bytes());
        }
        bytes
    }

    /// Creates a digest from 32 big-endian bytes.
    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        let mut limbs = [0; 4];
        for (limb, chunk) in limbs.iter_mut().zip(bytes.rchunks_exact(8)) {
            let mut limb_bytes = [0; 8];
            limb_bytes.copy_from_slice(chunk);
            *limb = u64::from_be_bytes(limb_bytes);
        }
        Self(limbs)
    }

    /// Recomputes the digest sum and the number of all records outside [`Table::Meta`]. Both must
    /// match the values in `StateMeta`.
    pub fn recount(records: impl IntoIterator<Item = (Table, Record)>) -> RecordTotals {
        let mut sum = Self::ZERO;
        let mut count = 0;
        for (table, (key, value)) in records {
            if table != Table::Meta {
                sum.add(Self::of_record(table, &key, &value));
                count += 1;
            }
        }

        RecordTotals { sum, records: count }
    }
}

/// The digest sum and the number of a set of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordTotals {
    pub sum: Digest,
    pub records: u64,
}

impl StateMeta {
    /// Returns the totals that [`Digest::recount`] computes for an intact state.
    pub const fn record_totals(&self) -> RecordTotals {
        RecordTotals { sum: self.sum, records: self.records }
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_can_be_removed_in_any_order() {
        let a = Digest::of_record(Table::Keys, b"a", b"1");
        let b = Digest::from_bytes(&[0xff; 32]);
        let mut sum = Digest::ZERO;

        sum.add(a);
        sum.add(b);
        assert_ne!(sum, a);

        sum.remove(a);
        assert_eq!(sum, b);

        sum.remove(b);
        assert_eq!(sum, Digest::ZERO);
    }

    #[test]
    fn carries_run_through_all_limbs() {
        let mut sum = Digest::from_bytes(&[0xff; 32]);
        let mut one = [0; 32];
        one[31] = 1;

        sum.add(Digest::from_bytes(&one));
        assert_eq!(sum, Digest::ZERO);

        sum.remove(Digest::from_bytes(&one));
        assert_eq!(sum.to_bytes(), [0xff; 32]);
    }

    #[test]
    fn the_same_record_twice_does_not_cancel_out() {
        let a = Digest::of_record(Table::Keys, b"a", b"1");
        let mut sum = a;
        sum.add(a);
        assert_ne!(sum, Digest::ZERO);
    }

    #[test]
    fn digest_depends_on_table_and_key_boundary() {
        let a = Digest::of_record(Table::Keys, b"ab", b"c");
        assert_ne!(a, Digest::of_record(Table::Keys, b"a", b"bc"));
        assert_ne!(a, Digest::of_record(Table::Devices, b"ab", b"c"));
        assert_eq!(Digest::of_record(Table::Meta, b"ab", b"c"), Digest::ZERO);
    }

    #[test]
    fn a_digest_is_the_sha_256_of_its_layout() {
        // printf '\x02\x00\x00\x00\x02abc' | sha256sum
        assert_eq!(
            format!("{:?}", Digest::of_record(Table::Keys, b"ab", b"c")),
            hex::encode(<sha2::Sha256 as sha2::Digest>::digest(b"\x02\x00\x00\x00\x02abc"))
        );
    }
}
