//! A checksum for each section of the engine, so that one section can be verified without reading
//! the others. This module does not trust the engine.
//!
//! All checksums are stored in one record after the tables, which every overlay write replaces. For
//! each non-empty section, the record holds the table's tag, the section number (u64) and the two
//! checksums (u32), big-endian.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_state::Table;

use super::engine::{Engine, EngineError, EngineWrite, successor};
use super::pack;
use super::record::{add_checksum, payload};

/// The engine key of the record that holds the checksums of all sections.
const KEY: Bytes = Bytes::from_static(&[u8::MAX]);
/// Base-2 logarithm of the number of records in one section of a sequential table.
const SEQUENTIAL_BITS: u32 = 16;

/// A section: the records of a table whose keys start with the same byte or, in a sequential table,
/// a range of adjacent records. Sections sort like their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Section {
    /// The tag of the section's table.
    tag: u8,
    /// The first byte of the keys or, in a sequential table, the number of the range.
    number: u64,
}

/// The range of engine keys in a section.
pub(super) struct SectionBounds {
    /// The section's smallest engine key.
    pub(super) start: Vec<u8>,
    /// The smallest key after the section, if there is one.
    pub(super) end: Option<Bytes>,
}

fn is_sequential(tag: u8) -> bool {
    Table::from_tag(tag).is_some_and(Table::is_sequential)
}

impl Section {
    /// Returns the section of an engine key of any length.
    pub(super) fn of(key: &[u8]) -> Self {
        let (tag, rest) = key.split_first().unwrap_or((&0, &[]));
        let number = if is_sequential(*tag) {
            pack::sequence_at_or_after(rest).unwrap_or(u64::MAX) >> SEQUENTIAL_BITS
        } else {
            rest.first().copied().unwrap_or_default().into()
        };
        Self { tag: *tag, number }
    }

    /// Returns the range of the section's engine keys.
    pub(super) fn bounds(self) -> SectionBounds {
        let Self { tag, number } = self;

        // The number of a sequential section is a sequence number without its low 16 bits
        // (`SEQUENTIAL_BITS`). Its low 6 bytes are therefore the first 6 bytes of the sequence
        // numbers in the section. In any other table, the number is the single first byte of the
        // keys.
        let [_, _, sequential @ ..] = number.to_be_bytes();
        let [.., first] = sequential;
        let prefix =
            if is_sequential(tag) { [&[tag], &sequential[..]].concat() } else { vec![tag, first] };

        let end = successor(&prefix);

        // The first section also contains the keys that are shorter than the prefix, such as the
        // empty key.
        let start = if number == 0 { vec![tag] } else { prefix };
        SectionBounds { start, end }
    }
}

/// The additive checksums of a section's records, modulo 2^32.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SectionChecksum {
    /// Sum of the CRC32C of each engine key.
    pub(super) keys: u32,
    /// Wrapping sum of the checksums that prefix each stored value in the section.
    values: u32,
}

impl SectionChecksum {
    /// Updates the checksums for a change of the value stored under an engine key.
    pub(super) fn change(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        let old = Self::of_pair(key, old);
        let new = Self::of_pair(key, new);

        self.keys = self.keys.wrapping_sub(old.keys).wrapping_add(new.keys);
        self.values = self.values.wrapping_sub(old.values).wrapping_add(new.values);
    }

    /// Returns what one engine pair contributes to the checksums.
    fn of_pair(key: &[u8], stored: Option<&Bytes>) -> Self {
        match stored.and_then(|stored| stored.first_chunk()) {
            Some(checksum) => {
                Self { keys: crc32c::crc32c(key), values: u32::from_le_bytes(*checksum) }
            }
            None => Self::default(),
        }
    }
}

/// The checksums of all non-empty sections.
#[derive(Debug, PartialEq, Eq, Default)]
pub(super) struct SectionChecksums(pub(super) BTreeMap<Section, SectionChecksum>);

impl SectionChecksums {
    /// Reads the section checksums stored in an engine. They are empty if none were stored.
    pub(super) fn load(engine: &dyn Engine) -> Result<Self, EngineError> {
        let Some(stored) = engine.get(&KEY)? else { return Ok(Self::default()) };
        payload(&KEY, &stored).and_then(Self::decode).ok_or_else(|| {
            EngineError("the state store is damaged: its checksums can't be read".to_owned())
        })
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let mut sums = Self::default();
        while !bytes.is_empty() {
            let section =
                Section { tag: bytes.try_get_u8().ok()?, number: bytes.try_get_u64().ok()? };
            let sum = SectionChecksum {
                keys: bytes.try_get_u32().ok()?,
                values: bytes.try_get_u32().ok()?,
            };
            sums.0.insert(section, sum);
        }
        Some(sums)
    }

    /// Applies [`SectionChecksum::change`] to the section of `key`.
    pub(super) fn change(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        let section = Section::of(key);
        let sum = self.0.entry(section).or_default();
        sum.change(key, old, new);

        if *sum == SectionChecksum::default() {
            self.0.remove(&section);
        }
    }

    /// Returns the engine write that stores the checksums.
    pub(super) fn write(&self) -> EngineWrite {
        let mut bytes = Vec::new();
        for (Section { tag, number }, sum) in &self.0 {
            bytes.put_u8(*tag);
            bytes.put_u64(*number);
            bytes.put_u32(sum.keys);
            bytes.put_u32(sum.values);
        }
        (KEY, Some(add_checksum(&KEY, &bytes)))
    }
}
