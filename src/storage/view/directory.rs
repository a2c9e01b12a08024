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
/// Most keys in a chunk. A search reads half of them.
const CHUNK: usize = 32;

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

fn encode(entries: &[Entry]) -> Box<[u8]> {
    let (mut chunk, mut before) = (Vec::with_capacity(entries.len() * 16), &[][..]);
    for entry in entries {
        let shared = common(before, entry.prefix());
        let own = entry.prefix().get(shared..).unwrap_or_default();
        chunk.extend([shared, own.len()].map(|length| u8::try_from(length).unwrap_or(u8::MAX)));
        chunk.extend_from_slice(own);
        encode_varint(entry.number.into(), &mut chunk);
        before = entry.prefix();
    }
    // A copy, since an allocator need not take back what is left over.
    chunk.as_slice().into()
}

fn decode(mut chunk: &[u8]) -> impl Iterator<Item = Entry> {
    let mut entry = Entry::default();
    std::iter::from_fn(move || {
        let ([shared, own], rest) = chunk.split_first_chunk()?;
        let (own, mut rest) = rest.split_at_checked((*own).into())?;
        let to = entry.bytes.iter_mut().skip((*shared).into());
        to.zip(own).for_each(|(to, byte)| *to = *byte);
        entry.length = usize::from(*shared) + own.len();
        entry.number = decode_varint(&mut rest).ok()?.try_into().ok()?;
        chunk = rest;
        Some(entry)
    })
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
        all.replace(0..0, &entries);
        Some(all)
    }

    /// The only entry that can be that of a key.
    pub(super) fn entry(&self, key: &[u8]) -> Option<Entry> {
        self.from(key).next().filter(|entry| key.starts_with(entry.prefix()))
    }

    /// Its number.
    pub(super) fn candidate(&self, key: &[u8]) -> Option<u32> {
        self.entry(key).map(|entry| entry.number)
    }

    /// The entries whose keys may be at or after this one, ascending. Only the first may be before.
    pub(super) fn from<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = Entry> {
        let chunks = self.chunks.get(self.chunk_of(key)..).unwrap_or_default();
        let mut entries = chunks.iter().flat_map(|chunk| decode(chunk)).peekable();
        let before = std::iter::from_fn(|| entries.next_if(|entry| entry.prefix() <= key)).last();
        before.filter(|entry| key.starts_with(entry.prefix())).into_iter().chain(entries)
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
        let chunk = self.chunk_of(key);
        let left: Vec<_> = self.entries(chunk).filter(|entry| entry.number != number).collect();
        self.replace(chunk..chunk + 1, &left);
    }

    fn put(&mut self, key: &[u8], common_with_rival: usize, number: u32) {
        let chunk = self.chunk_of(key);
        let mut entries = Vec::with_capacity(CHUNK + 1);
        entries.extend(self.entries(chunk));
        let at = entries.partition_point(|entry| entry.prefix() <= key);
        let before = at.checked_sub(1).and_then(|at| entries.get(at)).copied();
        let after = entries.get(at).copied().or_else(|| self.entries(chunk + 1).next());
        let commons = before.iter().chain(&after).map(|other| common(other.prefix(), key));
        entries.insert(at, Entry::new(key, commons.fold(common_with_rival, usize::max), number));
        self.replace(chunk..self.chunks.len().min(chunk + 1), &entries);
    }

    fn entries(&self, chunk: usize) -> impl Iterator<Item = Entry> {
        decode(self.chunks.get(chunk).map_or(&[], |chunk| chunk))
    }

    /// Puts entries in the place of some chunks.
    fn replace(&mut self, chunks: std::ops::Range<usize>, entries: &[Entry]) {
        let new = entries.chunks(if entries.len() > CHUNK { CHUNK / 2 + 1 } else { CHUNK });
        let first = |chunk: &[Entry]| chunk.first().map_or(0, |entry| beginning(entry.prefix()));
        self.beginnings.splice(chunks.clone(), new.clone().map(first));
        self.chunks.splice(chunks, new.map(encode));
    }

    /// The last chunk that begins at or before a key; else the first.
    fn chunk_of(&self, key: &[u8]) -> usize {
        let wanted = beginning(key);
        let before = self.beginnings.partition_point(|first| *first < wanted);
        let upto = self.beginnings.partition_point(|first| *first <= wanted);
        let alike = self.chunks.get(before..upto).unwrap_or_default();
        let begun = alike.partition_point(|chunk| decode(chunk).take(1).all(|e| e.prefix() <= key));
        (before + begun).saturating_sub(1)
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
            crate::state::Digest::of_record(crate::state::Table::Keys, &n.to_be_bytes(), b"")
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
