//! Scans every byte that the servers wrote for plaintext recovery keys, and their logs for panics.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use holdfast_core::domain::{ProtectorKind, RecoveryKey};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::env::files;
use crate::history::{Call, Event};

/// Number of bytes of a file that are scanned at once.
const CHUNK_BYTES: usize = 1 << 16;
/// Length of the prefix of an encoding that is looked up before the whole is compared.
const PREFIX_BYTES: usize = 8;

/// Returns, for each alignment, the part of the base64 encoding that does not depend on the
/// surrounding bytes.
fn base64_forms(bytes: &[u8]) -> Vec<Vec<u8>> {
    let aligned = (0..3_usize).filter_map(|before| {
        let padded: Vec<u8> = vec![0; before].into_iter().chain(bytes.iter().copied()).collect();
        let text = STANDARD_NO_PAD.encode(&padded);
        let skip = (before * 8).div_ceil(6);
        let keep = padded.len() * 8 / 6;
        text.as_bytes().get(skip..keep).map(<[u8]>::to_vec)
    });
    aligned.collect()
}

/// Returns every encoding in which a key might be stored.
fn encodings(key: &str) -> Vec<(&'static str, Vec<u8>)> {
    let plain = key.replace('-', "");
    let mut forms = Vec::new();
    for (text, names) in [
        (key, ["with dashes", "with dashes, UTF-16", "with dashes, base64"]),
        (&plain, ["without dashes", "without dashes, UTF-16", "without dashes, base64"]),
    ] {
        let [as_is, utf16, base64] = names;
        forms.push((as_is, text.as_bytes().to_vec()));
        forms.push((utf16, text.encode_utf16().flat_map(u16::to_le_bytes).collect()));
        forms.extend(base64_forms(text.as_bytes()).into_iter().map(|form| (base64, form)));
    }

    let parsed = RecoveryKey::parse(ProtectorKind::BitLockerRecoveryPassword, key).ok();
    if let Some(raw) = parsed.as_ref().and_then(RecoveryKey::bitlocker_key) {
        forms.push(("raw", raw.to_vec()));
        forms.push(("raw, hexadecimal", hex::encode(raw.as_slice()).into_bytes()));
        forms.extend(base64_forms(raw.as_slice()).into_iter().map(|form| ("raw, base64", form)));
    }

    forms
}

/// A single-pass search for many byte strings.
///
/// A one-hour run has hundreds of thousands of keys with dozens of encodings each, so only the
/// prefix of each encoding is kept, with its key. When a prefix matches, which is rare, the key's
/// encodings are regenerated.
pub(crate) struct Search {
    keys: Vec<String>,
    /// Sorted prefixes of the encodings, each with the index of its key.
    prefixes: Vec<(u64, u32)>,
    /// A blocked Bloom filter of the prefixes, which alone rejects almost all positions.
    filter: Vec<u64>,
    longest: usize,
}

/// The place of a prefix in the Bloom filter.
struct FilterSlot {
    word: usize,
    bits: u64,
}

