//! Reader for delimited text tables, separated by commas, semicolons, tabs or vertical bars.

use std::io::{self, BufRead as _};
use std::sync::Arc;

use csv::{ByteRecord, ReaderBuilder};
use zeroize::Zeroizing;

use super::table::{ColumnOverrides, TableImporter};
use super::text::{RecordLimiter, RecordSize, TextReader};
use super::{ImportResult, ReadError, Row, SourceLocation};

/// Reads all rows of a delimited text file, and adds their keys and computers to the import result.
pub(super) fn read(
    source: &Arc<str>,
    mut text: TextReader<'_>,
    overrides: &ColumnOverrides,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    let location = |line| SourceLocation { source: Arc::clone(source), line };
    let failed = |error| ReadError::Io { name: Arc::clone(source), error };
    let Header { skipped, delimiter, is_crlf } = skip_to_header(&mut text).map_err(failed)?;
    let meter = RecordSize::default();
    let mut rows = ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(RecordLimiter(text, meter.clone()));
    let (mut table, mut record) =
        (TableImporter::new(Arc::clone(source), overrides), ByteRecord::new());
    let mut is_header = true;
    while rows.read_byte_record(&mut record).map_err(|error| failed(error.into()))? {
        meter.reset();
        // The parser counts a line after reading its last byte. With "\r\n" line endings, it reads
        // that byte as part of the next record.
        let late = u64::from(is_crlf && !is_header);
        let line = record.position().map_or(0, csv::Position::line).saturating_add(skipped + late);
        let cells: Vec<_> = record.iter().map(|cell| Zeroizing::new(decode_cell(cell))).collect();
        if is_header {
            let names: Vec<&str> = cells.iter().map(|cell| cell.as_str()).collect();
            table
                .set_header(&names)
                .map_err(|what| ReadError::Format { place: location(line), what })?;
            is_header = false;
        } else if !is_sqlcmd_decoration(&cells) {
            let cells = cells.into_iter().map(Some).collect();
            table.add_row(&Row { location: location(line), cells }, results);
        }
    }
    table.finish(results);
    Ok(())
}

/// The position, delimiter and line ending of a CSV file's header line, which holds the column
/// names.
struct Header {
    /// Number of comment or blank lines before the CSV header line.
    skipped: u64,
    delimiter: u8,
    /// True if the CSV header line ends with CRLF.
    is_crlf: bool,
}

/// Skips the lines before the header (PowerShell's `#TYPE ...`, Excel's `sep=;`), and detects the
/// delimiter and the line ending.
fn skip_to_header(text: &mut TextReader<'_>) -> io::Result<Header> {
    let mut skipped = 0;
    loop {
        let head = text.fill_buf()?;
        let end = head.iter().position(|byte| *byte == b'\n').map_or(head.len(), |end| end + 1);
        let line = head.get(..end).unwrap_or_default();
        let plain = line.trim_ascii().strip_prefix(b"\"").unwrap_or(line.trim_ascii());
        if line.is_empty()
            || !(plain.is_empty() || plain.starts_with(b"#") || plain.starts_with(b"sep="))
        {
            let mut counts = [(0_usize, b','), (0, b';'), (0, b'\t'), (0, b'|')];
            let mut is_quoted = false;
            for byte in line {
                is_quoted ^= *byte == b'"';
                for (count, separator) in &mut counts {
                    *count = count.saturating_add(usize::from(byte == separator && !is_quoted));
                }
            }
            // Choose the most frequent separator, or the first one if there is a tie.
            let best = counts.iter().rev().max_by_key(|(count, _)| count);
            let delimiter = best.map_or(b',', |(_, separator)| *separator);
            return Ok(Header { skipped, delimiter, is_crlf: line.ends_with(b"\r\n") });
        }
        text.consume(end);
        skipped = skipped.saturating_add(1);
    }
}

/// Returns true for the decoration that sqlcmd adds: a line of dashes below the header, and the row
/// count.
fn is_sqlcmd_decoration(cells: &[Zeroizing<String>]) -> bool {
    cells.iter().all(|cell| cell.trim().bytes().all(|byte| byte == b'-'))
        || matches!(cells, [cell] if cell.starts_with('(') && cell.ends_with(')'))
}

/// Decodes a cell as UTF-8, falling back to Latin-1, as Excel writes in Western locales.
fn decode_cell(cell: &[u8]) -> String {
    std::str::from_utf8(cell)
        .map_or_else(|_| cell.iter().copied().map(char::from).collect(), str::to_owned)
}
