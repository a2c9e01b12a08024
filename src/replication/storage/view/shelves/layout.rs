//! How a shelf stands in the engine. Nothing here does I/O.
//!
//! Neighbours on a shelf are packed into a block ([`pack`]), whose key in the engine is the table's tag, the shelf and the block's number (four
//! bytes, big-endian). There a record is the length of its own key (one byte), that key and its value.
//!
//! The keys of a shelf stand once more in a list of their own, a twentieth of its size, so that a directory is soon made when it is first needed. A piece of
//! the list is written when all its numbers are given away; newer keys are read from their records. Its engine key is like that of a block, with the
//! highest bit set. It has a checksum like any value, and for each number the length of its key and that key, or [`REMOVED`].

use bytes::Bytes;
use holdfast_state::Table;

use crate::storage::view::directory::LONGEST;
use crate::storage::view::engine::{EngineError, EngineWrite};
use crate::storage::view::pack::{self, Block};
use crate::storage::view::record::{TABLES_END, payload, seal};

/// The tables; of each the most bytes of a key, the tag left out, and the records in a block. A change writes a whole block:
/// devices change all the time, and packages are large. No block may have more than [`pack::BLOCK_RECORDS`].
pub(super) const SHELVED: [(Table, usize, u32); 4] = [
    (Table::Devices, 16, 4),
    (Table::Keys, 20, 8),
    (Table::Packages, 20, 1),
    (Table::Imports, LONGEST, 16),
];
/// Shelves of a table.
const SHELVES: usize = 256;
/// Numbers in a piece of a list: whole blocks.
pub(super) const LISTED: u32 = 128;
/// What stands in a list for the number of a record that was removed.
const REMOVED: u8 = u8::MAX;

/// The keys of a piece of a list, by their numbers; `None` for one that was removed.
pub(super) type Piece = Vec<Option<Bytes>>;

/// The keys of a piece without its checksum.
pub(in crate::storage::view) fn decode_piece(mut bytes: Bytes) -> Option<Piece> {
    let mut keys = Vec::with_capacity(LISTED as usize);
    while let Ok(length) = bytes::Buf::try_get_u8(&mut bytes) {
        let fits = usize::from(length) <= bytes.len().min(LONGEST);
        keys.push(if length == REMOVED {
            None
        } else {
            Some(fits.then(|| bytes.split_to(length.into()))?)
        });
    }
    Some(keys)
}

/// Which shelf.
#[derive(Debug, Clone, Copy)]
pub(super) struct Label {
    /// What the engine's keys on it begin with.
    pub(super) prefix: [u8; 2],
    pub(super) place: usize,
    pub(super) table: Table,
    pub(super) width: usize,
    /// Records in a full block.
    pub(super) block: u32,
}

impl Label {
    /// The shelf of an engine key and the rest of that key; `None` if its table has no shelves.
    pub(super) fn of(key: &[u8]) -> Option<(Self, &[u8])> {
        let (tag, rest) = key.split_first()?;
        let mut tables = (0..).zip(SHELVED);
        let (number, (table, width, block)) =
            tables.find(|(_, (table, ..))| table.tag() == *tag)?;
        let first = rest.first().copied().unwrap_or_default();
        let place = number * SHELVES + usize::from(first);
        Some((Self { prefix: [*tag, first], place, table, width, block }, rest))
    }

    pub(super) fn all() -> impl Iterator<Item = Self> {
        let prefixes = SHELVED
            .into_iter()
            .flat_map(|(table, ..)| (0..=u8::MAX).map(move |first| [table.tag(), first]));
        prefixes.filter_map(|prefix| Self::of(&prefix).map(|(label, _)| label))
    }

    /// The engine's key of a block.
    pub(super) fn key(self, block: u32) -> [u8; 6] {
        let ([tag, first], [a, b, c, d]) = (self.prefix, block.to_be_bytes());
        [tag, first, a, b, c, d]
    }

    /// The engine's key of a piece of its list.
    pub(super) fn list_key(self, piece: u32) -> [u8; 6] {
        let [tag, first, a, b, c, d] = self.key(piece);
        [tag | TABLES_END[0], first, a, b, c, d]
    }

    /// What a key adds to [`super::Shelf::sum`].
    pub(super) fn sum_of(self, key: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&[self.table.tag()]), key)
    }

    pub(super) fn piece(self, piece: u32, stored: &Bytes) -> Result<Piece, EngineError> {
        let keys = payload(&self.list_key(piece), stored).and_then(decode_piece);
        keys.ok_or_else(|| self.damaged("a piece of its list is missing or can't be decoded"))
    }

    /// What stores a piece of its list.
    pub(super) fn piece_write(self, piece: u32, keys: &Piece) -> EngineWrite {
        let mut bytes = Vec::with_capacity(keys.len() * (1 + self.width));
        for key in keys {
            bytes.push(key.as_ref().and_then(|key| key.len().try_into().ok()).unwrap_or(REMOVED));
            bytes.extend_from_slice(key.as_deref().unwrap_or_default());
        }
        let at = self.list_key(piece);
        (Bytes::copy_from_slice(&at), Some(seal(&at, &bytes)))
    }

    pub(super) fn damaged(self, what: &str) -> EngineError {
        EngineError(format!("shelf {} of the view is damaged: {what}", hex::encode(self.prefix)))
    }

    /// The records of a block, by their places in it.
    pub(super) fn records(self, stored: Option<Bytes>) -> Result<Block, EngineError> {
        let records = pack::decode(self.table, 0, &stored.unwrap_or_default());
        records.map_err(|_| self.damaged("a block can't be decoded"))
    }

    /// The key and the value of a record.
    pub(super) fn unpack(self, stored: &Bytes) -> Result<(Bytes, Bytes), EngineError> {
        let end = stored.first().map(|length| 1 + usize::from(*length));
        let end = end
            .filter(|end| *end <= stored.len())
            .ok_or_else(|| self.damaged("a record is cut off"))?;
        Ok((stored.slice(1..end), stored.slice(end..)))
    }
}
