//! Keys in their order, each with a number, in some 10 bytes each. Nothing here does I/O.
//!
//! Of a key only a prefix is kept: enough to tell it from all others, and a little more. So the directory knows for sure that a key is *not* there, and
//! else the only number that it can have; the record of that number has the whole key. A prefix that another one begins with is a whole key.

use prost::encoding::{decode_varint, encode_varint};

/// Most bytes of a key.
pub(super) const LONGEST: usize = 32;
/// Bytes of a key that are always kept. Among ten million, one new random key in 100,000 begins with those of another.
const SHORTEST: usize = 5;
/// Bytes that are kept behind what a key has in common with its neighbours.
const SPARE: usize = 2;
/// Bytes from which on a chunk is split. A search reads half of them.
const CHUNK_BYTES: usize = 256;
/// Keys in a chunk that is made of many at once.
const CHUNK: usize = 20;

/// A map from keys to numbers.
#[derive(Debug, Default)]
pub(super) struct Directory {
    /// Entries, ascending; no chunk is empty. An entry: how many bytes it shares with the one before, how many follow, those, and its number as a varint.
    chunks: Vec<Box<[u8]>>,
    /// The [`beginning`] of each chunk's first entry: a search among these stays in the processor's cache.
    beginnings: Vec<u64>,
}

/// What is kept of a key.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Entry {
    bytes: [u8; LONGEST],
    length: usize,
    pub(super) number: u32,
}

impl Entry {
    /// Of a key that has `common` bytes in common with a neighbour.
    fn new(key: &[u8], common: usize, number: u32) -> Self {
        let length = (common + SPARE).clamp(SHORTEST, LONGEST).min(key.len());
        Self { bytes: padded(key), length, number }
    }

    /// What the key begins with.
    pub(super) fn prefix(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }
}

fn padded<const N: usize>(key: &[u8]) -> [u8; N] {
    key.first_chunk().copied().unwrap_or_else(|| {
        let mut bytes = [0; N];
        bytes.iter_mut().zip(key).for_each(|(to, byte)| *to = *byte);
        bytes
    })
}

/// The first eight bytes of a key, in the order of keys.
fn beginning(key: &[u8]) -> u64 {
    u64::from_be_bytes(padded(key))
}

/// How many bytes two keys begin with alike.
fn common(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Appends an entry that shares so many bytes with the one before.
fn push(chunk: &mut Vec<u8>, shared: usize, own: &[u8], number: u32) {
    chunk.extend([shared, own.len()].map(|length| u8::try_from(length).unwrap_or(u8::MAX)));
    chunk.extend_from_slice(own);
    encode_varint(number.into(), chunk);
}

/// Takes what [`push`] was given off the front.
fn pop<'a>(chunk: &mut &'a [u8]) -> Option<(usize, &'a [u8], u32)> {
    let ([shared, own], rest) = chunk.split_first_chunk()?;
    let (own, mut rest) = rest.split_at_checked((*own).into())?;
    let number = decode_varint(&mut rest).ok()?.try_into().ok()?;
    *chunk = rest;
    Some(((*shared).into(), own, number))
}

fn encode(entries: &[Entry]) -> Box<[u8]> {
    let (mut chunk, mut before) = (Vec::with_capacity(entries.len() * 16), &[][..]);
    for entry in entries {
        let shared = common(before, entry.prefix());
        push(&mut chunk, shared, entry.prefix().get(shared..).unwrap_or_default(), entry.number);
        before = entry.prefix();
    }
    // A copy, since an allocator need not take back what is left over.
    chunk.as_slice().into()
}

/// The entries of a chunk, or of its end: what the first one shares is taken from `before`.
fn decode<'a>(mut chunk: &'a [u8], before: &[u8]) -> impl Iterator<Item = Entry> + use<'a> {
    let mut bytes = padded(before);
    std::iter::from_fn(move || {
        let (shared, own, number) = pop(&mut chunk)?;
        let length = shared + own.len();
        bytes.get_mut(shared..length)?.copy_from_slice(own);
        Some(Entry { bytes, length, number })
    })
}

/// Where a key belongs in a chunk.
struct Place<'a> {
    /// The entries that are after it.
    after: &'a [u8],
    /// Bytes that it has in common with the entry before these.
    common: usize,
    /// The number of that entry, if the key begins with it.
    candidate: Option<u32>,
}

