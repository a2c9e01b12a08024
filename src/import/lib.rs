//! Recovery keys out of other systems: a reader for each format, and one shape behind all of them ([`Harvest`]).
//!
//! No error and no note holds any part of a key: they name its place, the group and the cause.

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

pub use directory::{ATTRIBUTES, Directory};
pub use found::{Computer, Found, Harvest, Listed, Place, Refused, Shortfall};
pub use merge::{merge, without_key};
pub use raw::{Entry, Row};
pub use table::{Columns, Table};

/// Why a file can't be read, or not to its end. What stood before is in the harvest.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file itself.
    #[error("cannot read {name}")]
    Io {
        /// Its name.
        name: Arc<str>,
        /// The cause.
        #[source]
        error: io::Error,
    },
    /// What stands in it.
    #[error("{place}: {what}")]
    Format {
        /// Where.
        place: Place,
        /// What is wrong, and what to do.
        what: String,
    },
}

/// Reads a file of any format that [`Harvest`] can come from. `columns` says what the names of a table's columns don't.
///
/// # Errors
/// If the file can't be read, is in no such format, or has a record of more than 1 MiB.
pub fn read(
    name: &str,
    mut reader: impl Read,
    columns: &Columns,
    harvest: &mut Harvest,
) -> Result<(), ReadError> {
    let name: Arc<str> = name.into();
    let failed = |error| ReadError::Io { name: Arc::clone(&name), error };
    // Before it is taken for text: a key of 16 bytes may begin like any encoding.
    let head = text::head(&mut reader).map_err(failed)?;
    if let Some(keys) = snapd::Keys::of(&name, &head) {
        keys.take(&name, harvest);
        return Ok(());
    }
    let seen = unread::Seen::default();
    harvest.handled = unread::Handled::default();
    let mut text = text::open(head, reader, &seen);
    match format(text.fill_buf().map_err(failed)?) {
        Ok(Format::Json) => json::read(&name, text, columns, harvest),
        Ok(Format::List) => list::read(&name, text, columns, harvest),
        Ok(Format::Ldif) => ldif::read(&name, &mut text, harvest).map_err(failed),
        Ok(Format::Saved) => saved::read(&name, &mut text, harvest).map_err(failed),
        Ok(Format::Csv) => csv::read(&name, text, columns, harvest),
        Err(what) => {
            let place = Place { source: Arc::clone(&name), line: 1 };
            Err(ReadError::Format { place, what: what.to_owned() })
        }
    }?;
    harvest.short.extend(seen.unread(&name, &harvest.handled));
    Ok(())
}

enum Format {
    Json,
    List,
    Ldif,
    Saved,
    Csv,
}

/// The format of a file that begins like this.
fn format(head: &[u8]) -> Result<Format, &'static str> {
    if head.starts_with(b"PK") {
        return Err("this is a workbook or an archive: save the table as CSV");
    }
    if head.contains(&0) {
        return Err("this is no text: LDIF, CSV or JSON is wanted");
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
    // Comments of LDIF, with the lines that continue them; but PowerShell begins CSV with "#TYPE".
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
    // What snapd has printed on several machines looks like LDIF; a table says what is wanted instead.
    let is_ldif = !name.is_empty() && name != b"recovery" && name.iter().all(is_attribute);
    Ok(if is_ldif { Format::Ldif } else { Format::Csv })
}

#[cfg(test)]
mod tests;
