//! Recovery keys within the text of a table cell, such as `Drive C: recovery key: ...`. Scripts
//! write such text into the notes of an asset or into a custom field. A key's id and drive are
//! found by their position, so the text can be in any language.

use holdfast_core::domain::ProtectorId;

use super::fields::{is_guid, names_other_id};
use super::key::is_key;
use super::unread::holds_key;

/// A key within a text, with the drive letter and the id that belong to it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EmbeddedKey<'t> {
    pub(super) key: &'t str,
    pub(super) drive: Option<&'t str>,
    pub(super) id: Option<ProtectorId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Key,
    Id,
    Drive,
}

#[derive(Clone, Copy)]
struct Token<'t> {
    kind: Kind,
    text: &'t str,
    line: usize,
}

/// Returns the keys in a cell that also has other words. Returns none for a cell that is only a key
/// or a list of keys.
pub(super) fn keys(text: &str) -> Vec<EmbeddedKey<'_>> {
    let is_bare_key = is_key(text) && !text.contains(|c: char| c == '\n' || c.is_alphabetic());
    if is_bare_key || !holds_key(text) {
        return Vec::new();
    }

    let all_tokens = tokenise(text);
    let mut embedded = Vec::new();
    // In a text that begins with a drive, each drive is the heading of what follows it.
    let has_headings = all_tokens.first().is_some_and(|first| first.kind == Kind::Drive);
    for part in all_tokens.chunk_by(|_, next| !has_headings || next.kind != Kind::Drive) {
        let heading = if has_headings { part.first().map(|drive| drive.text) } else { None };
        let keys = part.iter().filter(|token| token.kind == Kind::Key);
        for ((key, id), drive) in
            keys.zip(pair_with_keys(part, Kind::Id)).zip(pair_with_keys(part, Kind::Drive))
        {
            let id = id.and_then(|id| id.parse().ok());
            embedded.push(EmbeddedKey { key: key.text, drive: heading.or(drive), id });
        }
    }

    embedded
}

/// Returns the keys, ids and drives of a text; none if the text has nothing but keys.
fn tokenise(text: &str) -> Vec<Token<'_>> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let mut tokens = Vec::new();
    let mut has_prose = false;

    // The last two words, which may say what a following GUID identifies.
    let mut label = ["", ""];
    let mut line = 0;
    let mut previous = "";

    for part in text.split_inclusive(|c| !is_word(c)) {
        let word = part.trim_end_matches(|c| !is_word(c));
        let mut push_token = |kind| tokens.push(Token { kind, text: word, line });
        if holds_key(word) {
            push_token(Kind::Key);
            label = ["", ""];
        } else if is_guid(word) {
            let [before, last] = label;

            // If the last word is only a generic "id", the word before it says which id this is.
            let is_bare = ["id", "guid", "identifier"].contains(&last.to_lowercase().as_str());
            if !names_other_id(if is_bare { before } else { last }) {
                push_token(Kind::Id);
            }
            label = ["", ""];
            has_prose = true;
        } else if part.contains(char::is_alphabetic) {
            // A single letter with a colon, such as `C:`, is a drive.
            if word.len() == 1 && part.ends_with(':') && !previous.ends_with(char::is_alphabetic) {
                push_token(Kind::Drive);
            }
            label = [label[1], word];
            has_prose = true;
        }

        line += usize::from(part.ends_with('\n'));
        previous = part;
    }

    if has_prose { tokens } else { Vec::new() }
}

/// Returns one entry for each key: the text of the id or drive (as `kind` says) that belongs to the
/// key, or `None` if the order of the tokens does not show which one does.
fn pair_with_keys<'t>(tokens: &[Token<'t>], kind: Kind) -> Vec<Option<&'t str>> {
    let is_key = |token: &Token<'_>| token.kind == Kind::Key;
    let relevant: Vec<_> =
        tokens.iter().copied().filter(|token| is_key(token) || token.kind == kind).collect();
    let (keys, values): (Vec<Token<'_>>, Vec<_>) = relevant.iter().partition(|token| is_key(token));

    // First, pair by line: if a line has exactly one key and one value, they belong together.
    let by_line: Vec<_> = relevant
        .chunk_by(|token, next| token.line == next.line)
        .flat_map(|line| {
            let value = line.iter().find(|token| line.len() == 2 && !is_key(token));
            line.iter().filter(|token| is_key(token)).map(move |_| value.map(|value| value.text))
        })
        .collect();
    if by_line.iter().any(Option::is_some) {
        return by_line;
    }

    // The gaps are the values before the first key, between two keys, and after the last key.
    let gaps: Vec<_> = relevant.split(is_key).collect();
    // If there is one value for each key, and all values precede or all follow the keys, pair them
    // in order.
    let is_list = |gap: &&[Token<'_>]| gap.len() == keys.len() && gap.len() == values.len();
    if gaps.first().is_some_and(is_list) || gaps.last().is_some_and(is_list) {
        return values.iter().map(|value| Some(value.text)).collect();
    }

    // Otherwise use the value directly before each key if every key has one, or else the value
    // directly after each key.
    let text_of_token = |token: Option<&Token<'t>>| token.map(|token| Some(token.text));
    let values_before: Option<_> =
        gaps.iter().take(keys.len()).map(|gap| text_of_token(gap.last())).collect();
    if let Some(values) = values_before {
        return values;
    }

    let values_after: Option<_> =
        gaps.iter().skip(1).map(|gap| text_of_token(gap.first())).collect();
    values_after.unwrap_or(by_line)
}
