//! Packs adjacent records of a sequential table into blocks, which cuts the engine's per-record
//! cost to a sixteenth.
//!
//! A block holds the records whose sequence numbers differ only in the lowest four bits. Its engine
//! key is the table tag followed by the first of those numbers (eight bytes, big-endian). Its
//! payload lists each existing record in ascending order: the offset in the block (one byte), the
//! value length (four bytes, little-endian) and the value. Empty blocks are not stored. This module
//! does no I/O.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_state::{StoreError, Table};

use super::record::engine_key;

/// Number of records in a full block. Reading or changing one record costs the whole block.
pub(super) const BLOCK_RECORDS: u64 = 16;

/// The values of one block, by sequence number.
pub(super) type Block = BTreeMap<u64, Bytes>;

/// Decodes the sequence number from a key of a sequential table. Returns `None` unless the key has
/// eight bytes.
pub(super) fn sequence(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.try_into().ok()?))
}

/// Returns the smallest sequence number whose key is at or after `from`, or `None` if there is
/// none. `from` may have any length.
pub(super) fn sequence_at_or_after(from: &[u8]) -> Option<u64> {
    match from.split_first_chunk::<8>() {
        Some((number, [])) => Some(u64::from_be_bytes(*number)),
        Some((number, _)) => u64::from_be_bytes(*number).checked_add(1),
        None => {
            let mut number = [0; 8];
            number.iter_mut().zip(from).for_each(|(slot, from)| *slot = *from);
            Some(u64::from_be_bytes(number))
        }
    }
}

/// Returns the first sequence number of the block that contains `sequence`.
pub(super) const fn block_start(sequence: u64) -> u64 {
    sequence & !(BLOCK_RECORDS - 1)
}

/// Returns the last sequence number of the block that contains `sequence`.
pub(super) const fn block_end(sequence: u64) -> u64 {
    sequence | (BLOCK_RECORDS - 1)
}

/// Returns the engine key of the block that contains `sequence`.
pub(super) fn block_key(table: Table, sequence: u64) -> Bytes {
    engine_key(table, &block_start(sequence).to_be_bytes())
}

/// Encodes a block of adjacent records as the payload of one engine value.
pub(super) fn encode(block: &Block) -> Result<Bytes, StoreError> {
    // Each value is preceded by 5 bytes: its offset and its length.
    let length = block.values().map(|value| value.len() + 5).sum();
    let mut bytes = BytesMut::with_capacity(length);
    for (sequence, value) in block {
        let length = u32::try_from(value.len())
            .map_err(|_| StoreError::Engine("a value is larger than 4 GiB".to_owned()))?;
        bytes.put_u8((*sequence & (BLOCK_RECORDS - 1)) as u8);
        bytes.put_u32_le(length);
        bytes.put_slice(value);
    }
    Ok(bytes.freeze())
}

/// Decodes the records of a block whose first number is `start`.
pub(super) fn decode(table: Table, start: u64, payload: &Bytes) -> Result<Block, StoreError> {
    let mut block = Block::new();
    for record in records(table, payload) {
        let PackedRecord { offset, value } = record?;
        block.insert(start + offset, payload.slice_ref(value));
    }
    Ok(block)
}

/// Returns the value of the record at `offset` in a block's payload, or `None` if there is no such
/// record.
pub(super) fn find(
    table: Table,
    offset: u64,
    payload: &Bytes,
) -> Result<Option<Bytes>, StoreError> {
    for record in records(table, payload) {
        let record = record?;
        if record.offset == offset {
            return Ok(Some(payload.slice_ref(record.value)));
        }
    }
    Ok(None)
}

/// A record in a block's payload.
struct PackedRecord<'a> {
    /// The record's sequence number, relative to the first one of the block.
    offset: u64,
    value: &'a [u8],
}

/// Iterates over the offsets and values of the records in a block's payload, in ascending order.
/// Ends after the first error.
fn records(
    table: Table,
    mut payload: &[u8],
) -> impl Iterator<Item = Result<PackedRecord<'_>, StoreError>> {
    let mut min_offset = 0;
    std::iter::from_fn(move || {
        // `take` empties `payload`, and only a valid record restores the rest. The iterator
        // therefore ends after an error.
        let (offset, rest) = std::mem::take(&mut payload).split_first()?;
        let offset = u64::from(*offset);

        if (min_offset..BLOCK_RECORDS).contains(&offset)
            && let Some((length, rest)) = rest.split_first_chunk()
            && let Some((value, rest)) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        {
            min_offset = offset + 1;
            payload = rest;
            return Some(Ok(PackedRecord { offset, value }));
        }

        Some(Err(StoreError::Corrupt { table, problem: "its block can't be decoded".to_owned() }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_round_trips() {
        let block: Block =
            [(128, Bytes::from_static(b"")), (130, "two".into()), (143, "last".into())].into();
        let payload = encode(&block).unwrap();
        assert_eq!(decode(Table::Audit, 128, &payload).unwrap(), block);
        for offset in 0..BLOCK_RECORDS {
            assert_eq!(
                find(Table::Audit, offset, &payload).unwrap().as_ref(),
                block.get(&(128 + offset))
            );
        }

        let twice = Bytes::from([&payload[..5], &payload[..5]].concat());
        assert!(
            decode(Table::Audit, 128, &twice).is_err() && find(Table::Audit, 2, &twice).is_err()
        );

        for length in 1..payload.len() {
            let cut = decode(Table::Audit, 128, &payload.slice(..length));
            assert!(cut.map_or(true, |part| part.len() < block.len()), "cut at {length}");
        }
    }

    #[test]
    fn bound_of_any_length_maps_to_a_sequence_number() {
        assert_eq!(sequence_at_or_after(b""), Some(0));
        assert_eq!(sequence_at_or_after(&[0, 0, 0, 0, 0, 0, 1]), Some(256));
        assert_eq!(sequence_at_or_after(&7_u64.to_be_bytes()), Some(7));
        assert_eq!(sequence_at_or_after(&[0, 0, 0, 0, 0, 0, 0, 7, 0]), Some(8));
        assert_eq!(sequence_at_or_after(&[255; 9]), None);
    }
}
