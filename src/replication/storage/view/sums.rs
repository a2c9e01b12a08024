//! A sum for each section of the engine, so that one section can be checked without reading the others. Nothing here trusts the engine.
//!
//! All sums are one record behind the tables, which each write of an overlay replaces. For each section that is not empty it has the table's tag, the
//! section's number (u64), and the two sums (u32), big-endian.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_state::Table;

use super::engine::{Engine, EngineError, EngineWrite, successor};
use super::pack;
use super::record::{payload, seal};

/// The engine key of all sums.
const KEY: Bytes = Bytes::from_static(&[u8::MAX]);
/// A section of a sequential table has 2^16 records.
const SEQUENTIAL_BITS: u32 = 16;

/// The records of a table that begin with the same byte; of a sequential table, neighbours. Ordered like their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Section(u8, u64);

fn is_sequential(tag: u8) -> bool {
    Table::from_tag(tag).is_some_and(Table::is_sequential)
}

impl Section {
    /// Of an engine key of any length.
    pub(super) fn of(key: &[u8]) -> Self {
        let (tag, rest) = key.split_first().unwrap_or((&0, &[]));
        let number = match is_sequential(*tag) {
            true => pack::sequence_at_or_after(rest).unwrap_or(u64::MAX) >> SEQUENTIAL_BITS,
            false => rest.first().copied().unwrap_or_default().into(),
        };
        Self(*tag, number)
    }

    /// Its least engine key, and the least one behind it.
    pub(super) fn bounds(self) -> (Vec<u8>, Option<Bytes>) {
        let Self(tag, number) = self;
        let [_, _, sequential @ ..] = number.to_be_bytes();
        let [.., first] = sequential;
        let prefix =
            if is_sequential(tag) { [&[tag], &sequential[..]].concat() } else { vec![tag, first] };
        let end = successor(&prefix);
        (if number == 0 { vec![tag] } else { prefix }, end)
    }
}

/// Of the records of a section, modulo 2^32.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Sum {
    /// Of the CRC32C of their engine keys.
    pub(super) keys: u32,
    /// Of the checksums that their values begin with.
    values: u32,
}

impl Sum {
    /// Notes that what is stored under an engine key changes.
    pub(super) fn change(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        let of = |stored: Option<&Bytes>| {
            let checksum = stored.and_then(|stored| stored.first_chunk());
            checksum.map_or((0, 0), |sum| (crc32c::crc32c(key), u32::from_le_bytes(*sum)))
        };
        let (old, new) = (of(old), of(new));
        self.keys = self.keys.wrapping_sub(old.0).wrapping_add(new.0);
        self.values = self.values.wrapping_sub(old.1).wrapping_add(new.1);
    }
}

/// The sums of all sections that are not empty.
#[derive(Debug, PartialEq, Eq, Default)]
pub(super) struct Sums(pub(super) BTreeMap<Section, Sum>);

impl Sums {
    /// Those that an engine holds.
    pub(super) fn of(engine: &dyn Engine) -> Result<Self, EngineError> {
        let Some(stored) = engine.get(&KEY)? else { return Ok(Self::default()) };
        let sums = payload(&KEY, &stored).and_then(Self::decode);
        sums.ok_or_else(|| {
            EngineError("the view is damaged: its checksums can't be read".to_owned())
        })
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let mut sums = Self::default();
        while !bytes.is_empty() {
            let section = Section(bytes.try_get_u8().ok()?, bytes.try_get_u64().ok()?);
            let sum = Sum { keys: bytes.try_get_u32().ok()?, values: bytes.try_get_u32().ok()? };
            sums.0.insert(section, sum);
        }
        Some(sums)
    }

    /// As [`Sum::change`].
    pub(super) fn change(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        let section = Section::of(key);
        let sum = self.0.entry(section).or_default();
        sum.change(key, old, new);
        if *sum == Sum::default() {
            self.0.remove(&section);
        }
    }

    /// What stores them.
    pub(super) fn write(&self) -> EngineWrite {
        let mut bytes = Vec::new();
        for (Section(tag, number), sum) in &self.0 {
            bytes.put_u8(*tag);
            bytes.put_u64(*number);
            bytes.put_u32(sum.keys);
            bytes.put_u32(sum.values);
        }
        (KEY, Some(seal(&KEY, &bytes)))
    }
}
