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
    let mut forms = Vec::new();
    for before in 0..3_usize {
        let padded: Vec<u8> = vec![0; before].into_iter().chain(bytes.iter().copied()).collect();
        let text = STANDARD_NO_PAD.encode(&padded);

        // Each base64 character encodes 6 bits. Skip the leading characters that contain bits of
        // the padding, and drop a last character that would contain bits of the following byte.
        let skip = (before * 8).div_ceil(6);
        let keep = padded.len() * 8 / 6;
        if let Some(form) = text.as_bytes().get(skip..keep) {
            forms.push(form.to_vec());
        }
    }
    forms
}

/// Returns the name and the bytes of every encoding in which a key might be stored.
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

    if let Ok(recovery_key) = RecoveryKey::parse(ProtectorKind::BitLockerRecoveryPassword, key)
        && let Some(raw) = recovery_key.bitlocker_key()
    {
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
    /// The prefixes of all encodings, sorted.
    prefixes: Vec<Prefix>,
    /// A blocked Bloom filter of the prefixes, which alone rejects almost all positions.
    filter: Vec<u64>,
    longest: usize,
}

/// The start of one encoding of a key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Prefix {
    /// The first bytes, as a big-endian number.
    head: u64,
    key_index: u32,
}

/// The result of scanning one file.
struct FileScan {
    /// Where keys were found.
    locations: Vec<String>,
    /// The number of bytes scanned, excluding all-zero chunks.
    scanned_bytes: u64,
}

/// The result of scanning several files.
pub(crate) struct ScanReport {
    /// Where keys were found.
    pub(crate) locations: Vec<String>,
    /// One line that says how much was scanned.
    pub(crate) summary: String,
}

/// The place of a prefix in the Bloom filter.
struct FilterSlot {
    word: usize,
    bits: u64,
}

impl FilterSlot {
    /// Hashes a prefix for a filter whose number of words is a power of two.
    fn for_prefix(prefix: u64, words: usize) -> Self {
        let hash = (prefix ^ (prefix >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);

        // The top 12 bits of the hash select two bits within one word of the filter.
        let bits = (1 << (hash >> 58)) | (1 << ((hash >> 52) & 63));
        Self { word: (hash >> 32) as usize & (words - 1), bits }
    }
}

impl Search {
    /// Creates a search for all encodings of the keys.
    pub(crate) fn new(keys: Vec<String>) -> Self {
        let mut prefixes = Vec::new();
        let mut longest = 0;
        for (key_index, key) in (0_u32..).zip(&keys) {
            for (_, form) in encodings(key) {
                let Some(head) = form.first_chunk::<PREFIX_BYTES>() else { continue };
                longest = longest.max(form.len());
                prefixes.push(Prefix { head: u64::from_be_bytes(*head), key_index });
            }
        }
        prefixes.sort_unstable();

        // The filter is read for every byte, so it should fit into the CPU's cache.
        let mut filter = vec![0; (prefixes.len() / 2).next_power_of_two()];
        for prefix in &prefixes {
            let slot = FilterSlot::for_prefix(prefix.head, filter.len());
            if let Some(word) = filter.get_mut(slot.word) {
                *word |= slot.bits;
            }
        }

        Self { keys, prefixes, filter, longest }
    }

    /// Returns the keys that have an encoding with this prefix.
    fn keys_with_prefix(&self, head: u64) -> impl Iterator<Item = &String> {
        let from = self.prefixes.partition_point(|prefix| prefix.head < head);

        // The slice always exists, because `partition_point` returns at most the length.
        let mut key_indexes: Vec<u32> = self
            .prefixes
            .get(from..)
            .unwrap_or_default()
            .iter()
            .take_while(|prefix| prefix.head == head)
            .map(|prefix| prefix.key_index)
            .collect();
        key_indexes.dedup();
        key_indexes.into_iter().filter_map(|key| self.keys.get(usize::try_from(key).ok()?))
    }

