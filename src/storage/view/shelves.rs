//! Records whose keys are random ids stand in the engine in the order in which they came.
//!
//! By their keys each would go to another page of the engine, which has to be read for it and is written anew in the end; and to find out that an id
//! is new would cost a read as well. So such a table has 256 shelves, one for each first byte of a key. A new record gets the next number of its shelf,
//! and a directory in memory knows the number of each key (docs/decisions, "New records are appended"). Who reads a table in the order of its keys
//! stays on one shelf for long, which fits the engine's cache.
//!
//! Neighbours on a shelf are packed into a block ([`super::pack`]), whose key in the engine is the table's tag, the shelf and the block's number (four
//! bytes, big-endian). There a record is the length of its own key (one byte), that key and its value.
//!
//! The keys of a shelf stand once more in a list of their own, a twentieth of its size, so that a directory is soon made when it is first needed. A piece of
//! the list is written when all its numbers are given away; newer keys are read from their records. Its engine key is like that of a block, with the
//! highest bit set. It has a checksum like any value, and for each number the length of its key and that key, or [`REMOVED`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::RwLock;

use super::directory::{Directory, Entry, LONGEST};
use super::engine::{Arrival, Engine, EngineError, EngineWrite, Visitor, successor};
use super::pack::{self, Block};
use super::record::{TABLES_END, engine_key, payload, seal};
use crate::state::{StoreError, Table};

/// The tables; of each the most bytes of a key, the tag left out, and the records in a block. A change writes a whole block, and the engine reads
/// up to 16 at once: devices change all the time, and packages are large. No block may have more than [`pack::BLOCK_RECORDS`].
const SHELVED: [(Table, usize, u32); 4] = [
    (Table::Devices, 16, 1),
    (Table::Keys, 20, 8),
    (Table::Packages, 20, 1),
    (Table::Imports, LONGEST, 16),
];
/// Shelves of a table.
const SHELVES: usize = 256;
/// Numbers in a piece of a list: whole blocks.
const LISTED: u32 = 128;
/// What stands in a list for the number of a record that was removed.
const REMOVED: u8 = u8::MAX;

/// An engine, some of whose tables are on shelves.
#[derive(Debug)]
pub(super) struct Shelves<E> {
    engine: E,
    /// Of each table in turn. One that is not known is read when it is first needed.
    shelves: Vec<Slot>,
}

type Slot = OnceLock<Result<RwLock<Shelf>, EngineError>>;

#[derive(Debug)]
struct Shelf {
    directory: Directory,
    /// The number of the next new record.
    next: u32,
    /// Pieces that its list has.
    pieces: u32,
    /// See [`Engine::sum_of_keys`].
    sum: u32,
}

/// The keys of a piece of a list, by their numbers; `None` for one that was removed.
type Piece = Vec<Option<Bytes>>;

