//! Recovery keys within the text of a table cell, such as `Drive C: recovery key: ...`. Scripts write
//! such text into the notes of an asset or into a custom field.

use holdfast_core::domain::ProtectorId;

use super::fields::is_guid;
use super::key::is_key;
use super::unread::holds_key;

/// A key within a text, with what the text between it and the previous key says about it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EmbeddedKey<'t> {
    pub(super) key: &'t str,
    /// The drive letter, if exactly one is named.
    pub(super) drive: Option<&'t str>,
    /// The key's id, if exactly one GUID follows the word "id".
    pub(super) id: Option<ProtectorId>,
}

/// Returns the keys in a cell that also has other words. Returns none for a cell that is only a key
/// or a list of keys.
pub(super) fn keys(text: &str) -> Vec<EmbeddedKey<'_>> {
    if is_key(text) && !text.contains('\n') || !holds_key(text) {
        return Vec::new();
    }
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let (mut found, mut has_prose) = (Vec::new(), false);
    let (mut drives, mut ids, mut label) = (Vec::new(), Vec::new(), ["", ""]);
    for part in text.split_inclusive(|c| !is_word(c)) {
        let word = part.trim_end_matches(|c| !is_word(c));
        if holds_key(word) {
            found.push(EmbeddedKey { key: word, drive: only(&drives), id: only(&ids) });
            (drives, ids, label) = (Vec::new(), Vec::new(), ["", ""]);
        } else if is_guid(word) {
            ids.extend(word.parse::<ProtectorId>().ok().filter(|_| is_key_id_label(label)));
        } else if word.contains(|c: char| c.is_ascii_alphabetic()) {
            has_prose = true;
            drives.extend((word.len() == 1 && part.ends_with(':')).then_some(word));
            label = [label[1], word];
        }
    }
    // A drive or an id after the last key shows that the descriptions follow their keys.
    if !drives.is_empty() || !ids.is_empty() {
        found.iter_mut().for_each(|one| (one.drive, one.id) = (None, None));
    }
    if has_prose { found } else { Vec::new() }
}

/// Returns true if the two words before a GUID name the id of a key, and not that of something else.
fn is_key_id_label([before, last]: [&str; 2]) -> bool {
    let label = format!("{before}{last}").to_ascii_lowercase();
    let is_other = ["device", "volume", "computer", "machine", "user"];
    ["id", "identifier"].iter().any(|end| label.ends_with(end))
        && !is_other.iter().any(|other| label.contains(other))
}

fn only<T: Copy>(all: &[T]) -> Option<T> {
    if let [one] = all { Some(*one) } else { None }
}
