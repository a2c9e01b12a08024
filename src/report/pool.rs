//! An arena for the rows' text and shared attributes. A million separate strings would take 50%
//! more memory, and a search would have to jump between them.

use std::collections::BTreeMap;

use holdfast_core::domain::{IndexedNote, Text, VolumePosture};
use memchr::memmem;

use super::idle::yield_periodically;

/// Number of bytes of the text pool that a search lower-cases and scans at once.
const SEARCH_CHUNK_BYTES: usize = 64 * 1024;
/// The character that ends each text in the pool. It never occurs inside a text.
const TERMINATOR: char = '\0';
/// Number of unused bytes that the text pool may hold, beyond half the size of its text, before it
/// is compacted.
const SLACK_BYTES: usize = 8 * 1024 * 1024;
/// The slot value that marks a pooled text as no longer belonging to any device row.
const NO_ROW: u32 = u32::MAX;

/// The position and the owner of a text in the pool.
#[derive(Debug)]
struct PooledText {
    /// The offset at which the text starts.
    start: u32,
    /// The slot of the row that the text was stored for, or [`NO_ROW`].
    slot: u32,
}

/// An arena that holds the texts (names, serial number) and the deduplicated attributes of all
/// device rows.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    text: String,
    /// The texts, in the order of their offsets.
    texts: Vec<PooledText>,
    attributes: Vec<DeviceAttributes>,
    numbers: BTreeMap<DeviceAttributes, u32>,
    /// Approximate number of bytes in the pool that no device row needs any more. Dropped
    /// attributes may still be used by other rows.
    unused: usize,
}

/// The hardware, operating system and volume attributes of a device, stored once for all devices
/// that have the same values.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeviceAttributes {
    pub(crate) operating_system: Text,
    pub(crate) manufacturer: Text,
    pub(crate) model: Text,
    pub(crate) agent_version: Text,
    pub(crate) is_portable: Option<bool>,
    pub(crate) has_tpm: Option<bool>,
    pub(crate) drives: Vec<VolumePosture>,
    pub(crate) notes: Vec<IndexedNote>,
}

impl DeviceAttributes {
    fn bytes(&self) -> usize {
        let texts = [&self.operating_system, &self.manufacturer, &self.model, &self.agent_version];
        let text_bytes: usize = texts.iter().map(|text| text.as_str().len()).sum();
        // The pool stores each value twice: in `attributes`, and as a key of `numbers`.
        2 * (size_of::<Self>()
            + text_bytes
            + size_of_val(self.drives.as_slice())
            + size_of_val(self.notes.as_slice()))
    }
}

/// Converts a count to `u32`, saturating. More devices than that would not fit in memory.
pub(crate) fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Pool {
    /// Adds the text of the device row in this slot to the pool, and returns the text's index.
    pub(crate) fn add_text(&mut self, slot: usize, text: &str) -> u32 {
        self.texts.push(PooledText { start: number(self.text.len()), slot: number(slot) });
        self.text.push_str(text);
        // The terminator prevents matches that span two texts.
        self.text.push(TERMINATOR);
        number(self.texts.len().saturating_sub(1))
    }

    /// Marks a pooled text as unused, so that searches skip it and compaction reclaims it.
    pub(crate) fn drop_text(&mut self, number: u32) {
        self.unused += self.text(number).len() + size_of::<PooledText>();
        if let Some(text) = self.texts.get_mut(number as usize) {
            text.slot = NO_ROW;
        }
    }

    pub(crate) fn text(&self, number: u32) -> &str {
        let index = number as usize;
        let Some(pooled_text) = self.texts.get(index) else { return "" };
        let end = self.texts.get(index + 1).map_or(self.text.len(), |next| next.start as usize);

        // Neither fallback is reachable, because the texts are stored back to back and each ends
        // with the terminator.
        let text = self.text.get(pooled_text.start as usize..end).unwrap_or_default();
        text.strip_suffix(TERMINATOR).unwrap_or_default()
    }

    pub(crate) fn add_attributes(&mut self, attributes: DeviceAttributes) -> u32 {
        if let Some(existing_number) = self.numbers.get(&attributes) {
            return *existing_number;
        }

        let new = number(self.attributes.len());
        self.attributes.push(attributes.clone());
        self.numbers.insert(attributes, new);
        new
    }

    pub(crate) fn attributes(&self, number: u32) -> Option<&DeviceAttributes> {
        self.attributes.get(number as usize)
    }

    /// Counts a row's former attributes as unused bytes of the pool, which determine when it is
    /// compacted.
    pub(crate) fn drop_attributes(&mut self, number: u32) {
        self.unused += self.attributes(number).map_or(0, DeviceAttributes::bytes);
    }

    /// Returns true if so much of the pool is unused that it should be compacted, for example
    /// because a device reports different data each time.
    pub(crate) const fn is_wasteful(&self) -> bool {
        self.unused > self.text.len() / 2 + SLACK_BYTES
    }

    /// Returns the slots of the rows whose text contains `part`, ignoring ASCII case.
    pub(crate) fn search(&self, part: &str) -> Vec<u32> {
        let part = part.to_ascii_lowercase();
        let finder = memmem::Finder::new(&part);
        let mut slots = Vec::new();
        let mut piece = String::new();
        let mut texts = self.texts.as_slice();

        while let Some(PooledText { start: begin, .. }) = texts.first() {
            let longest = begin.saturating_add(number(SEARCH_CHUNK_BYTES));
            let count = texts.partition_point(|text| text.start < longest).max(1);

            let (chunk, later) = texts.split_at(count);
            let end = later.first().map_or(self.text.len(), |text| text.start as usize);

            // Step 0 always counts as due, so this yields once per chunk.
            yield_periodically(0);
            piece.clear();

            // The range is always valid, because both ends are boundaries of pooled texts.
            piece.push_str(self.text.get(*begin as usize..end).unwrap_or_default());
            piece.make_ascii_lowercase();

            let mut owners = chunk.iter().peekable();
            for offset in finder.find_iter(piece.as_bytes()) {
                let position = begin.saturating_add(number(offset));
                // The match belongs to the last text that starts at or before it. Each text is
                // taken from `owners` only once, so a second match in the same text leaves `owner`
                // at `NO_ROW` and adds no duplicate.
                let mut owner = NO_ROW;
                while let Some(text) = owners.next_if(|text| text.start <= position) {
                    owner = text.slot;
                }
                if owner != NO_ROW {
                    slots.push(owner);
                }
            }

            texts = later;
        }

        slots
    }
}

#[cfg(test)]
impl Pool {
    pub(crate) fn bytes(&self) -> usize {
        self.text.len() + self.attributes.iter().map(DeviceAttributes::bytes).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substring_search_finds_each_text_and_never_spans_two() {
        let mut pool = Pool::default();
        for slot in 0..20_000 {
            let number = pool.add_text(slot, &format!("PC-{slot:05}.x"));
            assert_eq!(pool.text(number), format!("PC-{slot:05}.x"));
        }

        assert_eq!(pool.search("c-12345.X"), [12_345]);
        assert_eq!(
            pool.search("1999"),
            [
                1999, 11_999, 19_990, 19_991, 19_992, 19_993, 19_994, 19_995, 19_996, 19_997,
                19_998, 19_999
            ]
        );
        assert_eq!(pool.search("pc-").len(), 20_000);
        assert_eq!(pool.search("xpc"), [0; 0], "no text has it");

        pool.add_text(20_000, "BÜRO-7.x");
        assert_eq!(pool.search("ro-7"), [20_000]);

        pool.drop_text(12_345);
        assert_eq!(pool.search("c-12345.x"), [0; 0]);
    }
}
