//! A safety net for all readers: any key in a file that its reader neither accepted nor refused is
//! reported. This covers a second key column, an unknown JSON field, a comment, and anything else
//! that a reader does not expect.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, Read};
use std::rc::Rc;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::IncompleteSource;
use super::key::{FLEET_KEY_BYTES, is_fleet, is_key};
use super::spill::{SpillError, SpillList};

/// The length of the longest recovery key format, which is systemd's, in bytes.
const MAX_KEY_BYTES: usize = 71;
/// Maximum number of line numbers listed in the warning about recovery keys that an import did not
/// read.
const MAX_LINES: usize = 20;

/// Returns a hash of a word that has the shape of a recovery key, valid or not. The first and last
/// groups are left out, because a line break may have cut them.
fn fingerprint(word: &[u8]) -> Option<u64> {
    if word.len() == FLEET_KEY_BYTES && std::str::from_utf8(word).is_ok_and(is_fleet) {
        let mut hasher = DefaultHasher::new();
        hasher.write(word);
        return Some(hasher.finish());
    }

    if !(40..=MAX_KEY_BYTES).contains(&word.len()) {
        return None;
    }

    // A word of 48 characters without dashes counts only if it is a valid key. Twelve zeros at the
    // end are excluded, because a conversion to a number pads with zeros.
    let groups: Vec<&[u8]> = if word.len() == 48 && !word.contains(&b'-') {
        let is_whole = std::str::from_utf8(word).is_ok_and(is_key) && !word.ends_with(&[b'0'; 12]);
        if !is_whole {
            return None;
        }
        word.chunks(6).collect()
    } else {
        word.split(|byte| *byte == b'-').collect()
    };
    let [_, middle @ .., _] = <[&[u8]; 8]>::try_from(groups).ok()?;

    let are_digits = middle.iter().all(|group| group.iter().all(u8::is_ascii_digit));
    let are_letters =
        middle.iter().all(|group| group.len() == 8 && group.iter().all(u8::is_ascii_alphabetic));
    if !are_digits && !are_letters {
        return None;
    }

    let mut hasher = DefaultHasher::new();
    for group in middle {
        hasher.write(group);
    }
    Some(hasher.finish())
}

/// A scanner that splits a byte stream into words, and calls back for those that look like recovery
/// keys.
#[derive(Default)]
struct KeyScanner {
    word: Zeroizing<Vec<u8>>,
    lines: u64,
    is_escaped: bool,
}

impl KeyScanner {
    fn push(&mut self, bytes: &[u8], mut on_key: impl FnMut(u64, u64)) {
        for byte in bytes {
            // JSON writes a line break as `\n`. The letter of an escape sequence must not become
            // part of the next word.
            let is_escape = self.is_escaped && b"nrt".contains(byte);
            self.is_escaped = *byte == b'\\';

            if (byte.is_ascii_alphanumeric() || *byte == b'-') && !is_escape {
                // Keep at most one byte more than the longest key, which is enough to reject a
                // longer word.
                if self.word.len() <= MAX_KEY_BYTES {
                    self.word.push(*byte);
                }
                continue;
            }

            if let Some(key) = fingerprint(&self.word) {
                on_key(key, self.lines + 1);
            }
            self.word.clear();
            self.lines += u64::from(*byte == b'\n');
        }
    }
}

fn for_each_key(text: &str, mut on_key: impl FnMut(u64)) {
    let mut words = KeyScanner::default();
    words.push(text.as_bytes(), |key, _| on_key(key));

    // A final space ends the last word.
    words.push(b" ", |key, _| on_key(key));
}

/// Returns whether the text contains a word that looks like a recovery key.
pub(super) fn holds_key(text: &str) -> bool {
    let mut holds = false;
    for_each_key(text, |_| holds = true);
    holds
}

/// Hashes of the recovery keys that an import file's reader has accepted or refused.
#[derive(Debug)]
pub(super) struct HandledKeys(SpillList<u64>);

impl Default for HandledKeys {
    fn default() -> Self {
        Self(SpillList::of_numbers())
    }
}

impl HandledKeys {
    /// Marks every recovery key in `text` as handled, so that it is not reported as unread.
    pub(super) fn add(&mut self, text: &str) {
        for_each_key(text, |key| self.0.push(key));
    }
}

/// A word in an import file that looks like a recovery key.
#[derive(Serialize, Deserialize)]
struct SeenKey {
    hash: u64,
    line: u64,
}

/// Hashes of all words in an import file that look like recovery keys, each with its line.
#[derive(Clone)]
pub(super) struct SeenKeys(Rc<RefCell<SpillList<SeenKey>>>);

impl Default for SeenKeys {
    fn default() -> Self {
        let by_hash = SpillList::<SeenKey>::sorted(|word, key| _ = key.number(word.hash));
        Self(Rc::new(RefCell::new(by_hash)))
    }
}

impl SeenKeys {
    /// Wraps a reader of UTF-8 text, so that every recovery key in the text is recorded as seen
    /// while it is read.
    pub(super) fn watch<R: Read>(&self, text: R) -> impl Read + use<R> {
        ScanningReader { text, words: KeyScanner::default(), seen: self.clone() }
    }

    /// Returns a warning about the recovery keys that appear in an import file but were neither
    /// accepted nor refused; `None` if there are none.
    pub(super) fn report_unread(
        &self,
        source: &Arc<str>,
        handled: &HandledKeys,
    ) -> Result<Option<IncompleteSource>, SpillError> {
        let seen = self.0.borrow();
        let mut handled = handled.0.iter();
        let mut count = 0_u64;
        let mut lines = BTreeSet::new();
        let mut previous = None;

        // Both lists are sorted by hash, so they are compared in one pass. Only the lowest line
        // numbers are kept for the message.
        for word in seen.iter() {
            let SeenKey { hash, line } = word?;
            let is_repeated = previous == Some(hash);
            previous = Some(hash);
            if !is_repeated && !handled.skip_to(&hash)? {
                count += 1;
                lines.insert(line);
                if lines.len() > MAX_LINES {
                    lines.pop_last();
                }
            }
        }

        if count == 0 {
            return Ok(None);
        }

        let lines: Vec<String> = lines.iter().map(u64::to_string).collect();
        Ok(Some(IncompleteSource {
            source: Arc::clone(source),
            symptom: format!(
                "recovery keys that were not read, because they are in no column of their own or \
                 in a second one: {count} (line {})",
                lines.join(", ")
            ),
            remedy: "a CSV with one row for each key, and the key, its id and the computer in \
                 columns with names"
                .to_owned(),
        }))
    }
}

struct ScanningReader<R> {
    text: R,
    words: KeyScanner,
    seen: SeenKeys,
}

impl<R: Read> Read for ScanningReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.text.read(buffer)?;
        let is_end = count == 0 && !buffer.is_empty();

        // At the end of the input, scan a space to end the last word. The slice is never out
        // of range, because `read` returns at most the length of the buffer.
        let bytes: &[u8] = if is_end { b" " } else { buffer.get(..count).unwrap_or_default() };

        let mut seen = self.seen.0.borrow_mut();
        self.words.push(bytes, |hash, line| seen.push(SeenKey { hash, line }));
        Ok(count)
    }
}