/// The keys of a piece without its checksum.
pub(super) fn decode_piece(mut bytes: Bytes) -> Option<Piece> {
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
struct Label {
    /// What the engine's keys on it begin with.
    prefix: [u8; 2],
    place: usize,
    table: Table,
    width: usize,
    /// Records in a full block.
    block: u32,
}

impl Label {
    /// The shelf of an engine key and the rest of that key; `None` if its table has no shelves.
    fn of(key: &[u8]) -> Option<(Self, &[u8])> {
        let (tag, rest) = key.split_first()?;
        let mut tables = (0..).zip(SHELVED);
        let (number, (table, width, block)) =
            tables.find(|(_, (table, ..))| table.tag() == *tag)?;
        let first = rest.first().copied().unwrap_or_default();
        let place = number * SHELVES + usize::from(first);
        Some((Self { prefix: [*tag, first], place, table, width, block }, rest))
    }

    fn all() -> impl Iterator<Item = Self> {
        let prefixes = SHELVED
            .into_iter()
            .flat_map(|(table, ..)| (0..=u8::MAX).map(move |first| [table.tag(), first]));
        prefixes.filter_map(|prefix| Self::of(&prefix).map(|(label, _)| label))
    }

    /// The engine's key of a block.
    fn key(self, block: u32) -> [u8; 6] {
        let ([tag, first], [a, b, c, d]) = (self.prefix, block.to_be_bytes());
        [tag, first, a, b, c, d]
    }

    /// The engine's key of a piece of its list.
    fn list_key(self, piece: u32) -> [u8; 6] {
        let [tag, first, a, b, c, d] = self.key(piece);
        [tag | TABLES_END[0], first, a, b, c, d]
    }

    /// What a key adds to [`Shelf::sum`].
    fn sum_of(self, key: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&[self.table.tag()]), key)
    }

    fn piece(self, piece: u32, stored: &Bytes) -> Result<Piece, EngineError> {
        let keys = payload(&self.list_key(piece), stored).and_then(decode_piece);
        keys.ok_or_else(|| self.damaged("a piece of its list is missing or can't be decoded"))
    }

    fn damaged(self, what: &str) -> EngineError {
        EngineError(format!("shelf {} of the view is damaged: {what}", hex::encode(self.prefix)))
    }

    /// The records of a block, by their places in it.
    fn records(self, stored: Option<Bytes>) -> Result<Block, EngineError> {
        let records = pack::decode(self.table, 0, &stored.unwrap_or_default());
        records.map_err(|_| self.damaged("a block can't be decoded"))
    }

    /// The key and the value of a record.
    fn unpack(self, stored: &Bytes) -> Result<(Bytes, Bytes), EngineError> {
        let end = stored.first().map(|length| 1 + usize::from(*length));
        let end = end
            .filter(|end| *end <= stored.len())
            .ok_or_else(|| self.damaged("a record is cut off"))?;
        Ok((stored.slice(1..end), stored.slice(end..)))
    }
}

impl<E: Engine> Shelves<E> {
    pub(super) fn new(engine: E) -> Self {
        Self { engine, shelves: Label::all().map(|_| OnceLock::new()).collect() }
    }

    fn shelf(&self, label: Label) -> Result<&RwLock<Shelf>, EngineError> {
        let slot = self.shelves.get(label.place).ok_or_else(|| label.damaged("there is none"))?;
        slot.get_or_init(|| self.read_list(label).map(RwLock::new)).as_ref().map_err(Clone::clone)
    }

    /// Makes the directory of a shelf.
    fn read_list(&self, label: Label) -> Result<Shelf, EngineError> {
        let (from, end) = (label.list_key(0), label.list_key(u32::MAX));
        let (mut keys, mut pieces) = (Piece::new(), 0);
        for (_, stored) in self.engine.range(&from, Some(&end), usize::MAX)? {
            // Its checksum holds only under the key that is due.
            keys.extend(label.piece(pieces, &stored)?);
            pieces += 1;
        }
        keys.extend(self.keys_from(label, pieces, u32::MAX)?);
        let next = u32::try_from(keys.len()).map_err(|_| label.damaged("its list has no end"))?;
        let keys = keys.iter().zip(0..).filter_map(|(key, number)| Some((key.as_deref()?, number)));
        let sum = keys.clone().map(|(key, _)| label.sum_of(key)).fold(0, u32::wrapping_add);
        let directory = Directory::of(keys).ok_or_else(|| label.damaged("a key is there twice"))?;
        Ok(Shelf { directory, next, pieces, sum })
    }

    /// The keys of records by their numbers, from the first of a piece on and before the number `end`.
    fn keys_from(&self, label: Label, piece: u32, end: u32) -> Result<Piece, EngineError> {
        let (first, mut keys) = (piece.saturating_mul(LISTED) / label.block, Piece::new());
        let (from, end) = (label.key(first), label.key(end / label.block));
        for (at, stored) in self.engine.range(&from, Some(&end), usize::MAX)? {
            let block = at.last_chunk().map_or(first, |block| u32::from_be_bytes(*block));
            for (place, record) in label.records(Some(stored))? {
                let number =
                    u64::from(block.saturating_sub(first)) * u64::from(label.block) + place;
                keys.resize(usize::try_from(number).unwrap_or_default(), None);
                keys.push(Some(label.unpack(&record)?.0));
            }
        }
        Ok(keys)
    }

