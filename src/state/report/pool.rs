//! What rows say, in one piece of memory: a million texts of their own would take half as much again, and a search would jump from one to the next.

use std::collections::BTreeMap;

use holdfast_core::domain::{DriveFacts, Text};
use memchr::memmem;

use super::idle::make_way;

/// Bytes of text that are searched at once.
const PIECE: usize = 64 * 1024;
/// What each text ends with. None has it within.
const END: char = '\0';
/// Bytes that may be of no use in any pool.
const SLACK: usize = 8 * 1024 * 1024;
/// The place of no row.
const NOBODY: u32 = u32::MAX;

/// Texts and traits of all rows.
#[derive(Debug, Default)]
pub(super) struct Pool {
    text: String,
    /// Where each text begins, and the place of the row that it was written for, in the order of the texts.
    texts: Vec<(u32, u32)>,
    traits: Vec<Traits>,
    numbers: BTreeMap<Traits, u32>,
    /// Bytes that no row needs any longer, roughly: traits may be those of others still.
    unused: usize,
}

/// What many devices have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Traits {
    pub(super) operating_system: Text,
    pub(super) manufacturer: Text,
    pub(super) model: Text,
    pub(super) is_portable: Option<bool>,
    pub(super) has_tpm: Option<bool>,
    pub(super) drives: Vec<DriveFacts>,
}

impl Traits {
    fn bytes(&self) -> usize {
        let texts = [&self.operating_system, &self.manufacturer, &self.model];
        let texts: usize = texts.iter().map(|text| text.as_str().len()).sum();
        // Each is kept twice.
        2 * (size_of::<Self>() + texts + size_of_val(self.drives.as_slice()))
    }
}

/// There is no memory for more devices than that.
pub(super) fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Pool {
    /// Keeps the text of the row in this place.
    pub(super) fn add_text(&mut self, place: usize, text: &str) -> u32 {
        self.texts.push((number(self.text.len()), number(place)));
        self.text.push_str(text);
        // So that nothing is found that begins in one text and ends in the next.
        self.text.push(END);
        number(self.texts.len().saturating_sub(1))
    }

    /// No row needs this text any longer.
    pub(super) fn drop_text(&mut self, number: u32) {
        self.unused += self.text(number).len() + size_of::<(u32, u32)>();
        if let Some((_, place)) = self.texts.get_mut(number as usize) {
            *place = NOBODY;
        }
    }

    pub(super) fn text(&self, number: u32) -> &str {
        let begin = |at: usize| self.texts.get(at).map(|(begin, _)| *begin as usize);
        let at = number as usize;
        let end = begin(at + 1).unwrap_or(self.text.len());
        let text = begin(at).and_then(|begin| self.text.get(begin..end)).unwrap_or_default();
        text.strip_suffix(END).unwrap_or_default()
    }

    pub(super) fn add_traits(&mut self, traits: Traits) -> u32 {
        if let Some(known) = self.numbers.get(&traits) {
            return *known;
        }
        let new = number(self.traits.len());
        self.traits.push(traits.clone());
        self.numbers.insert(traits, new);
        new
    }

    pub(super) fn traits(&self, number: u32) -> Option<&Traits> {
        self.traits.get(number as usize)
    }

    /// A row needs these traits no longer.
    pub(super) fn drop_traits(&mut self, number: u32) {
        self.unused += self.traits(number).map_or(0, Traits::bytes);
    }

    /// Whether much memory is of no use, perhaps because a device says something else each time.
    pub(super) const fn is_wasteful(&self) -> bool {
        self.unused > self.text.len() / 2 + SLACK
    }

    /// Places of the rows that may have this in their texts, and few others; case doesn't count.
    pub(super) fn places_of(&self, part: &str) -> Vec<u32> {
        // What is not ASCII has other lengths in lower case: the rest of the search narrows it down enough.
        let part = part.split(|c: char| !c.is_ascii()).max_by_key(|part| part.len());
        let part = part.unwrap_or_default().to_ascii_lowercase();
        let finder = memmem::Finder::new(&part);
        let (mut found, mut piece) = (Vec::new(), String::new());
        let mut texts = self.texts.as_slice();
        while let Some((begin, _)) = texts.first() {
            let longest = begin.saturating_add(number(PIECE));
            let count = texts.partition_point(|(at, _)| *at < longest).max(1);
            let (now, later) = texts.split_at_checked(count).unwrap_or((texts, &[]));
            let end = later.first().map_or(self.text.len(), |(end, _)| *end as usize);
            make_way(0);
            piece.clear();
            piece.push_str(self.text.get(*begin as usize..end).unwrap_or_default());
            piece.make_ascii_lowercase();
            let mut owners = now.iter().peekable();
            for at in finder.find_iter(piece.as_bytes()) {
                let at = begin.saturating_add(number(at));
                // The last text that begins at or before it.
                let mut owner = None;
                while let Some((_, place)) = owners.next_if(|(begin, _)| *begin <= at) {
                    owner = Some(*place);
                }
                found.extend(owner.filter(|place| *place != NOBODY));
            }
            texts = later;
        }
        found
    }
}

#[cfg(test)]
impl Pool {
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + self.traits.iter().map(Traits::bytes).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_is_found_by_any_part_of_it_and_by_nothing_of_its_neighbours() {
        let mut pool = Pool::default();
        for place in 0..20_000 {
            let number = pool.add_text(place, &format!("PC-{place:05}.x"));
            assert_eq!(pool.text(number), format!("PC-{place:05}.x"));
        }
        assert_eq!(pool.places_of("c-12345.X"), [12_345]);
        assert_eq!(
            pool.places_of("1999"),
            [
                1999, 11_999, 19_990, 19_991, 19_992, 19_993, 19_994, 19_995, 19_996, 19_997,
                19_998, 19_999
            ]
        );
        assert_eq!(pool.places_of("pc-").len(), 20_000);
        assert_eq!(pool.places_of("xpc"), [0; 0], "no text has it");
        pool.add_text(20_000, "BÜRO-7.x");
        assert_eq!(pool.places_of("üro-7"), [20_000]);
        pool.drop_text(12_345);
        assert_eq!(pool.places_of("c-12345.x"), [0; 0]);
    }
}