impl<'a> Place<'a> {
    /// Puts no entry together: one that shares more with the one before than the key does is before the key too, one that shares less is after it.
    fn of(key: &[u8], chunk: &'a [u8]) -> Self {
        let (mut place, mut rest) = (Self { after: chunk, common: 0, candidate: None }, chunk);
        while let Some((shared, own, number)) = pop(&mut rest)
            && shared >= place.common
        {
            if shared == place.common {
                let wanted = key.get(shared..).unwrap_or_default();
                let more = common(own, wanted);
                if own.get(more) > wanted.get(more) {
                    break;
                }
                place.common += more;
            }
            place.candidate = (place.common == shared + own.len()).then_some(number);
            place.after = rest;
        }
        place
    }

    fn entry(&self, key: &[u8]) -> Option<Entry> {
        self.candidate.map(|number| Entry { bytes: padded(key), length: self.common, number })
    }
}

impl Directory {
    /// Of keys in any order; `None` if one is there twice.
    pub(super) fn of<'a>(keys: impl Iterator<Item = (&'a [u8], u32)>) -> Option<Self> {
        let mut keys: Vec<_> = keys.map(|(key, number)| (beginning(key), key, number)).collect();
        keys.sort_unstable();
        let (mut entries, mut before) = (Vec::with_capacity(keys.len()), 0);
        for (at, (_, key, number)) in keys.iter().enumerate() {
            let next = keys.get(at + 1).map(|(_, next, _)| next);
            if next == Some(key) {
                return None;
            }
            let after = next.map_or(0, |next| common(key, next));
            entries.push(Entry::new(key, after.max(before), *number));
            before = after;
        }
        let mut all = Self::default();
        all.replace(0..0, entries.chunks(CHUNK));
        Some(all)
    }

    /// The only entry that can be that of a key.
    pub(super) fn entry(&self, key: &[u8]) -> Option<Entry> {
        Place::of(key, self.chunk(self.chunk_of(key))).entry(key)
    }

    /// Its number.
    pub(super) fn candidate(&self, key: &[u8]) -> Option<u32> {
        self.entry(key).map(|entry| entry.number)
    }

    /// The entries whose keys may be at or after this one, ascending. Only the first may be before.
    pub(super) fn from(&self, key: &[u8]) -> impl Iterator<Item = Entry> {
        let at = self.chunk_of(key);
        let place = Place::of(key, self.chunk(at));
        let later = self.chunks.iter().skip(at + 1).flat_map(|chunk| decode(chunk, &[]));
        place.entry(key).into_iter().chain(decode(place.after, key)).chain(later)
    }

    /// Adds a key that is not there, of [`LONGEST`] bytes at most. `rival` is the whole key of its [`Directory::candidate`], if it has one.
    pub(super) fn insert(&mut self, key: &[u8], number: u32, rival: Option<&[u8]>) {
        if let Some(rival) = rival
            && let Some(its) = self.candidate(key)
        {
            self.remove(key);
            self.put(rival, common(rival, key), its);
        }
        self.put(key, 0, number);
    }

    /// Takes the [`Directory::candidate`] of a key away, if it has one.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some(number) = self.candidate(key) else { return };
        let at = self.chunk_of(key);
        let left: Vec<_> = self.entries(at).filter(|entry| entry.number != number).collect();
        self.replace(at..at + 1, left.chunks(usize::MAX));
    }

    /// Of the other entries only the next one changes: it may share more with the new one.
    fn put(&mut self, key: &[u8], common_with_rival: usize, number: u32) {
        let at = self.chunk_of(key);
        let chunk = self.chunk(at);
        let Place { mut after, common: before, .. } = Place::of(key, chunk);
        let next = decode(after, key).next().or_else(|| self.entries(at + 1).next());
        let behind = next.map_or(0, |next| common(next.prefix(), key));
        let entry = Entry::new(key, before.max(behind).max(common_with_rival), number);
        let mut new = Vec::with_capacity(chunk.len() + 2 * LONGEST);
        new.extend_from_slice(chunk.get(..chunk.len() - after.len()).unwrap_or_default());
        let is_first = new.is_empty();
        push(&mut new, before, entry.prefix().get(before..).unwrap_or_default(), number);
        if let Some(next) = pop(&mut after).and(next) {
            push(&mut new, behind, next.prefix().get(behind..).unwrap_or_default(), next.number);
        }
        new.extend_from_slice(after);
        match self.chunks.get_mut(at).filter(|_| new.len() < CHUNK_BYTES && !is_first) {
            Some(chunk) => *chunk = new.as_slice().into(),
            None => {
                let entries: Vec<_> = decode(&new, &[]).collect();
                let parts = if new.len() < CHUNK_BYTES { 1 } else { 2 };
                let old = at..self.chunks.len().min(at + 1);
                self.replace(old, entries.chunks(entries.len().div_ceil(parts)));
            }
        }
    }

    fn chunk(&self, at: usize) -> &[u8] {
        self.chunks.get(at).map_or(&[], |chunk| chunk)
    }

    fn entries(&self, at: usize) -> impl Iterator<Item = Entry> {
        decode(self.chunk(at), &[])
    }

    /// Puts new chunks in the place of some.
    fn replace(&mut self, old: std::ops::Range<usize>, new: std::slice::Chunks<'_, Entry>) {
        let first = |chunk: &[Entry]| chunk.first().map_or(0, |entry| beginning(entry.prefix()));
        self.beginnings.splice(old.clone(), new.clone().map(first));
        self.chunks.splice(old, new.map(encode));
    }

    /// The last chunk that begins at or before a key; else the first.
    fn chunk_of(&self, key: &[u8]) -> usize {
        let wanted = beginning(key);
        let before = self.beginnings.partition_point(|first| *first < wanted);
        let alike = self.beginnings.iter().skip(before).take_while(|first| **first == wanted);
        let alike = self.chunks.get(before..before + alike.count()).unwrap_or_default();
        let is_begun = |mut chunk: &[u8]| pop(&mut chunk).is_some_and(|(_, first, _)| first <= key);
        (before + alike.partition_point(|chunk| is_begun(chunk))).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// A directory, and the whole keys by their numbers.
    #[derive(Default)]
    struct Shelf(Directory, Vec<Bytes>);

    impl Shelf {
        fn rival(&self, key: &[u8]) -> Option<Bytes> {
            self.0.candidate(key).map(|number| self.1[number as usize].clone())
        }

        fn add(&mut self, key: Bytes) -> u32 {
            let (number, rival) = (u32::try_from(self.1.len()).unwrap(), self.rival(&key));
            self.0.insert(&key, number, rival.as_deref());
            self.1.push(key);
            number
        }

        fn answers_like(&self, tree: &BTreeMap<Bytes, u32>, key: &Bytes) -> bool {
            let numbers = self.0.from(key).map(|entry| entry.number);
            let numbers = numbers.skip_while(|number| self.1[*number as usize] < key);
            (self.rival(key).as_ref() == Some(key)) == tree.contains_key(key)
                && numbers.take(3).eq(tree.range(key.clone()..).map(|(_, n)| *n).take(3))
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_directory_answers_like_a_tree(acts in vec((vec(0..2_u8, 0..14), 0..4), 0..1500), alike in 0..9_usize) {
            let (mut shelf, mut tree) = (Shelf::default(), BTreeMap::new());
            for (key, act) in acts {
                let key = Bytes::from([vec![7; alike], key].concat());
                prop_assert!(shelf.answers_like(&tree, &key));
                if !tree.contains_key(&key) {
                    tree.insert(key.clone(), shelf.add(key));
                } else if act == 0 {
                    shelf.0.remove(&key);
                    tree.remove(&key);
                }
            }
            prop_assert!(tree.keys().all(|key| shelf.answers_like(&tree, key)));
            shelf.0 = Directory::of(tree.iter().rev().map(|(key, n)| (&key[..], *n))).unwrap();
            prop_assert!(shelf.1.iter().all(|key| shelf.answers_like(&tree, key)));
        }
    }

    #[test]
    fn a_key_takes_a_few_bytes_and_a_new_one_is_hardly_ever_taken_for_another() {
        let id = |n: u32| {
            holdfast_state::Digest::of_record(holdfast_state::Table::Keys, &n.to_be_bytes(), b"")
                .to_bytes()
        };
        // Random ids; and the ids of a device's ten keys behind its own.
        for (of_device, most) in [(0, 10), (16, 13)] {
            let (mut shelf, mut mistaken) = (Shelf::default(), 0);
            for n in 0..3000 {
                let key = [&id(n / 10)[..of_device], &id(n)[16..]].concat();
                mistaken += usize::from(n % 10 != 1 && shelf.rival(&key).is_some());
                shelf.add(key.into());
            }
            let bytes: usize = shelf.0.chunks.iter().map(|chunk| chunk.len() + 24).sum();
            assert!(bytes < 3000 * most && mistaken < 4, "{bytes} bytes, {mistaken} mistaken");
        }
    }
}