    /// Shows the records of a shelf as they stand. Its list must have the same keys.
    fn visit_shelf(&self, label: Label, visitor: &mut Visitor<'_>) -> Result<(), StoreError> {
        let mut sum = 0_u32;
        self.engine.visit(&label.prefix, successor(&label.prefix).as_deref(), &mut |blocks| {
            let mut records = Vec::new();
            for (_, stored) in blocks {
                for record in label.records(Some(stored.clone()))?.values() {
                    let (key, value) = label.unpack(record)?;
                    sum = sum.wrapping_add(label.sum_of(&key));
                    records.push((engine_key(label.table, &key), value));
                }
            }
            visitor(&records)
        })?;
        if sum != self.shelf(label)?.read().sum {
            return Err(label.damaged("its list has other keys than its records").into());
        }
        Ok(())
    }

    /// Where the stretch that begins here ends: at the end of its shelf, or else where the next table with shelves begins.
    fn end_of_stretch(from: &[u8]) -> Option<Bytes> {
        if let Some((label, _)) = Label::of(from) {
            return successor(&label.prefix);
        }
        let tags = SHELVED.iter().map(|(table, ..)| [table.tag()]);
        tags.filter(|tag| tag[..] > *from).min().map(|tag| Bytes::copy_from_slice(&tag))
    }

