//! Streaming conversion of input to UTF-8. A file of any size needs no more memory than its longest
//! record.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::rc::Rc;
use std::sync::Arc;

use holdfast_core::fs::utf16::{ByteOrder, LossyReader};
use zeroize::Zeroizing;

use super::console::SkippedLines;
use super::fields::ColumnOverrides;
use super::unread::SeenKeys;
use super::{ReadError, SourceLocation};

/// Number of bytes at the start of an import file that are inspected to detect its format.
pub(super) const HEAD_BYTES: usize = 64 * 1024;
/// Maximum size of a record (an entry, a row or an object) in an import file, in bytes. A computer
/// with all its attributes takes about 20 kB.
pub(super) const MAX_RECORD_BYTES: usize = 1024 * 1024;

/// A buffered reader of an import file's text as UTF-8, without a byte order mark. UTF-16 is
/// detected by its byte order mark, or by the zero bytes in its first two characters.
pub(super) type TextReader<'a> = BufReader<Box<dyn Read + 'a>>;

/// The section of an import file that a reader is given. Readers count its lines from 1.
pub(super) struct Input<'a> {
    pub(super) source: Arc<str>,
    pub(super) overrides: &'a ColumnOverrides,
    /// The number of the file's lines before the section.
    pub(super) offset: u64,
    pub(super) skipped: SkippedLines,
}

impl Input<'_> {
    pub(super) fn location(&self, line: u64) -> SourceLocation {
        SourceLocation::of_line(&self.source, self.offset + line)
    }

    /// Records that a line is not data.
    pub(super) fn skip(&self, line: u64) {
        self.skipped.add(self.offset + line);
    }

    pub(super) fn malformed(&self, line: u64, problem: String) -> ReadError {
        ReadError::Format { place: self.location(line), problem }
    }

    pub(super) fn unreadable(&self, error: io::Error) -> ReadError {
        ReadError::Io { name: Arc::clone(&self.source), error }
    }
}

/// Decodes text as UTF-8, falling back to Latin-1, as Excel writes in Western locales.
pub(super) fn decode(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().copied().map(char::from).collect(),
    }
}

/// Returns true for an empty line, a comment, PowerShell's `#TYPE` and Excel's `sep=`.
pub(super) fn is_blank_or_comment(line: &str) -> bool {
    let line = line.trim().trim_start_matches('"');
    line.is_empty() || line.starts_with('#') || line.starts_with("sep=")
}

/// Reads the first [`HEAD_BYTES`] of a source, or all of a shorter source.
pub(super) fn read_head(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    reader.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Opens the text of a source whose head was already read. The first read fills the buffer with
/// that head. `seen` collects the keys in the text.
pub(super) fn open<'a>(
    mut head: Vec<u8>,
    reader: impl Read + 'a,
    seen: &SeenKeys,
) -> TextReader<'a> {
    let (mark_len, order) = match (ByteOrder::from_mark(&head), head.as_slice()) {
        (Some((order, _)), _) => (2, Some(order)),
        (None, [0xef, 0xbb, 0xbf, ..]) => (3, None),
        (None, [1..=0xff, 0, 1..=0xff, 0, ..]) => (0, Some(ByteOrder::LittleEndian)),
        (None, [0, 1..=0xff, 0, 1..=0xff, ..]) => (0, Some(ByteOrder::BigEndian)),
        (None, _) => (0, None),
    };

    let bytes = Cursor::new(head.split_off(mark_len)).chain(reader);
    let text: Box<dyn Read + 'a> = match order {
        Some(order) => Box::new(LossyReader::new(bytes, order)),
        None => Box::new(bytes),
    };
    BufReader::with_capacity(HEAD_BYTES, Box::new(seen.watch(text)))
}

/// Reads the next line, without its line ending and limited to [`MAX_RECORD_BYTES`]. Returns `None`
/// at the end of the input.
pub(super) fn read_line(text: &mut impl BufRead) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    let mut line = Zeroizing::new(Vec::new());
    let limit = MAX_RECORD_BYTES as u64;
    let count = text.by_ref().take(limit).read_until(b'\n', &mut line)?;
    while line.ends_with(b"\n") || line.ends_with(b"\r") {
        line.pop();
    }

    Ok((count > 0).then_some(line))
}

/// A shared counter of the bytes read for the current record of an import file, used to limit the
/// record's size. The consumer resets it after each complete record.
#[derive(Clone, Default)]
pub(super) struct RecordSize(Rc<Cell<usize>>);

impl RecordSize {
    /// Resets the count of bytes read to zero at the start of a new import record.
    pub(super) fn reset(&self) {
        self.0.set(0);
    }

    /// Returns true if half of [`MAX_RECORD_BYTES`] has been read since the last reset.
    pub(super) fn is_half_full(&self) -> bool {
        self.0.get() > MAX_RECORD_BYTES / 2
    }
}

/// A reader that fails when a record exceeds [`MAX_RECORD_BYTES`], because parsers buffer a whole
/// record however long it is.
pub(super) struct RecordLimiter<R>(pub(super) R, pub(super) RecordSize);

impl<R: Read> Read for RecordLimiter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(reader, RecordSize(size)) = self;
        let count = reader.read(buffer)?;
        let total = size.get().saturating_add(count);
        size.set(total);

        // The margin allows for bytes that a parser has buffered beyond the end of the record.
        if total > MAX_RECORD_BYTES.saturating_add(HEAD_BYTES) {
            return Err(io::Error::other("a record is longer than 1 MiB: is a quote missing?"));
        }

        Ok(count)
    }
}
