//! The encoding of records in the engine: keys, and values with checksums (I8).
//!
//! An engine key is the table's tag followed by the record's key. Tables whose keys are dense
//! numbers are packed, see [`super::pack`]. An engine value is `CRC32C(engine key, payload)` (four
//! bytes, little-endian) followed by the payload. The checksum covers the key, so that a value
//! which the engine returns for the wrong key is rejected too. This module does no I/O.

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use holdfast_state::{StoreError, Table};

/// The smallest engine key after all tables. Keys from here on hold metadata about the records, not
/// records.
pub(super) const TABLES_END: [u8; 1] = [0x80];
/// Length in bytes of the CRC32C that prefixes each value in the engine.
const CHECKSUM_BYTES: usize = 4;

/// Returns the engine key of an unpacked record.
pub(super) fn engine_key(table: Table, key: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(1 + key.len());
    bytes.put_u8(table.tag());
    bytes.put_slice(key);
    bytes.freeze()
}

fn table_of(engine_key: &[u8]) -> Result<Table, StoreError> {
    engine_key.first().copied().and_then(Table::from_tag).ok_or_else(|| {
        StoreError::Engine("the state store contains a record of an unknown table".to_owned())
    })
}

/// Splits an engine key into its table and the remaining bytes.
pub(super) fn split_key(mut engine_key: Bytes) -> Result<(Table, Bytes), StoreError> {
    let table = table_of(&engine_key)?;
    engine_key.advance(1);
    Ok((table, engine_key))
}

/// Prepends the checksum to a payload, producing the value that the engine stores.
pub(super) fn add_checksum(engine_key: &[u8], payload: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(CHECKSUM_BYTES + payload.len());
    bytes.put_u32_le(checksum(engine_key, payload));
    bytes.put_slice(payload);
    bytes.freeze()
}

/// Verifies a stored value and returns its payload.
pub(super) fn verify_checksum(engine_key: &Bytes, stored: &Bytes) -> Result<Bytes, StoreError> {
    let table = table_of(engine_key)?;
    payload(engine_key, stored).ok_or_else(|| StoreError::Corrupt {
        table,
        problem: "its checksum does not match".to_owned(),
    })
}

/// Like [`verify_checksum`], but for any engine key, including keys outside the tables. Returns
/// `None` if the value is damaged.
pub(super) fn payload(engine_key: &[u8], stored: &Bytes) -> Option<Bytes> {
    let (sum, payload) = stored.split_first_chunk::<CHECKSUM_BYTES>()?;
    if u32::from_le_bytes(*sum) != checksum(engine_key, payload) {
        return None;
    }
    Some(stored.slice(CHECKSUM_BYTES..))
}

fn checksum(engine_key: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(engine_key), payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_with_a_flipped_bit_is_refused() {
        let key = engine_key(Table::Keys, b"some key");
        let stored = add_checksum(&key, b"some value");
        assert_eq!(verify_checksum(&key, &stored).unwrap(), "some value");

        for bit in 0..stored.len() * 8 {
            let mut flipped = stored.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(
                verify_checksum(&key, &flipped.into()),
                Err(StoreError::Corrupt { .. })
            ));
        }
    }

    #[test]
    fn a_value_of_another_key_is_refused() {
        let stored = add_checksum(&engine_key(Table::Keys, b"one"), b"value");
        let other = engine_key(Table::Keys, b"two");
        assert!(matches!(verify_checksum(&other, &stored), Err(StoreError::Corrupt { .. })));
        let other = engine_key(Table::Packages, b"one");
        assert!(matches!(verify_checksum(&other, &stored), Err(StoreError::Corrupt { .. })));
    }
}