    /// The key and the value of a number, if the engine has them.
    fn stored(&self, label: Label, number: u32) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let block = self.engine.get(&label.key(number / label.block))?.unwrap_or_default();
        let record = pack::find(label.table, (number % label.block).into(), &block);
        let record = record.map_err(|_| label.damaged("a block can't be decoded"))?;
        record.map(|record| label.unpack(&record)).transpose()
    }

    /// The same of an entry that the directory had a moment ago. No lock is held meanwhile: the engine may have to wait for the disk.
    fn record(&self, label: Label, entry: &Entry) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let (prefix, number) = (entry.prefix(), entry.number);
        let record = self.stored(label, number)?.filter(|(key, _)| key.starts_with(prefix));
        let is_listed =
            |shelf: &Shelf| shelf.directory.from(prefix).take(2).any(|now| now.number == number);
        if record.is_none() && is_listed(&self.shelf(label)?.read()) {
            return Err(label.damaged("a record is missing"));
        }
        Ok(record)
    }

    /// The number and the whole key of what the directory takes a key for.
    fn candidate(&self, label: Label, key: &[u8]) -> Result<Option<(u32, Bytes)>, EngineError> {
        let Some(number) = self.shelf(label)?.read().directory.candidate(key) else {
            return Ok(None);
        };
        let whole = match self.stored(label, number)? {
            Some((whole, _)) => Some(whole),
            // A crash came between the removal of a record and that of its key.
            None => {
                let (piece, place) = (number / LISTED, (number % LISTED) as usize);
                let stored = self.engine.get(&label.list_key(piece))?.unwrap_or_default();
                label.piece(piece, &stored)?.into_iter().nth(place).flatten()
            }
        };
        Ok(Some((number, whole.ok_or_else(|| label.damaged("a record is missing"))?)))
    }

    /// Adds the pairs of one shelf from a key on to `found`, until there are `limit`.
    fn range_on(
        &self,
        (label, from): (Label, &[u8]),
        end: Option<&[u8]>,
        limit: usize,
        found: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<(), EngineError> {
        let end = end.and_then(|end| end.strip_prefix(&[label.table.tag()]));
        let is_before_end = |key: &[u8]| end.is_none_or(|end| key < end);
        let mut from = std::borrow::Cow::Borrowed(from);
        while found.len() < limit {
            // One more, since the first may be before `from`.
            let wanted = (limit - found.len()).saturating_add(1);
            let entries: Vec<_> = {
                let shelf = self.shelf(label)?.read();
                let entries = shelf.directory.from(&from).take(wanted);
                entries.take_while(|entry| is_before_end(entry.prefix())).collect()
            };
            for entry in &entries {
                if found.len() < limit
                    && let Some((key, value)) = self.record(label, entry)?
                    && *key >= *from
                {
                    from = [&key, &[0][..]].concat().into();
                    found.extend(
                        is_before_end(&key).then(|| (engine_key(label.table, &key), value)),
                    );
                }
            }
            if entries.len() < wanted {
                break;
            }
        }
        Ok(())
    }

    /// Makes changes of one shelf, each of another key. A reader finds a key in the directory only while its record is in the engine.
    fn write(&self, label: Label, writes: &[EngineWrite]) -> Result<(), EngineError> {
        let shelf = self.shelf(label)?;
        let (first_new, mut sum) = (shelf.read().next, shelf.read().sum);
        let (mut next, mut new, mut pieces) = (first_new, Vec::new(), BTreeSet::new());
        let mut blocks: BTreeMap<u32, Vec<(u32, Option<Bytes>)>> = BTreeMap::new();
        let unfit = || EngineError("a record does not fit its shelf".to_owned());
        for (key, value) in writes {
            let key = key.slice(1..);
            let length = u8::try_from(key.len()).ok().filter(|_| key.len() <= label.width);
            let length = length.ok_or_else(unfit)?;
            let known = self.candidate(label, &key)?.filter(|(_, whole)| *whole == key);
            let number = known.as_ref().map_or(next, |(number, _)| *number);
            match (&known, value) {
                (Some(_), Some(_)) => {}
                (Some(_), None) => {
                    shelf.write().directory.remove(&key);
                    sum = sum.wrapping_sub(label.sum_of(&key));
                    pieces.insert(number / LISTED);
                }
                (None, Some(_)) => {
                    next = next.checked_add(1).ok_or_else(unfit)?;
                    sum = sum.wrapping_add(label.sum_of(&key));
                    new.push((key.clone(), number));
                }
                (None, None) => continue,
            }
            let record = value.as_ref().map(|value| [&[length], &key[..], value].concat().into());
            blocks.entry(number / label.block).or_default().push((number, record));
        }
        for (block, changes) in blocks {
            let at = Bytes::copy_from_slice(&label.key(block));
            let has_others = label.block > 1 && block * label.block < first_new;
            let mut records =
                label.records(if has_others { self.engine.get(&at)? } else { None })?;
            for (number, record) in changes {
                match record {
                    Some(record) => records.insert((number % label.block).into(), record),
                    None => records.remove(&(number % label.block).into()),
                };
            }
            let stored = pack::encode(&records).map_err(|_| unfit())?;
            self.engine.apply(&[(at, Some(stored).filter(|stored| !stored.is_empty()))])?;
        }
        pieces.extend(shelf.read().pieces..next / LISTED);
        pieces.range(..next / LISTED).try_for_each(|piece| self.list(label, *piece))?;
        for (key, number) in new {
            let rival = self.candidate(label, &key)?.map(|(_, whole)| whole);
            shelf.write().directory.insert(&key, number, rival.as_deref());
        }
        let mut shelf = shelf.write();
        (shelf.next, shelf.pieces, shelf.sum) = (next, next / LISTED, sum);
        Ok(())
    }

    /// Writes a piece of a list.
    fn list(&self, label: Label, piece: u32) -> Result<(), EngineError> {
        let mut keys = self.keys_from(label, piece, (piece + 1) * LISTED)?;
        keys.resize(LISTED as usize, None);
        let mut bytes = Vec::with_capacity(keys.len() * (1 + label.width));
        for key in &keys {
            bytes.push(key.as_ref().and_then(|key| key.len().try_into().ok()).unwrap_or(REMOVED));
            bytes.extend_from_slice(key.as_deref().unwrap_or_default());
        }
        let at = label.list_key(piece);
        self.engine.apply(&[(Bytes::copy_from_slice(&at), Some(seal(&at, &bytes)))])
    }
}