impl FilterSlot {
    /// Hashes a prefix for a filter whose number of words is a power of two.
    fn of(prefix: u64, words: usize) -> Self {
        let hash = (prefix ^ (prefix >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let bits = (1 << (hash >> 58)) | (1 << ((hash >> 52) & 63));
        Self { word: (hash >> 32) as usize & (words - 1), bits }
    }
}

impl Search {
    /// Creates a search for all encodings of the keys.
    pub(crate) fn new(keys: Vec<String>) -> Self {
        let mut prefixes = Vec::new();
        let mut longest = 0;
        for (number, key) in (0_u32..).zip(&keys) {
            for (_, form) in encodings(key) {
                let Some(head) = form.first_chunk::<PREFIX_BYTES>() else { continue };
                longest = longest.max(form.len());
                prefixes.push((u64::from_be_bytes(*head), number));
            }
        }
        prefixes.sort_unstable();

        // The filter is read for every byte, so it should fit into the CPU's cache.
        let mut filter = vec![0; (prefixes.len() / 2).next_power_of_two()];
        for (prefix, _) in &prefixes {
            let slot = FilterSlot::of(*prefix, filter.len());
            if let Some(word) = filter.get_mut(slot.word) {
                *word |= slot.bits;
            }
        }

        Self { keys, prefixes, filter, longest }
    }

    /// Returns the keys that have an encoding with this prefix.
    fn keys_with_prefix(&self, head: u64) -> impl Iterator<Item = &String> {
        let from = self.prefixes.partition_point(|(known, _)| *known < head);
        let known = self.prefixes.get(from..).unwrap_or_default().iter();
        let mut key_indexes: Vec<u32> =
            known.take_while(|(known, _)| *known == head).map(|(_, key)| *key).collect();
        key_indexes.dedup();
        key_indexes.into_iter().filter_map(|key| self.keys.get(usize::try_from(key).ok()?))
    }

    fn in_bytes(&self, bytes: &[u8], on_match: &mut impl FnMut(usize, &'static str)) {
        let filter = self.filter.as_slice();
        let mut head = 0_u64;
        for (last, byte) in bytes.iter().enumerate() {
            head = (head << 8) | u64::from(*byte);
            let slot = FilterSlot::of(head, filter.len());
            if !matches!(filter.get(slot.word), Some(word) if *word & slot.bits == slot.bits) {
                continue;
            }

            let Some(at) = last.checked_sub(PREFIX_BYTES - 1) else { continue };
            let rest = bytes.get(at..).unwrap_or_default();
            for (name, form) in self.keys_with_prefix(head).flat_map(|key| encodings(key)) {
                if rest.starts_with(&form) {
                    on_match(at, name);
                }
            }
        }
    }

    /// Scans a file. Returns the matches and the number of bytes scanned, excluding all-zero
    /// chunks.
    pub(crate) fn in_file(&self, path: &Path) -> anyhow::Result<(Vec<String>, u64)> {
        let mut file = File::open(path).with_context(|| path.display().to_string())?;
        let mut locations = Vec::new();
        let mut scanned = 0;
        let mut offset = 0_usize;
        let mut buffer: Vec<u8> = Vec::new();
        let zeros = vec![0; CHUNK_BYTES + self.longest];
        loop {
            // The end of the previous chunk may be the start of a match.
            let keep = buffer.len().min(self.longest.saturating_sub(1));
            offset += buffer.len() - keep;
            buffer.drain(..buffer.len() - keep);
            let taken = (&mut file).take(u64::try_from(CHUNK_BYTES)?).read_to_end(&mut buffer)?;
            if taken == 0 {
                return Ok((locations, scanned));
            }

            // Most of a disk image was never written.
            if zeros.get(..buffer.len()) == Some(&buffer) {
                match seek(&file, SeekFrom::Data(u64::try_from(offset + buffer.len())?)) {
                    Ok(data) => offset = usize::try_from(data)? - buffer.len(),
                    Err(Errno::NXIO) => return Ok((locations, scanned)),
                    Err(error) => return Err(error).context(path.display().to_string()),
                }
                continue;
            }

            scanned += u64::try_from(taken)?;
            self.in_bytes(&buffer, &mut |at, name| {
                // A match entirely within the retained part was already found.
                let length = self.longest;
                if at + length > keep || offset == 0 || keep == 0 {
                    let location =
                        format!("{}, byte {}: a key {name}", path.display(), offset + at);
                    if !locations.contains(&location) {
                        locations.push(location);
                    }
                }
            });
        }
    }

    /// Returns one of the keys, if there are any.
    pub(crate) fn some_key(&self) -> Option<&str> {
        self.keys.first().map(String::as_str)
    }

    /// Returns the number of encodings searched for.
    const fn count(&self) -> usize {
        self.prefixes.len()
    }
}

/// Runs a positive control: verifies that the search finds every encoding of a key in a file, both
/// inside a chunk and across a chunk boundary.
pub(crate) fn control(search: &Search, key: &str, dir: &Path) -> anyhow::Result<String> {
    let path = dir.join("canary");
    let forms = encodings(key);
    for (name, form) in &forms {
        for before in [6, CHUNK_BYTES - form.len() / 2] {
            let bytes = [&vec![b'x'; before], form.as_slice(), b"after"].concat();
            files::write(&path, &bytes)?;

            let (locations, _) = search.in_file(&path)?;
            let expected = format!("byte {before}: a key {name}");
            let seen = locations.iter().any(|location| location.ends_with(&expected));
            anyhow::ensure!(seen, "a canary key {name} was not found: {locations:?}");
        }
    }

    std::fs::remove_file(&path)?;
    Ok(format!("{} forms of a canary key were found, each twice", forms.len()))
}

/// Returns the recovery keys in a history.
pub(crate) fn keys(history: &Path) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();
    for line in BufReader::new(File::open(history)?).lines() {
        let line = line?;
        // Parsing is slow in a debug build, and most lines are other events.
        if line.contains(r#""call":"escrow""#)
            && let Ok(Event::Invoke(invoke)) = serde_json::from_str(&line)
            && let Call::Escrow { key, .. } = invoke.call
        {
            keys.push(key);
        }
    }

    keys.sort_unstable();
    keys.dedup();
    Ok(keys)
}

/// Scans files. Returns the matches and a one-line summary.
pub(crate) fn search_files(
    search: &Search,
    paths: &[std::path::PathBuf],
) -> anyhow::Result<(Vec<String>, String)> {
    let mut locations = Vec::new();
    let mut bytes = 0;
    for path in paths {
        let (in_file, scanned) = search.in_file(path)?;
        locations.extend(in_file);
        bytes += scanned;
    }

    let summary =
        format!("{} files, {} MiB, {} forms of keys", paths.len(), bytes >> 20, search.count());
    Ok((locations, summary))
}

/// Returns the log lines that report a panic.
pub(crate) fn panics(log: &str) -> Vec<&str> {
    let is_panic = |line: &&str| line.contains("panic;") || line.contains("panicked at");
    log.lines().filter(is_panic).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "471207-278498-422125-177177-561902-537405-468006-693451";
    const OTHER: &str = "236808-089419-192665-495704-618299-073414-538373-542366";

    #[test]
    fn every_encoding_of_a_key_is_found_and_other_keys_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let search = Search::new(vec![KEY.to_owned()]);
        let control = control(&search, KEY, dir.path()).unwrap();
        assert!(control.starts_with("15 forms"), "{control}");

        let path = dir.path().join("other");
        files::write(&path, OTHER.as_bytes()).unwrap();
        assert_eq!(search.in_file(&path).unwrap().0, Vec::<String>::new());

        // A search that does not know the key fails its control.
        let blind = Search::new(vec![OTHER.to_owned()]);
        assert!(super::control(&blind, KEY, dir.path()).is_err());
    }

    #[test]
    fn key_between_holes_of_a_sparse_file_is_found() {
        use std::os::unix::fs::FileExt as _;

        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(8 << 20).unwrap();
        image.as_file().write_all_at(KEY.as_bytes(), 4_194_304).unwrap();

        let (locations, _) = Search::new(vec![KEY.to_owned()]).in_file(image.path()).unwrap();
        assert_eq!(
            locations,
            [format!("{}, byte 4194304: a key with dashes", image.path().display())]
        );
    }

    #[test]
    fn a_panic_is_found_in_a_log() {
        assert_eq!(panics("a\nERROR panic; the process ends at once\nb").len(), 1);
        assert_eq!(panics("the view's engine panics on some of this").len(), 0);
    }
}
