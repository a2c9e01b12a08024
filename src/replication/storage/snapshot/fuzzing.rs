//! Fuzzing of snapshots received from an untrusted sender.

use std::path::Path;

use bytes::Bytes;
use holdfast_core::fs::FileSystem as _;
use holdfast_core::fs::sim::SimFs;
use holdfast_state::{Digest, Table};

use super::Snapshots;
use super::format::{self, BLOCK, CHECKSUM_BYTES, HEADER_BYTES, TRAILER_BYTES};
use crate::storage::state_store::StateStore;
#[cfg(test)]
use crate::storage::state_store::TableRecord;

/// Size of each received chunk.
const CHUNK_BYTES: usize = 300;

/// Receives a snapshot chunk by chunk and verifies it. An accepted snapshot must become the current
/// one, contain the number of records that it declares, and be found again after a restart. A
/// rejected snapshot must leave no files behind.
pub(crate) fn is_accepted(bytes: &[u8]) -> bool {
    let fs = SimFs::new();
    let dir = Path::new("/snapshots");
    let Ok(snapshots) = Snapshots::open(fs.clone(), dir) else { return false };
    let store = StateStore::in_memory().into();
    let Ok(mut receiver) = snapshots.receiver(bytes.len() as u64, store) else { return false };

    let mut offset = 0;
    for chunk in bytes.chunks(CHUNK_BYTES) {
        let written = receiver.write_chunk(offset, chunk);
        assert!(written.is_ok(), "{written:?}");
        offset = offset.saturating_add(chunk.len() as u64);
    }

    let Ok(file) = receiver.finish() else {
        let leftovers = fs.read_dir(dir);
        assert!(
            leftovers.is_ok_and(|leftovers| leftovers.is_empty()),
            "a refused snapshot left something"
        );
        return false;
    };

    let records = file.reader().map(|mut reader| {
        std::iter::from_fn(|| reader.next_records().ok()?)
            .flatten()
            .filter(|(table, _)| *table != Table::Meta)
            .count()
    });
    assert_eq!(records.ok(), usize::try_from(file.meta().records).ok());

    let reopened = Snapshots::open(fs.restart(), dir);
    let current = reopened.ok().and_then(|reopened| reopened.current());
    assert_eq!(current.map(|current| current.meta().clone()).as_ref(), Some(file.meta()));
    true
}

/// Returns the input with its checksums, digest and record count recomputed.
pub(crate) fn with_fixed_checksums(bytes: &[u8]) -> Vec<u8> {
    try_fix_checksums(bytes).unwrap_or_else(|| bytes.to_vec())
}

fn try_fix_checksums(bytes: &[u8]) -> Option<Vec<u8>> {
    let blocks_end = bytes.len().checked_sub(TRAILER_BYTES)?;

    // The length of the state metadata is the last field (4 bytes) of the header's fixed part.
    let state_meta_length = read_length(bytes, HEADER_BYTES.checked_sub(4)?)?;
    let mut out = Vec::new();
    let mut offset = copy_with_checksum(
        bytes,
        0,
        HEADER_BYTES.checked_add(state_meta_length)?,
        blocks_end,
        &mut out,
    )?;

    let mut sum = Digest::ZERO;
    let mut count = 0;
    while offset < blocks_end {
        // A block starts with 5 bytes: the tag byte and the body length.
        let end = read_length(bytes, offset.checked_add(1)?)?.checked_add(5)?;
        let body = bytes.get(offset.checked_add(5)?..offset.checked_add(end)?)?;
        if bytes.get(offset) == Some(&BLOCK) {
            for (table, (key, value)) in format::records(Bytes::copy_from_slice(body))? {
                if table != Table::Meta {
                    sum.add(Digest::of_record(table, &key, &value));
                    count += 1;
                }
            }
        }

        offset = copy_with_checksum(bytes, offset, end, blocks_end, &mut out)?;
    }

    out.extend_from_slice(&format::trailer(count, sum));
    Some(out)
}

/// Copies `length` bytes and appends their correct checksum. Returns the offset of the next block
/// or of the trailer.
fn copy_with_checksum(
    bytes: &[u8],
    offset: usize,
    length: usize,
    limit: usize,
    out: &mut Vec<u8>,
) -> Option<usize> {
    let end = offset.checked_add(length)?;
    let next = end.checked_add(CHECKSUM_BYTES).filter(|next| *next <= limit)?;

    let body = bytes.get(offset..end)?;
    out.extend_from_slice(body);
    out.extend_from_slice(&crc32c::crc32c(body).to_le_bytes());
    Some(next)
}

fn read_length(bytes: &[u8], offset: usize) -> Option<usize> {
    let length = bytes.get(offset..)?.first_chunk::<4>()?;
    usize::try_from(u32::from_le_bytes(*length)).ok()
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    use holdfast_state::{Position, StateMeta};

    let empty = encode_seed(&StateMeta::default(), &[]);

    let mut state = vec![
        seed_record(Table::Devices, &[1; 16], b"a device"),
        seed_record(Table::Audit, &[0, 0, 0, 0, 0, 0, 0, 1], b"a record"),
        seed_record(Table::Grants, b"alice\0\x05", b""),
    ];
    let mut sum = Digest::ZERO;
    for (table, (key, value)) in &state {
        sum.add(Digest::of_record(*table, key, value));
    }

    let state_meta = StateMeta {
        position: Some(Position { term: 2, index: 9 }),
        sum,
        records: 3,
        ..StateMeta::default()
    };

    let (table, key) = StateMeta::record_key();
    state.insert(0, seed_record(table, key, &state_meta.encode()));
    vec![
        ("snapshot", "empty".to_owned(), empty),
        ("snapshot", "three-records".to_owned(), encode_seed(&state_meta, &state)),
    ]
}

/// Copies a key and a value into a record of `table`.
#[cfg(test)]
fn seed_record(table: Table, key: &[u8], value: &[u8]) -> TableRecord {
    (table, (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
}

/// Encodes a snapshot file with two records in each block.
#[cfg(test)]
fn encode_seed(state_meta: &holdfast_state::StateMeta, records: &[TableRecord]) -> Vec<u8> {
    let mut bytes = format::header(&state_meta.encode()).unwrap().to_vec();
    for block in records.chunks(2) {
        let mut body = bytes::BytesMut::new();
        for record in block {
            format::push_record(&mut body, record).unwrap();
        }
        bytes.extend_from_slice(&format::block(&body).unwrap());
    }

    bytes.extend_from_slice(&[0; TRAILER_BYTES]);
    with_fixed_checksums(&bytes)
}
