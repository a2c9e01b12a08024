//! A line reader with a length limit, so that no file needs more memory than one line.

use std::io::{BufRead, Read as _};

use holdfast_core::fs::text::first_line;

use super::{EvidenceError, MAX_STATEMENT_BYTES};

/// A reader that yields an evidence file's lines, with a limit on their length.
pub(super) struct Lines<R> {
    reader: R,
    number: u64,
    end: u64,
}

pub(super) struct Line {
    /// The line's number in the evidence file, starting at 1.
    pub(super) number: u64,
    /// Byte offset in the evidence file just past this line, including its newline.
    pub(super) end: u64,
    text: Vec<u8>,
    complete: bool,
}

impl Line {
    /// Returns the line's bytes without the line ending, or a truncation error if the line has no
    /// newline.
    pub(super) fn complete_text(&self) -> Result<&[u8], EvidenceError> {
        if self.complete { Ok(&self.text) } else { Err(EvidenceError::TruncatedLine) }
    }

    /// Returns the line's bytes without the line ending, even if the line has no newline.
    pub(super) fn text(&self) -> &[u8] {
        &self.text
    }

    /// Returns whether the line ends with a newline.
    pub(super) const fn is_complete(&self) -> bool {
        self.complete
    }
}

impl<R: BufRead> Lines<R> {
    pub(super) const fn new(reader: R) -> Self {
        Self { reader, number: 0, end: 0 }
    }

    /// Returns the evidence file's next line, or `None` at the end. An overlong line is an error,
    /// because Holdfast never writes one.
    pub(super) fn next_line(&mut self) -> Result<Option<Line>, EvidenceError> {
        let mut text = Vec::new();
        let max_bytes = MAX_STATEMENT_BYTES;

        // Read one byte more than the limit, to detect a line that exceeds it.
        let mut bounded = (&mut self.reader).take(max_bytes.saturating_add(1));
        let length = bounded.read_until(b'\n', &mut text).map_err(EvidenceError::Read)?;
        if length == 0 {
            return Ok(None);
        }

        let length = length as u64;
        self.number = self.number.saturating_add(1);

        // The first line may start with a byte order mark, which is removed.
        if self.number == 1 {
            let line = first_line(&text).map_err(|error| EvidenceError::Read(error.into()))?;
            let bom_length = text.len().saturating_sub(line.len());
            text.drain(..bom_length);
        }

        self.end = self.end.saturating_add(length);
        let complete = text.pop_if(|last| *last == b'\n').is_some();
        if complete {
            // Accept Windows (CRLF) line endings.
            text.pop_if(|last| *last == b'\r');
        }

        if !complete && length > max_bytes {
            let error = EvidenceError::TooLarge { kind: "line of such a file", max_bytes };
            return Err(error.at_line(self.number));
        }

        Ok(Some(Line { number: self.number, end: self.end, text, complete }))
    }
}
