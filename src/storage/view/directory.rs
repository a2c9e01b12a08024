//! Keys in their order, each with a number, in little memory: a tree with a node for each would take twice as much. Nothing here does I/O.

/// Most keys in a chunk: an insert moves half of them.
const CHUNK: usize = 64;
/// Keys by which a chunk's memory grows.
const STEP: usize = 4;
/// Bytes of a number.
const NUMBER: usize = 4;

/// A map from keys of at most some length to numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Directory {
    /// Most bytes of a key; below 256.
    width: usize,
    /// Entries, ascending: the key filled up with zeros, its length, its number. No chunk is empty.
    chunks: Vec<Vec<u8>>,
    /// The [`beginning`] of each chunk's first key: a search among these stays in the processor's cache.
    beginnings: Vec<u64>,
}

/// The first eight bytes of a key, in the order of keys.
fn beginning(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    bytes.iter_mut().zip(key).for_each(|(to, byte)| *to = *byte);
    u64::from_be_bytes(bytes)
}

impl Directory {
    pub(super) const fn new(width: usize) -> Self {
        Self { width, chunks: Vec::new(), beginnings: Vec::new() }
    }

    /// The number of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<u32> {
        self.from(key).next().filter(|(found, _)| *found == key).map(|(_, number)| number)
    }

    /// The keys at or after this one, ascending.
    pub(super) fn from(&self, key: &[u8]) -> impl Iterator<Item = (&[u8], u32)> + use<'_> {
        let (chunk, at) = self.place(key);
        let chunks = self.chunks.get(chunk..).unwrap_or_default().iter().zip(0..);
        let entries = chunks.flat_map(move |(chunk, n)| {
            let rest = chunk.get(if n == 0 { at } else { 0 }..).unwrap_or_default();
            rest.chunks_exact(self.stride())
        });
        entries.map(|entry| {
            (self.key(entry), entry.last_chunk().map_or(0, |n| u32::from_le_bytes(*n)))
        })
    }

    /// Adds a key. False if it is there already, or too long.
    pub(super) fn insert(&mut self, key: &[u8], number: u32) -> bool {
        let (Ok(length), Some(fill)) = (u8::try_from(key.len()), self.width.checked_sub(key.len()))
        else {
            return false;
        };
        let (stride, (place, at)) = (self.stride(), self.place(key));
        if self.key_at(place, at) == Some(key) {
            return false;
        }
        if self.chunks.is_empty() {
            self.chunks.push(Vec::new());
            self.beginnings.push(0);
        }
        let Some(chunk) = self.chunks.get_mut(place) else { return false };
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(STEP * stride);
        }
        chunk.extend_from_slice(key);
        chunk.resize(chunk.len() + fill, 0);
        chunk.push(length);
        chunk.extend_from_slice(&number.to_le_bytes());
        chunk.get_mut(at..).unwrap_or_default().rotate_right(stride);
        if chunk.len() > CHUNK * stride {
            let upper = chunk.split_off(CHUNK / 2 * stride);
            *chunk = chunk.clone();
            self.beginnings.insert(place + 1, beginning(self.key(&upper)));
            self.chunks.insert(place + 1, upper);
        }
        self.note_beginning(place);
        true
    }

    /// Takes a key away, if it is there.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let (stride, (place, at)) = (self.stride(), self.place(key));
        let is_there = self.key_at(place, at) == Some(key);
        let Some(chunk) = self.chunks.get_mut(place).filter(|_| is_there) else { return };
        chunk.drain(at..at + stride);
        if chunk.is_empty() {
            self.chunks.remove(place);
            self.beginnings.remove(place);
        }
        self.note_beginning(place);
    }

    fn note_beginning(&mut self, chunk: usize) {
        let first = self.key_at(chunk, 0).map(beginning);
        if let (Some(noted), Some(first)) = (self.beginnings.get_mut(chunk), first) {
            *noted = first;
        }
    }

    /// All entries, in pieces, for [`Directory::of`].
    pub(super) fn bytes(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks.iter().map(Vec::as_slice)
    }

    /// From what [`Directory::bytes`] gave; `None` if that can't be.
    pub(super) fn of(width: usize, bytes: &[u8]) -> Option<Self> {
        let mut all = Self::new(width);
        all.chunks = bytes.chunks(CHUNK * 3 / 4 * all.stride()).map(<[u8]>::to_vec).collect();
        all.beginnings = all.chunks.iter().map(|chunk| beginning(all.key(chunk))).collect();
        bytes.len().is_multiple_of(all.stride()).then_some(all)
    }

    const fn stride(&self) -> usize {
        self.width + 1 + NUMBER
    }

    /// The key of the entry that these bytes begin with.
    fn key<'a>(&self, entry: &'a [u8]) -> &'a [u8] {
        let length = entry.get(self.width).copied().unwrap_or_default();
        entry.get(..length.into()).unwrap_or_default()
    }

    fn key_at(&self, chunk: usize, at: usize) -> Option<&[u8]> {
        let entry = self.chunks.get(chunk)?.get(at..).filter(|entry| !entry.is_empty())?;
        Some(self.key(entry))
    }

    /// The chunk that a key belongs in, and the byte at which it stands or would stand there.
    fn place(&self, key: &[u8]) -> (usize, usize) {
        let wanted = beginning(key);
        let before = self.beginnings.partition_point(|first| *first < wanted);
        let upto = self.beginnings.partition_point(|first| *first <= wanted);
        let alike = self.chunks.get(before..upto).unwrap_or_default();
        let chunk =
            (before + alike.partition_point(|chunk| self.key(chunk) <= key)).saturating_sub(1);
        let (mut low, mut high) = (0, self.chunks.get(chunk).map_or(0, Vec::len) / self.stride());
        while low < high {
            let middle = low.midpoint(high);
            if self.key_at(chunk, middle * self.stride()) < Some(key) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        (chunk, low * self.stride())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_directory_answers_like_a_tree(acts in vec((vec(0..6_u8, 0..6), 0..4), 0..3000), alike in 0..9_usize) {
            let width = alike + 4;
            let (mut directory, mut tree) = (Directory::new(width), BTreeMap::new());
            for ((key, act), number) in acts.into_iter().zip(0..) {
                let key = [vec![7; alike], key].concat();
                if act == 0 {
                    directory.remove(&key);
                    tree.remove(&key);
                } else if directory.insert(&key, number) {
                    prop_assert!(key.len() <= width && tree.insert(key.clone(), number).is_none());
                } else {
                    prop_assert!(key.len() > width || tree.contains_key(&key));
                }
                prop_assert_eq!(directory.get(&key), tree.get(&key).copied());
                let next = tree.range(key.clone()..).map(|(key, number)| (&key[..], *number));
                prop_assert!(directory.from(&key).take(3).eq(next.take(3)));
            }
            let saved = directory.bytes().collect::<Vec<_>>().concat();
            let read = Directory::of(width, &saved).unwrap();
            prop_assert!(read.from(&[]).eq(tree.iter().map(|(key, number)| (&key[..], *number))));
        }
    }

    #[test]
    fn a_key_takes_little_more_than_its_bytes() {
        let mut directory = Directory::new(20);
        for n in 0..20_000_u32 {
            assert!(directory.insert(&n.wrapping_mul(2_654_435_761).to_be_bytes(), n));
        }
        let bytes: usize = directory.chunks.iter().map(Vec::capacity).sum();
        assert!(bytes < 20_000 * 27, "{bytes}");
    }
}
