//! Small text files whose last line is a checksum.

use std::path::Path;

use holdfast_core::fs::Fs;

use super::LayoutError;

/// Appends the checksum line to `text`.
pub(in crate::storage) fn with_checksum(mut text: String) -> Vec<u8> {
    let checksum = crc32c::crc32c(text.as_bytes());
    text.push_str(&format!("crc32c {checksum:08x}\n"));
    text.into_bytes()
}

/// Reads a file, verifies its checksum, and returns the text without the checksum line.
pub(in crate::storage) fn read_checked(fs: &Fs, file: &Path) -> Result<String, LayoutError> {
    let damaged_file_error = |problem| LayoutError::Damaged { file: file.to_owned(), problem };
    let contents = fs.read_file(file)?;
    let text =
        String::from_utf8(contents).map_err(|_| damaged_file_error("it is not UTF-8 text"))?;

    let body = text.rfind("crc32c ").and_then(|end| text.get(..end)).unwrap_or_default().to_owned();
    if with_checksum(body.clone()) == text.as_bytes() {
        Ok(body)
    } else {
        Err(damaged_file_error("its checksum is wrong"))
    }
}

/// Returns `contents` with the checksum recomputed to match the text.
#[cfg(any(test, feature = "testing"))]
pub(in crate::storage) fn with_fixed_checksum(contents: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(contents);
    let body = text.rfind("crc32c ").and_then(|end| text.get(..end)).unwrap_or_default();
    with_checksum(body.to_owned())
}

/// Parses the value from the line `name value` of a data directory's marker file. Returns `None` if
/// the line is missing or malformed.
pub(in crate::storage) fn field<T: std::str::FromStr>(text: &str, name: &str) -> Option<T> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}
