//! Reader for PowerShell's `Format-List`, its default output for objects with many properties: one
//! property per line, with empty lines between objects.

use std::sync::Arc;

use zeroize::Zeroizing;

use super::table::{ColumnOverrides, TableImporter};
use super::text::{self, TextReader};
use super::{ImportResult, ReadError, Row, SourceLocation};

/// Returns true if a line is a property in PowerShell's `Format-List` output: a name, spaces, a
/// colon and the value.
pub(super) fn is_property(line: &[u8]) -> bool {
    let mut parts = line.splitn(2, |byte| *byte == b':');
    let (name, value) = (parts.next().unwrap_or_default(), parts.next());
    name.ends_with(b" ")
        && !name.trim_ascii().is_empty()
        && name
            .trim_ascii_end()
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        && value.is_some_and(|value| value.is_empty() || value.starts_with(b" "))
}

/// Reads all objects of a file with PowerShell's `Format-List` output into the import result, each
/// as a table row.
pub(super) fn read(
    source: &Arc<str>,
    mut text: TextReader<'_>,
    overrides: &ColumnOverrides,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    let mut table = TableImporter::new(Arc::clone(source), overrides);
    let (mut names, mut cells): (Vec<String>, Vec<Zeroizing<String>>) = Default::default();
    for number in 1.. {
        let line = text::line(&mut text);
        let line = line.map_err(|error| ReadError::Io { name: Arc::clone(source), error })?;
        let words =
            line.as_ref().map(|line| Zeroizing::new(String::from_utf8_lossy(line).into_owned()));
        match words.as_ref().map(|words| words.trim()) {
            Some(part) if !part.is_empty() => {
                if line.is_some_and(|line| is_property(&line)) {
                    let (name, value) = part.split_once(':').unwrap_or((part, ""));
                    names.push(name.trim().to_owned());
                    cells.push(Zeroizing::new(value.trim().to_owned()));
                } else if let Some(last) = cells.last_mut() {
                    // A value that is wider than the console window continues on the next line.
                    last.push_str(part);
                }
            }
            end => {
                if !names.is_empty() {
                    let location = SourceLocation { source: Arc::clone(source), line: number };
                    let heads: Vec<&str> = names.iter().map(String::as_str).collect();
                    let head = table.set_header(&heads);
                    head.map_err(|what| ReadError::Format { place: location.clone(), what })?;
                    let cells = std::mem::take(&mut cells).into_iter().map(Some).collect();
                    table.add_row(&Row { location, cells }, results);
                    names.clear();
                }
                if end.is_none() {
                    break;
                }
            }
        }
    }
    table.finish(results);
    Ok(())
}
