//! Records whose keys are random ids stand in the engine in the order in which they came.
//!
//! By their keys each would need a pointer of its own in another page of the index, which has to be read for it and is written anew in the end; and to find
//! out that an id is new would cost a read as well. So such a table has 256 shelves, one for each first byte of a key. A new record gets the next number of its shelf,
//! and a directory in memory knows the number of each key (docs/decisions, "New records are appended"). Who reads a table in the order of its keys
//! stays on one shelf for long, which fits the caches.

pub(super) mod layout;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use bytes::Bytes;
use holdfast_state::StoreError;
use parking_lot::RwLock;

use super::directory::{Directory, Entry};
use super::engine::{Arrival, Engine, EngineError, EngineWrite, Visitor, successor};
use super::pack;
use super::record::engine_key;
use layout::{LISTED, Label, Piece, SHELVED};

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
        let stored = self.stored(label, number)?;
        Ok(Some((number, stored.ok_or_else(|| label.damaged("a record is missing"))?.0)))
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
        self.engine.apply(&[label.piece_write(piece, &keys)])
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

    fn flush(&self) -> Result<bool, EngineError> {
        self.engine.flush()
    }

    fn close(self: Box<Self>) -> Result<(), EngineError> {
        Box::new(self.engine).close()
    }
}

#[cfg(test)]
mod tests;
