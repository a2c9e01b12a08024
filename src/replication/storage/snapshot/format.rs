//! The snapshot file format. Integers are little-endian. The header, each block and the trailer end
//! with a CRC32C of their own preceding bytes.
//!
//! ```text
//! header   magic "HFSNAP01", format version u32, state metadata length u32,
//!          state metadata (encoded as in the state), CRC32C
//! block    1, body length u32, body, CRC32C
//!          body: records, in ascending order of table and key across all blocks
//!          record: table tag u8, key length u32, value length u32, key, value
//! trailer  2, record count u64, digest of the records (32 bytes), CRC32C
//! ```
//!
//! The file also contains the records of [`Table::Meta`], but they are excluded from the count and
//! the digest. The state metadata is therefore stored both as a record and in the header. This
//! module does no I/O.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_state::{Digest, Table};

use crate::storage::state_store::TableRecord;

pub(super) const MAGIC: &[u8; 8] = b"HFSNAP01";
/// The snapshot file format version that is written and read.
pub(super) const VERSION: u32 = 3;
/// The magic and the format version at the start of the snapshot in a backup that release 0.1.0
/// wrote.
pub(crate) const START_OF_0_1: [u8; 12] = *b"HFSNAP01\x02\0\0\0";
/// Body size, in bytes, at which a snapshot block is closed and the next one begins.
pub(super) const BLOCK_BYTES: usize = 128 * 1024;
/// Maximum accepted size of a block body. It exceeds [`BLOCK_BYTES`] because a very large record
/// may overshoot that size.
pub(super) const MAX_BLOCK_BYTES: usize = 64 * 1024 * 1024;
/// Maximum accepted size of the state metadata in a snapshot's header, in bytes.
pub(super) const MAX_STATE_META_BYTES: usize = 16 * 1024 * 1024;
/// Size in bytes of the fixed part of a snapshot's header, which precedes the state metadata.
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const CHECKSUM_BYTES: usize = 4;
/// The tag byte that starts a block of records in a snapshot file.
pub(super) const BLOCK: u8 = 1;
/// The tag byte that starts the trailer of a snapshot file.
pub(super) const TRAILER: u8 = 2;
/// Size in bytes of a snapshot file's trailer, including its checksum.
pub(super) const TRAILER_BYTES: usize = 1 + 8 + 32 + CHECKSUM_BYTES;

/// Appends the checksum to a header, block or trailer.
fn append_checksum(mut piece: BytesMut) -> Bytes {
    let sum = crc32c::crc32c(&piece);
    piece.put_u32_le(sum);
    piece.freeze()
}

/// Verifies and strips the trailing CRC32C of a snapshot header, block or trailer. Returns `None`
/// on a mismatch.
pub(super) fn strip_checksum(mut piece: Bytes) -> Option<Bytes> {
    let sum = piece.split_off(piece.len().checked_sub(CHECKSUM_BYTES)?).get_u32_le();
    (crc32c::crc32c(&piece) == sum).then_some(piece)
}

pub(super) fn header(state_meta: &Bytes) -> Option<Bytes> {
    let mut piece = BytesMut::with_capacity(HEADER_BYTES + state_meta.len() + CHECKSUM_BYTES);
    piece.put_slice(MAGIC);
    piece.put_u32_le(VERSION);
    piece.put_u32_le(u32::try_from(state_meta.len()).ok()?);
    piece.put_slice(state_meta);
    Some(append_checksum(piece))
}

/// Appends a record to the body of a snapshot block. Returns `None` if its key or value is too
/// long.
pub(super) fn push_record(body: &mut BytesMut, (table, (key, value)): &TableRecord) -> Option<()> {
    body.put_u8(table.tag());
    body.put_u32_le(u32::try_from(key.len()).ok()?);
    body.put_u32_le(u32::try_from(value.len()).ok()?);
    body.put_slice(key);
    body.put_slice(value);
    Some(())
}

/// Encodes a snapshot block with the given body. Returns `None` if the body is too long.
pub(super) fn block(body: &[u8]) -> Option<Bytes> {
    // The tag byte and the body length take 5 bytes.
    let mut piece = BytesMut::with_capacity(5 + body.len() + CHECKSUM_BYTES);
    piece.put_u8(BLOCK);
    piece.put_u32_le(u32::try_from(body.len()).ok()?);
    piece.put_slice(body);
    Some(append_checksum(piece))
}

/// Decodes the records in the body of a snapshot block. Returns `None` if the body is malformed.
pub(super) fn records(mut body: Bytes) -> Option<Vec<TableRecord>> {
    let mut records = Vec::new();
    while !body.is_empty() {
        let table = Table::from_tag(body.try_get_u8().ok()?)?;
        let key_length = body.try_get_u32_le().ok()? as usize;
        let value_length = body.try_get_u32_le().ok()? as usize;
        if body.len() < key_length.checked_add(value_length)? {
            return None;
        }

        let key = body.split_to(key_length);
        let value = body.split_to(value_length);
        records.push((table, (key, value)));
    }
    Some(records)
}

/// Encodes the trailer of a snapshot with this number of records and this digest.
pub(super) fn trailer(records: u64, digest: Digest) -> Bytes {
    let mut piece = BytesMut::with_capacity(TRAILER_BYTES);
    piece.put_u8(TRAILER);
    piece.put_u64_le(records);
    piece.put_slice(&digest.to_bytes());
    append_checksum(piece)
}
