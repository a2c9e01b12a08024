//! Records whose keys are random ids stand in the engine in the order in which they came.
//!
//! By their keys each would go to another page of the engine, which has to be read for it and is written anew in the end; and to find out that an id
//! is new would cost a read as well. So such a table has 256 shelves, one for each first byte of a key. A new record gets the next number of its shelf,
//! and a directory in memory knows the number of each key (docs/decisions, "New records are appended"). Who reads a table in the order of its keys
//! stays on one shelf for long, which fits the engine's cache.
//!
//! Neighbours on a shelf are packed into a block ([`super::pack`]), whose key in the engine is the table's tag, the shelf and the block's number (four
//! bytes, big-endian). There a record is the length of its own key (one byte), that key and its value. So a directory can be made anew from its
//! shelf; it is, unless an orderly stop has saved it.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::RwLock;

use super::directory::Directory;
use super::engine::{Engine, EngineError, EngineWrite, PAGE, Visitor, successor};
use super::pack::{self, Block};
use super::record::engine_key;
use crate::state::{StoreError, Table};

/// The tables; of each the most bytes of a key, the tag left out, and the records in a block. A change writes a whole block, and the engine reads
/// up to 16 at once: devices change all the time, and packages are large. No block may have more than [`pack::BLOCK_RECORDS`].
const SHELVED: [(Table, usize, u32); 4] = [
    (Table::Devices, 16, 1),
    (Table::Keys, 20, 8),
    (Table::Packages, 20, 1),
    (Table::Imports, 32, 16),
];
/// Shelves of a table.
const SHELVES: usize = 256;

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

    fn damaged(self, what: &str) -> EngineError {
        EngineError(format!("shelf {} of the view is damaged: {what}", hex::encode(self.prefix)))
    }

    /// The records of a block, by their places in it.
    fn records(self, stored: Option<Bytes>) -> Result<Block, EngineError> {
        let records = pack::decode(self.table, 0, stored.unwrap_or_default());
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

    /// Takes the directories that [`Engine::save`] wrote; the caller knows by a checksum that neither they nor the engine have changed since.
    pub(super) fn restore(&self, mut saved: &mut dyn io::Read) -> io::Result<()> {
        for (label, slot) in Label::all().zip(&self.shelves) {
            let (mut next, mut length, mut bytes) = ([0; 4], [0; 8], Vec::new());
            saved.read_exact(&mut next)?;
            saved.read_exact(&mut length)?;
            (&mut saved).take(u64::from_le_bytes(length)).read_to_end(&mut bytes)?;
            let directory = Directory::of(label.width, &bytes).ok_or(io::ErrorKind::InvalidData)?;
            slot.get_or_init(|| {
                Ok(RwLock::new(Shelf { directory, next: u32::from_le_bytes(next) }))
            });
        }
        Ok(())
    }

    fn slot(&self, label: Label) -> Result<&Slot, EngineError> {
        self.shelves.get(label.place).ok_or_else(|| label.damaged("there is none"))
    }

    fn shelf(&self, label: Label) -> Result<&RwLock<Shelf>, EngineError> {
        let read = || self.read_shelf(label, |_| Ok(())).map(RwLock::new);
        self.slot(label)?.get_or_init(read).as_ref().map_err(Clone::clone)
    }

    /// Makes the directory of a shelf, and shows its records on the way: their own keys, and their values.
    fn read_shelf<Fault: From<EngineError>>(
        &self,
        label: Label,
        mut show: impl FnMut(Vec<(Bytes, Bytes)>) -> Result<(), Fault>,
    ) -> Result<Shelf, Fault> {
        let mut shelf = Shelf { directory: Directory::new(label.width), next: 0 };
        let (mut from, end) = (label.prefix.to_vec(), successor(&label.prefix));
        loop {
            let page = self.engine.range(&from, end.as_deref(), PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(shelf) };
            from = [last, &[0][..]].concat();
            let mut records = Vec::new();
            for (at, stored) in page {
                let block =
                    at.get(2..).and_then(|block| block.try_into().ok()).map(u32::from_be_bytes);
                for (place, record) in label.records(Some(stored))? {
                    let place = u32::try_from(place).ok().filter(|place| *place < label.block);
                    let next = block.zip(place).and_then(|(block, place)| {
                        block.checked_mul(label.block)?.checked_add(place + 1)
                    });
                    shelf.next = next.ok_or_else(|| label.damaged("a record has no number"))?;
                    let (key, value) = label.unpack(&record)?;
                    let belongs = key.first().copied().unwrap_or_default() == label.prefix[1];
                    if !belongs || !shelf.directory.insert(&key, shelf.next - 1) {
                        let what = "a record is there twice, or belongs elsewhere";
                        return Err(label.damaged(what).into());
                    }
                    records.push((key, value));
                }
            }
            show(records)?;
        }
    }

    /// Where the stretch that begins here ends: at the end of its shelf, or else where the next table with shelves begins.
    fn end_of_stretch(from: &[u8]) -> Option<Bytes> {
        if let Some((label, _)) = Label::of(from) {
            return successor(&label.prefix);
        }
        let tags = SHELVED.iter().map(|(table, ..)| [table.tag()]);
        tags.filter(|tag| tag[..] > *from).min().map(|tag| Bytes::copy_from_slice(&tag))
    }

    /// The value of a key that had this number a moment ago. No lock is held meanwhile: the engine may have to wait for the disk.
    fn value(&self, label: Label, key: &[u8], number: u32) -> Result<Option<Bytes>, EngineError> {
        let records = label.records(self.engine.get(&label.key(number / label.block))?)?;
        match records.get(&u64::from(number % label.block)) {
            Some(record) => label.unpack(record).map(|(_, value)| Some(value)),
            None if self.shelf(label)?.read().directory.get(key) != Some(number) => Ok(None),
            None => Err(label.damaged("a record is missing")),
        }
    }

    /// Adds the pairs of one shelf from a key on to `found`, until there are `limit`.
    fn range_on(
        &self,
        (label, from): (Label, &[u8]),
        end: Option<&[u8]>,
        limit: usize,
        found: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<(), EngineError> {
        let mut from = from.to_vec();
        while found.len() < limit {
            let wanted: Vec<(Bytes, u32)> = {
                let shelf = self.shelf(label)?.read();
                let keys = shelf.directory.from(&from).take(limit - found.len());
                let keys =
                    keys.map(|(key, n)| (Bytes::from([&label.prefix[..1], key].concat()), n));
                keys.take_while(|(key, _)| end.is_none_or(|end| **key < *end)).collect()
            };
            let Some((last, _)) = wanted.last() else { break };
            from = [last.get(1..).unwrap_or_default(), &[0]].concat();
            for (key, number) in wanted {
                let value = self.value(label, key.get(1..).unwrap_or_default(), number)?;
                found.extend(value.map(|value| (key, value)));
            }
        }
        Ok(())
    }

    /// Makes changes of one shelf, each of another key. A reader finds a key in the directory only while its record is in the engine.
    fn write(&self, label: Label, writes: &[EngineWrite]) -> Result<(), EngineError> {
        let shelf = self.shelf(label)?;
        let first_new = shelf.read().next;
        let (mut next, mut new) = (first_new, Vec::new());
        let mut blocks: BTreeMap<u32, Vec<(u32, Option<Bytes>)>> = BTreeMap::new();
        let unfit = || EngineError("a record does not fit its shelf".to_owned());
        for (key, value) in writes {
            let key = key.get(1..).unwrap_or_default();
            let length = u8::try_from(key.len()).ok().filter(|_| key.len() <= label.width);
            let length = length.ok_or_else(unfit)?;
            let known = shelf.read().directory.get(key);
            let number = known.unwrap_or(next);
            match (known, value) {
                (Some(_), Some(_)) => {}
                (Some(_), None) => shelf.write().directory.remove(key),
                (None, Some(_)) => {
                    new.push((key, number));
                    next = next.checked_add(1).ok_or_else(unfit)?;
                }
                (None, None) => continue,
            }
            let record = value.as_ref().map(|value| [&[length], key, value].concat().into());
            blocks.entry(number / label.block).or_default().push((number % label.block, record));
        }
        for (block, changes) in blocks {
            let at = Bytes::copy_from_slice(&label.key(block));
            let has_others = label.block > 1 && block * label.block < first_new;
            let mut records =
                label.records(if has_others { self.engine.get(&at)? } else { None })?;
            for (place, record) in changes {
                match record {
                    Some(record) => records.insert(place.into(), record),
                    None => records.remove(&place.into()),
                };
            }
            let stored = pack::encode(&records).map_err(|_| unfit())?;
            self.engine.apply(&[(at, Some(stored).filter(|stored| !stored.is_empty()))])?;
        }
        let mut shelf = shelf.write();
        for (key, number) in new {
            shelf.directory.insert(key, number);
        }
        shelf.next = next;
        Ok(())
    }
}

impl<E: Engine> Engine for Shelves<E> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some((label, key)) = Label::of(key) else { return self.engine.get(key) };
        let number = self.shelf(label)?.read().directory.get(key);
        number.map_or(Ok(None), |number| self.value(label, key, number))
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

    /// A shelf is read once, as it stands, and has its directory afterwards.
    fn visit(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        let mut next = Some(Bytes::copy_from_slice(from));
        while let Some(from) = next.filter(|from| end.is_none_or(|end| **from < *end)) {
            next = Self::end_of_stretch(&from);
            let Some((label, _)) = Label::of(&from) else {
                self.engine.visit(
                    &from,
                    [end, next.as_deref()].into_iter().flatten().min(),
                    visitor,
                )?;
                continue;
            };
            let shelf = self.read_shelf(label, |mut records| {
                records.iter_mut().for_each(|(key, _)| *key = engine_key(label.table, key));
                visitor(&records)
            })?;
            self.slot(label)?.get_or_init(|| Ok(RwLock::new(shelf)));
        }
        Ok(())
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

    /// For each shelf the next number (u32) and the bytes of its directory (u64), little-endian, and that directory.
    fn save(&self, to: &mut dyn io::Write) -> io::Result<()> {
        for label in Label::all() {
            let shelf = self.shelf(label).map_err(io::Error::other)?.read();
            let length: usize = shelf.directory.bytes().map(<[u8]>::len).sum();
            to.write_all(&shelf.next.to_le_bytes())?;
            to.write_all(&(length as u64).to_le_bytes())?;
            shelf.directory.bytes().try_for_each(|bytes| to.write_all(bytes))?;
        }
        Ok(())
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
        let keys: [&[u8]; 6] = [&[7, 9], &[7, 1], &[255, 3], &[], &[7], &[0, 0]];
        for table in [Table::Meta, Table::Keys, Table::Audit, Table::Imports] {
            let mut writes = keys.map(|key| put(table, key, "old")).to_vec();
            writes.extend([put(table, &[7, 1], "new"), (engine_key(table, &[7]), None)]);
            shelves.apply(&writes).unwrap();
            plain.apply(&writes).unwrap();
        }
        let shelf = shelves.engine.range(&[2, 7], Some(&[2, 8]), 9).unwrap();
        let [(_, block)] = &shelf[..] else { panic!("{shelf:?}") };
        let records = pack::decode(Table::Keys, 0, block.clone()).unwrap();
        assert!(records.values().eq([&b"\x02\x07\x09old"[..], b"\x02\x07\x01new"]));
        let mut saved = Vec::new();
        shelves.save(&mut saved).unwrap();
        let same = |shelves: &Shelves<MemoryEngine>| {
            let all = plain.range(&[], None, 99).unwrap();
            let bounds = all.iter().map(|(key, _)| &key[..]).chain([&[][..], &[2, 7, 5], &[3]]);
            for (from, end) in
                bounds.clone().flat_map(|from| bounds.clone().map(move |end| (from, end)))
            {
                for (end, limit) in [(Some(end), 99), (None, 3)] {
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
        for (from, end) in [(&[][..], Some(&[2, 7][..])), (&[2, 7], Some(&[3])), (&[3], None)] {
            let mut keep = |pairs: &[(Bytes, Bytes)]| {
                shown.extend_from_slice(pairs);
                Ok(())
            };
            checked.visit(from, end, &mut keep).unwrap();
        }
        shown.sort();
        assert_eq!(shown, plain.range(&[], None, 99).unwrap());
        assert!(checked.shelves.iter().all(|slot| slot.get().is_some()), "none is read again");
        same(&checked);
        let after_a_stop = Shelves::new(checked.engine);
        after_a_stop.restore(&mut &saved[..]).unwrap();
        same(&after_a_stop);
    }

    #[test]
    fn i8_a_record_that_the_engine_has_lost_or_doubled_is_a_fault() {
        let shelves = Shelves::new(MemoryEngine::default());
        shelves.apply(&[put(Table::Keys, &[7, 1], "1")]).unwrap();
        let (at, stored) = shelves.engine.range(&[], None, 1).unwrap().remove(0);
        shelves.engine.apply(&[(at, None)]).unwrap();
        let lost = shelves.get(&[2, 7, 1]).unwrap_err();
        assert_eq!(lost.to_string(), "shelf 0207 of the view is damaged: a record is missing");
        let copy = |number: u8| (Bytes::from(vec![2, 7, 0, 0, 0, number]), Some(stored.clone()));
        shelves.engine.apply(&[copy(1), copy(2)]).unwrap();
        let doubled = Shelves::new(shelves.engine).get(&[2, 7, 1]).unwrap_err();
        assert!(doubled.to_string().contains("twice"), "{doubled}");
    }

    #[test]
    fn a_key_that_is_too_long_for_its_table_is_refused() {
        let shelves = Shelves::new(MemoryEngine::default());
        shelves.apply(&[put(Table::Devices, &[1; 16], "1")]).unwrap();
        assert!(shelves.apply(&[put(Table::Devices, &[1; 17], "1")]).is_err());
    }
}