    fn scan_bytes(&self, bytes: &[u8], on_match: &mut impl FnMut(usize, &'static str)) {
        let filter = self.filter.as_slice();
        let mut head = 0_u64;
        for (last, byte) in bytes.iter().enumerate() {
            // `head` holds the last eight bytes, ending with the byte at `last`.
            head = (head << 8) | u64::from(*byte);
            let slot = FilterSlot::for_prefix(head, filter.len());
            if !matches!(filter.get(slot.word), Some(word) if *word & slot.bits == slot.bits) {
                continue;
            }

            let Some(start) = last.checked_sub(PREFIX_BYTES - 1) else { continue };
            let Some(rest) = bytes.get(start..) else { continue };
            for (name, form) in self.keys_with_prefix(head).flat_map(|key| encodings(key)) {
                if rest.starts_with(&form) {
                    on_match(start, name);
                }
            }
        }
    }

    /// Scans a file.
    fn scan_file(&self, path: &Path) -> anyhow::Result<FileScan> {
        let mut file = File::open(path).with_context(|| path.display().to_string())?;
        let mut locations = Vec::new();
        let mut scanned_bytes = 0;
        let mut offset = 0_usize;
        let mut buffer: Vec<u8> = Vec::new();
        let zeros = vec![0; CHUNK_BYTES + self.longest];
        loop {
            // Keep the end of the previous chunk in the buffer, because a match may start there.
            // `offset` is the file position of the start of the buffer.
            let keep = buffer.len().min(self.longest.saturating_sub(1));
            offset += buffer.len() - keep;
            buffer.drain(..buffer.len() - keep);
            let bytes_read =
                (&mut file).take(u64::try_from(CHUNK_BYTES)?).read_to_end(&mut buffer)?;
            if bytes_read == 0 {
                return Ok(FileScan { locations, scanned_bytes });
            }

            // Most of a disk image was never written. After a chunk of zeros, seek to the next
            // data; `ENXIO` means that there is none.
            if zeros.get(..buffer.len()) == Some(&buffer) {
                match seek(&file, SeekFrom::Data(u64::try_from(offset + buffer.len())?)) {
                    Ok(data) => offset = usize::try_from(data)? - buffer.len(),
                    Err(Errno::NXIO) => return Ok(FileScan { locations, scanned_bytes }),
                    Err(error) => return Err(error).context(path.display().to_string()),
                }
                continue;
            }

            scanned_bytes += u64::try_from(bytes_read)?;
            self.scan_bytes(&buffer, &mut |start, name| {
                // Skip a match that lies entirely within the retained bytes, because the scan of
                // the previous chunk has already found it.
                let length = self.longest;
                if start + length > keep || offset == 0 || keep == 0 {
                    let location =
                        format!("{}, byte {}: a key {name}", path.display(), offset + start);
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
pub(crate) fn run_positive_control(
    search: &Search,
    key: &str,
    dir: &Path,
) -> anyhow::Result<String> {
    let path = dir.join("canary");
    let forms = encodings(key);
    for (name, form) in &forms {
        for before in [6, CHUNK_BYTES - form.len() / 2] {
            let bytes = [&vec![b'x'; before], form.as_slice(), b"after"].concat();
            files::write(&path, &bytes)?;

            let locations = search.scan_file(&path)?.locations;
            let expected = format!("byte {before}: a key {name}");
            let was_found = locations.iter().any(|location| location.ends_with(&expected));
            anyhow::ensure!(was_found, "a canary key {name} was not found: {locations:?}");
        }
    }

    std::fs::remove_file(&path)?;
    Ok(format!("{} forms of a canary key were found, each twice", forms.len()))
}

/// Returns the recovery keys in a history.
pub(crate) fn read_keys(history: &Path) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();
    for line in BufReader::new(File::open(history)?).lines() {
        let line = line?;
        // Test for a substring before parsing, because parsing is slow in a debug build and most
        // lines are other events.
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

/// Scans files.
pub(crate) fn search_files(
    search: &Search,
    paths: &[std::path::PathBuf],
) -> anyhow::Result<ScanReport> {
    let mut locations = Vec::new();
    let mut bytes = 0;
    for path in paths {
        let scan = search.scan_file(path)?;
        locations.extend(scan.locations);
        bytes += scan.scanned_bytes;
    }

    let summary =
        format!("{} files, {} MiB, {} forms of keys", paths.len(), bytes >> 20, search.count());
    Ok(ScanReport { locations, summary })
}

/// Returns the log lines that report a panic.
pub(crate) fn find_panics(log: &str) -> Vec<&str> {
    log.lines().filter(|line| line.contains("panic;") || line.contains("panicked at")).collect()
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
        let control = run_positive_control(&search, KEY, dir.path()).unwrap();
        assert!(control.starts_with("15 forms"), "{control}");

        let path = dir.path().join("other");
        files::write(&path, OTHER.as_bytes()).unwrap();
        assert_eq!(search.scan_file(&path).unwrap().locations, Vec::<String>::new());

        // A search that does not know the key fails its control.
        let blind = Search::new(vec![OTHER.to_owned()]);
        assert!(super::run_positive_control(&blind, KEY, dir.path()).is_err());
    }

    #[test]
    fn key_between_holes_of_a_sparse_file_is_found() {
        use std::os::unix::fs::FileExt as _;

        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(8 << 20).unwrap();
        image.as_file().write_all_at(KEY.as_bytes(), 4_194_304).unwrap();

        let locations =
            Search::new(vec![KEY.to_owned()]).scan_file(image.path()).unwrap().locations;
        assert_eq!(
            locations,
            [format!("{}, byte 4194304: a key with dashes", image.path().display())]
        );
    }

    #[test]
    fn a_panic_is_found_in_a_log() {
        assert_eq!(find_panics("a\nERROR panic; the process ends at once\nb").len(), 1);
        assert_eq!(find_panics("the view's engine panics on some of this").len(), 0);
    }
}
