//! Imports recovery keys from other systems. Each format has a reader, and all readers produce an
//! [`ImportResult`].
//!
//! Errors and notes never contain any part of a key. They give only its location, the group number
//! and the cause.

#![forbid(unsafe_code)]

use std::io::{self, BufRead as _, Read};
use std::sync::Arc;

mod csv;
mod directory;
mod found;
mod json;
mod key;
mod ldif;
mod list;
pub mod live;
mod merge;
mod names;
mod raw;
mod saved;
mod snapd;
mod table;
mod text;
mod unread;

pub use directory::{ATTRIBUTES, DirectoryImporter};
pub use found::{
    Computer, FoundKey, ImportResult, IncompleteSource, ListedKey, RefusedKey, SourceLocation,
};
pub use merge::{computers_without_key, merge};
pub use raw::{Entry, Row};
pub use table::{ColumnOverrides, TableImporter};

/// An error that stops the reading of a file. The records before the error remain in the
/// [`ImportResult`].
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read {name}")]
    Io {
        name: Arc<str>,
        #[source]
        error: io::Error,
    },
    /// The import file has an unsupported format or invalid content.
    #[error("{place}: {what}")]
    Format {
        place: SourceLocation,
        /// A description of what is wrong with the import file, and how to fix it.
        what: String,
    },
}

/// Reads the recovery keys and computers of an import file in any supported format into `results`.
/// `columns` identifies table columns that cannot be recognised by their names.
///
/// # Errors
/// Fails if the file cannot be read, has an unsupported format, or contains a record of more than 1
/// MiB.
pub fn read(
    name: &str,
    mut reader: impl Read,
    columns: &ColumnOverrides,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    let name: Arc<str> = name.into();
    let failed = |error| ReadError::Io { name: Arc::clone(&name), error };
    // Check this before decoding the file as text: a binary key of 16 bytes may start like any
    // encoding.
    let head = text::head(&mut reader).map_err(failed)?;
    if let Some(keys) = snapd::SnapdKeys::parse(&name, &head) {
        keys.add_to(&name, results);
        return Ok(());
    }
    let seen = unread::SeenKeys::default();
    results.handled = unread::HandledKeys::default();
    let mut text = text::open(head, reader, &seen);
    match detect_format(text.fill_buf().map_err(failed)?) {
        Ok(Format::Json) => json::read(&name, text, columns, results),
        Ok(Format::List) => list::read(&name, text, columns, results),
        Ok(Format::Ldif) => ldif::read(&name, &mut text, results).map_err(failed),
        Ok(Format::Saved) => saved::read(&name, &mut text, results).map_err(failed),
        Ok(Format::Csv) => csv::read(&name, text, columns, results),
        Err(what) => {
            let place = SourceLocation { source: Arc::clone(&name), line: 1 };
            Err(ReadError::Format { place, what: what.to_owned() })
        }
    }?;
    results.incomplete.extend(seen.unread(&name, &results.handled));
    Ok(())
}

enum Format {
    Json,
    List,
    Ldif,
    Saved,
    Csv,
}

/// Detects the format of an import file from its first bytes. For an unsupported format, returns a
/// message for the user.
fn detect_format(head: &[u8]) -> Result<Format, &'static str> {
    if head.starts_with(b"PK") {
        return Err("this is a workbook or an archive: save the table as CSV");
    }
    if head.contains(&0) {
        return Err("this is not a text file: expected LDIF, CSV or JSON");
    }
    if matches!(head.trim_ascii_start(), [b'{' | b'[', ..] | [b')', b']', b'}', ..]) {
        return Ok(Format::Json);
    }
    if head.trim_ascii_start().starts_with(b"<") {
        return Err("this is XML: export a table as CSV instead (PowerShell: Export-Csv)");
    }
    let mut lines = head.split(|byte| *byte == b'\n');
    if lines.any(|line| line.get(..3).is_some_and(|name| name.eq_ignore_ascii_case(b"dn:"))) {
        return Ok(Format::Ldif);
    }
    // Skip LDIF comments and their continuation lines. They do not prove that the file is LDIF,
    // because PowerShell starts CSV with "#TYPE".
    let mut is_comment = false;
    let line = head.split(|byte| *byte == b'\n').find(|line| {
        is_comment = line.starts_with(b"#") || is_comment && line.starts_with(b" ");
        !is_comment && !line.trim_ascii().is_empty()
    });
    let Some(line) = line.map(<[u8]>::trim_ascii) else { return Ok(Format::Ldif) };
    let text = |line: &[u8]| String::from_utf8_lossy(line).trim().to_owned();
    let (name, _) = line.split_at(line.iter().position(|byte| *byte == b':').unwrap_or(0));
    if list::is_property(line) {
        return Ok(Format::List);
    }
    let is_table = line.iter().any(|byte| b",;|\t".contains(byte));
    if !is_table && head.split(|byte| *byte == b'\n').any(|line| saved::is_key_line(&text(line))) {
        return Ok(Format::Saved);
    }
    let is_attribute = |byte: &u8| byte.is_ascii_alphanumeric() || b"-;. ".contains(byte);
    // The concatenated snapd output of several devices looks like LDIF. Read it as a table, because
    // that reader reports which format is needed.
    let is_ldif = !name.is_empty() && name != b"recovery" && name.iter().all(is_attribute);
    Ok(if is_ldif { Format::Ldif } else { Format::Csv })
}

#[cfg(test)]
mod tests;
