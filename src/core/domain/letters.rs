//! Letters and their case, as the state machine sees them.
//!
//! The Unicode tables of the standard library grow with each compiler version. If the state machine
//! used `is_alphanumeric` or `to_lowercase`, two builds could treat a newly assigned letter in a
//! name differently, and their states would diverge. This module therefore uses fixed ranges. A
//! change of the ranges needs a new state version.

use std::ops::RangeInclusive;

/// The letters whose case is ignored. Unicode has already assigned every character in these ranges,
/// so a later version cannot add a letter to them.
const CASED: &[RangeInclusive<char>] = &[
    // Latin.
    'A'..='Z',
    'a'..='z',
    '\u{c0}'..='\u{d6}',
    '\u{d8}'..='\u{f6}',
    '\u{f8}'..='\u{292}',
    '\u{1e00}'..='\u{1eff}',
    // Greek, Cyrillic and Armenian.
    '\u{386}'..='\u{386}',
    '\u{388}'..='\u{38a}',
    '\u{38c}'..='\u{38c}',
    '\u{38e}'..='\u{3a1}',
    '\u{3a3}'..='\u{52f}',
    '\u{531}'..='\u{556}',
    '\u{561}'..='\u{587}',
    // Roman numerals and full-width Latin.
    '\u{2160}'..='\u{217f}',
    '\u{ff21}'..='\u{ff3a}',
    '\u{ff41}'..='\u{ff5a}',
];

/// The spaces, punctuation marks and symbols outside ASCII that end a word.
const SEPARATORS: &[RangeInclusive<char>] = &[
    '\u{80}'..='\u{bf}',
    '\u{d7}'..='\u{d7}',
    '\u{f7}'..='\u{f7}',
    '\u{589}'..='\u{58a}',
    '\u{5be}'..='\u{5be}',
    '\u{600}'..='\u{61f}',
    '\u{6d4}'..='\u{6d4}',
    '\u{964}'..='\u{965}',
    '\u{1360}'..='\u{1368}',
    '\u{2000}'..='\u{2bff}',
    '\u{2e00}'..='\u{3004}',
    '\u{3008}'..='\u{3020}',
    '\u{30fb}'..='\u{30fb}',
    '\u{fe00}'..='\u{fe6f}',
    '\u{feff}'..='\u{ff0f}',
    '\u{ff1a}'..='\u{ff20}',
    '\u{ff3b}'..='\u{ff40}',
    '\u{ff5b}'..='\u{ff65}',
    '\u{ffe0}'..='\u{ffff}',
    '\u{1f000}'..='\u{1fbff}',
];

fn is_in(ranges: &[RangeInclusive<char>], character: char) -> bool {
    ranges.iter().any(|range| range.contains(&character))
}

/// Returns true for a letter or digit of any script. An unknown character counts as a letter.
pub fn is_letter_or_digit(character: char) -> bool {
    character.is_ascii_alphanumeric() || !(character.is_ascii() || is_in(SEPARATORS, character))
}

/// Converts Latin, Greek, Cyrillic and Armenian letters to lower case.
pub fn lower_case(text: &str) -> String {
    let is_other = |character: char| !is_in(CASED, character);
    let mut lower = String::with_capacity(text.len());

    // Convert whole words instead of single characters, because a Greek sigma has a different
    // lower-case form at the end of a word. Each part is a run of cased letters, followed by at
    // most one other character, which is copied unchanged.
    for part in text.split_inclusive(is_other) {
        let (word, other) = part.split_at(part.trim_end_matches(is_other).len());
        lower.push_str(&word.to_lowercase());
        lower.push_str(other);
    }

    lower
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn punctuation_ends_a_word_and_no_letter_does() {
        assert!("saməd7マリー々เকஅሀ".chars().all(is_letter_or_digit));
        assert!(!" ,\u{a0}«„–’،。「，🙂".chars().any(is_letter_or_digit));
    }

    #[test]
    fn letters_and_their_case_are_the_same_with_every_compiler() {
        let letters = ('\0'..='\u{ffff}').filter(|letter| is_in(CASED, *letter));
        let text: String = letters.flat_map(|letter| [letter, ' ']).collect();

        assert_eq!(
            hex::encode(Sha256::digest(lower_case(&text))),
            "6fb67734a1b208f1c503c96a38d66befdea5d5d2fa7dad5ccb4987adaf237bd3"
        );

        // Unicode 16 added the last letter, together with its lower case.
        assert_eq!(lower_case("BÜRO-ΟΔΟΣ..ПК\u{1c89}"), "büro-οδος..пк\u{1c89}");
    }
}