impl<E: Engine> Engine for Shelves<E> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some((label, key)) = Label::of(key) else { return self.engine.get(key) };
        let Some(entry) = self.shelf(label)?.read().directory.entry(key) else { return Ok(None) };
        let record = self.record(label, &entry)?;
        Ok(record.filter(|(whole, _)| whole == key).map(|(_, value)| value))
    }

    fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let (mut found, mut next) = (Vec::new(), Some(Bytes::copy_from_slice(from)));
        while let Some(from) = next.filter(|from| end.is_none_or(|end| **from < *end)) {
            next = Self::end_of_stretch(&from);
            if let Some(shelf) = Label::of(&from) {
                self.range_on(shelf, end, limit, &mut found)?;
            } else {
                let upto = [end, next.as_deref()].into_iter().flatten().min();
                found.extend(self.engine.range(&from, upto, limit - found.len())?);
            }
            next = next.filter(|_| found.len() < limit);
        }
        Ok(found)
    }

    /// A shelf is read as it stands.
    fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        let mut next = Some(Bytes::copy_from_slice(from));
        while let Some(from) = next.filter(|from| end.is_none_or(|end| **from < *end)) {
            next = Self::end_of_stretch(&from);
            let upto = [end, next.as_deref()].into_iter().flatten().min();
            match Label::of(&from) {
                Some((label, _)) => self.visit_shelf(label, visitor)?,
                None => self.engine.visit(&from, upto, visitor)?,
            }
        }
        Ok(())
    }

    fn sum_of_keys(&self, key: &[u8]) -> Result<Option<u32>, EngineError> {
        Label::of(key).map(|(label, _)| Ok(self.shelf(label)?.read().sum)).transpose()
    }

    fn arrival(&self, key: &[u8]) -> Result<Option<Arrival>, EngineError> {
        let Some((label, key)) = Label::of(key) else { return Ok(None) };
        let shelf = self.shelf(label)?.read();
        Ok(Some(Arrival { number: shelf.directory.candidate(key), next: shelf.next }))
    }

    fn reserve(&self, bytes: u64) -> Result<bool, EngineError> {
        self.engine.reserve(bytes)
    }

    fn apply(&self, writes: &[EngineWrite]) -> Result<(), EngineError> {
        let together = |(one, _): &EngineWrite, (next, _): &EngineWrite| {
            one.get(..2) == next.get(..2) && one < next && one.len() > 1
        };
        for writes in writes.chunk_by(together) {
            match writes.first().and_then(|(key, _)| Label::of(key)) {
                Some((label, _)) => self.write(label, writes)?,
                None => self.engine.apply(writes)?,
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }

    fn close(self: Box<Self>) -> Result<(), EngineError> {
        Box::new(self.engine).close()
    }
}

#[cfg(test)]
mod tests {
    use super::super::engine::MemoryEngine;
    use super::*;

    fn put(table: Table, key: &[u8], value: &'static str) -> EngineWrite {
        (engine_key(table, key), Some(value.into()))
    }

    #[test]
    fn new_records_are_appended_and_read_in_the_order_of_their_keys() {
        let (shelves, plain) = (Shelves::new(MemoryEngine::default()), MemoryEngine::default());
        // The directory takes the last two for one another at first.
        let keys: [&[u8]; 8] =
            [&[7, 9], &[7, 1], &[255, 3], &[], &[7], &[0, 0], &[9; 12], &[9; 11]];
        for table in [Table::Meta, Table::Keys, Table::Audit, Table::Imports] {
            let mut writes = keys.map(|key| put(table, key, "old")).to_vec();
            writes.extend([put(table, &[7, 1], "new"), (engine_key(table, &[7]), None)]);
            shelves.apply(&writes).unwrap();
            plain.apply(&writes).unwrap();
        }
        let shelf = shelves.engine.range(&[2, 7], Some(&[2, 8]), 9).unwrap();
        let [(_, block)] = &shelf[..] else { panic!("{shelf:?}") };
        let records = pack::decode(Table::Keys, 0, block).unwrap();
        assert!(records.values().eq([&b"\x02\x07\x09old"[..], b"\x02\x07\x01new"]));
        let same = |shelves: &Shelves<MemoryEngine>| {
            let all = plain.range(&[], None, 99).unwrap();
            let bounds = all.iter().map(|(key, _)| &key[..]).chain([
                &[][..],
                &[2, 7, 5],
                &[2, 9, 9, 9, 9, 9, 9],
                &[3],
            ]);
            for (from, end) in
                bounds.clone().flat_map(|from| bounds.clone().map(move |end| (from, end)))
            {
                for (end, limit) in [(Some(end), 99), (Some(&TABLES_END[..]), 3)] {
                    assert_eq!(
                        shelves.range(from, end, limit).unwrap(),
                        plain.range(from, end, limit).unwrap()
                    );
                }
                assert_eq!(shelves.get(from).unwrap(), plain.get(from).unwrap());
            }
        };
        same(&shelves);
        let after_a_crash = Shelves::new(shelves.engine);
        same(&after_a_crash);
        let (checked, mut shown) = (Shelves::new(after_a_crash.engine), Vec::new());
        for (from, end) in
            [(&[][..], Some(&[2, 7][..])), (&[2, 7], Some(&[3])), (&[3], Some(&TABLES_END))]
        {
            let mut keep = |pairs: &[(Bytes, Bytes)]| {
                shown.extend_from_slice(pairs);
                Ok(())
            };
            checked.visit(from, end, &mut keep).unwrap();
        }
        shown.sort();
        assert_eq!(shown, plain.range(&[], None, 99).unwrap());
    }

    #[test]
    fn i8_a_record_or_a_piece_of_a_list_that_the_engine_has_lost_is_a_fault() {
        let record = lost([2, 7, 0, 0, 0, 0]).get(&numbered(1).0).unwrap_err();
        assert_eq!(record.to_string(), "shelf 0207 of the view is damaged: a record is missing");
        let swapped = lost([2, 7, 0, 0, 0, 0]);
        let another = swapped.engine.get(&[2, 7, 0, 0, 0, 1]).unwrap();
        swapped.engine.apply(&[(Bytes::from_static(&[2, 7, 0, 0, 0, 0]), another)]).unwrap();
        assert!(swapped.get(&numbered(1).0).is_err(), "another record stands in its place");
        let seen = lost([2, 7, 0, 0, 0, 0]).visit(&[2, 7], Some(&[2, 8]), &mut |_| Ok(()));
        assert!(seen.unwrap_err().to_string().contains("other keys than its records"));
        let piece = lost([0x82, 7, 0, 0, 0, 0]).get(&numbered(1).0).unwrap_err();
        assert!(piece.to_string().contains("a piece of its list is missing"), "{piece}");
    }

    fn numbered(n: u16) -> EngineWrite {
        put(Table::Keys, &[&[7], &n.to_be_bytes()[..]].concat(), "1")
    }

    /// A shelf of 300 keys, opened again without a pair of its engine.
    fn lost(at: [u8; 6]) -> Shelves<MemoryEngine> {
        let shelves = Shelves::new(MemoryEngine::default());
        shelves.apply(&Vec::from_iter((0..300).map(numbered))).unwrap();
        shelves.engine.apply(&[(Bytes::copy_from_slice(&at), None)]).unwrap();
        Shelves::new(shelves.engine)
    }

    #[test]
    fn i3_a_list_that_a_crash_has_left_behind_its_records_catches_up() {
        let removals =
            |numbers: std::ops::Range<u16>| Vec::from_iter(numbers.map(|n| (numbered(n).0, None)));
        // The last piece was not written yet; the first block was removed, and not its keys.
        for at in [[0x82, 7, 0, 0, 0, 1], [2, 7, 0, 0, 0, 0]] {
            let shelves = lost(at);
            shelves
                .apply(&[removals(0..8), removals(250..300), vec![numbered(300)]].concat())
                .unwrap();
            let shelves = Shelves::new(shelves.engine);
            let all = shelves.range(&[], Some(&TABLES_END), 999).unwrap();
            assert!(
                all.into_iter()
                    .map(|(key, _)| key)
                    .eq((8..250).chain([300]).map(|n| numbered(n).0))
            );
            assert_eq!(shelves.engine.range(&TABLES_END, None, 9).unwrap().len(), 2);
        }
    }

    #[test]
    fn a_key_that_is_too_long_for_its_table_is_refused() {
        let shelves = Shelves::new(MemoryEngine::default());
        shelves.apply(&[put(Table::Devices, &[1; 16], "1")]).unwrap();
        assert!(shelves.apply(&[put(Table::Devices, &[1; 17], "1")]).is_err());
    }
}
