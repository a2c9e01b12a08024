//! Reader for text with each key on its own line below its id: the recovery key file that Windows
//! saves, and the output of `manage-bde -protectors -get`.

use std::io::{self, BufRead};
use std::sync::Arc;

use super::key::{self, KeyMetadata, is_key};
use super::{Computer, ImportResult, SourceLocation, names, text};

/// The heading that an English `manage-bde` prints above the id of a recovery password.
const HEADING: &str = "Numerical Password:";
const UNLOCKED_VOLUME_REMEDY: &str =
    "the output of manage-bde for the unlocked volume, run as an administrator";

/// Returns whether a line is a BitLocker recovery password, intact or damaged.
pub(super) fn is_key_line(line: &str) -> bool {
    let line = line.trim();
    let is_groups = line.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
        && line.split('-').filter(|group| group.len() == 6).count() >= 2;
    is_groups || is_key(line)
}

/// Returns whether a word begins like a GUID.
fn is_like_id(word: &str) -> bool {
    let (first, _) = word.trim_start_matches('{').split_once('-').unwrap_or_default();
    first.len() == 8 && first.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Reads all keys of a saved BitLocker recovery key file, or of `manage-bde` output, into the
/// import result. This format does not identify the computer.
pub(super) fn read(
    source: &Arc<str>,
    text: &mut impl BufRead,
    results: &mut ImportResult,
) -> io::Result<()> {
    // The id of the next key; `Err` if it is damaged.
    let (mut id, mut is_password) = (Ok(None), false);
    for line in 1.. {
        let Some(bytes) = text::line(text)? else { break };
        let words = String::from_utf8_lossy(&bytes);
        let metadata = |id| {
            KeyMetadata::new(
                SourceLocation { source: Arc::clone(source), line },
                Computer::default(),
                id,
            )
        };
        if is_key_line(&words) {
            match std::mem::replace(&mut id, Ok(None)) {
                Ok(id) => key::add(metadata(id), &words, results),
                Err(why) => metadata(None).refuse_key(&words, why, results),
            }
        } else if words.trim() == HEADING {
            (id, is_password) = (Ok(None), true);
        } else if let Some(word) = words.split_whitespace().last() {
            match names::id(word) {
                Some(found) => {
                    id = Ok(Some(found));
                    // Reported as missing unless a source provides this key.
                    if std::mem::take(&mut is_password) {
                        metadata(Some(found)).record_listed(found, UNLOCKED_VOLUME_REMEDY, results);
                    }
                }
                None if is_like_id(word) => {
                    (id, is_password) = (Err(names::INCOMPLETE_ID_REASON), false)
                }
                None => {}
            }
        }
    }
    Ok(())
}
