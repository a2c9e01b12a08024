//! Prepares text for the JSON parser.

use std::io::{self, Cursor, Read};

use crate::console::SkippedLines;

/// SQL Server splits the result of `FOR JSON` into rows of this many characters, even in the middle
/// of a value. Only rows of exactly this length are joined. A shorter row was cut off by the
/// client, and joining it could give a key the id of another object.
const ROW_LENGTH: usize = 2033;

/// A reader that removes the text between JSON documents, such as the HTTP headers that curl
/// prints, and puts quotes around numbers of 40 or more digits. Python writes a key without dashes
/// as a number, of which a JSON parser would keep only 17 digits.
pub(super) struct JsonFilter<R> {
    input: R,
    output: Cursor<Vec<u8>>,
    skipped: SkippedLines,
    line: u64,
    number: Vec<u8>,
    /// The number of open objects and lists.
    depth: u64,
    state: State,
    /// Whether every line of a document except its last must be a whole row of `FOR JSON`.
    is_in_rows: bool,
    /// The number of characters of the current line, without `padding`.
    column: usize,
    /// The number of spaces after a whole row, which are dropped if the line ends with them.
    padding: usize,
    /// The number of line breaks that were removed from the current document.
    joined: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Structure,
    String,
    /// After a backslash in a string.
    Escape,
    /// After a bracket between documents, which may also begin a message such as `[1/5]`.
    Bracket(u8),
    /// In a line that is not JSON.
    Message,
}

impl<R> JsonFilter<R> {
    /// Creates a filter for text that begins in line `line` of its file.
    pub(super) fn new(input: R, line: u64, skipped: SkippedLines, is_in_rows: bool) -> Self {
        let output = Cursor::default();
        let number = Vec::new();
        let state = State::Structure;
        Self {
            input,
            output,
            skipped,
            line,
            number,
            depth: 0,
            state,
            is_in_rows,
            column: 0,
            padding: 0,
            joined: 0,
        }
    }

    /// Passes a byte on, unless it only separates two rows of `FOR JSON`.
    fn join_rows(&mut self, byte: u8, output: &mut Vec<u8>) {
        let is_after_row = self.depth > 0 && self.column == ROW_LENGTH;
        match byte {
            b' ' if is_after_row => self.padding += 1,
            b'\n' if is_after_row => {
                self.column = 0;
                self.padding = 0;
                self.line += 1;
                self.joined += 1;
            }
            // A shorter row inside a document was cut off. Emit a zero byte to make the parser
            // fail, because it rejects that byte wherever it is.
            b'\n' if self.is_in_rows && self.depth > 0 => output.push(0),
            _ => {
                let padding = std::mem::take(&mut self.padding);
                for _ in 0..padding {
                    self.filter_byte(b' ', output);
                    self.column += 1;
                }

                self.filter_byte(byte, output);

                // Bytes of the form 10xxxxxx continue a UTF-8 character, and do not count as a
                // column.
                let is_character = byte & 0xc0 != 0x80;
                self.column =
                    if byte == b'\n' { 0 } else { self.column + usize::from(is_character) };
            }
        }

        // Restore the removed line breaks after the document, so that later line numbers are
        // correct.
        if self.depth == 0 {
            output.extend(std::iter::repeat_n(b'\n', self.joined));
            self.joined = 0;
        }
    }

    fn end_number(&mut self, output: &mut Vec<u8>) {
        let is_key = self.number.len() >= 40 && self.number.iter().all(u8::is_ascii_digit);
        let quote: &[u8] = if is_key { b"\"" } else { b"" };
        output.extend_from_slice(quote);
        output.append(&mut self.number);
        output.extend_from_slice(quote);
    }

    fn filter_byte(&mut self, byte: u8, output: &mut Vec<u8>) {
        if let State::Bracket(bracket) = self.state {
            if !byte.is_ascii_whitespace() && !b"{}[]\"".contains(&byte) {
                return self.begin_message();
            }
            output.push(bracket);
            self.depth = 1;
            self.state = State::Structure;
        }

        match (self.state, byte) {
            (State::Message, b'\n') | (State::String, b'"') => self.state = State::Structure,
            (State::Message, _) => return,
            (State::String, b'\\') => self.state = State::Escape,
            (State::String | State::Escape, _) => self.state = State::String,
            (_, b'{' | b'[') if self.depth == 0 => {
                self.state = State::Bracket(byte);
                return;
            }
            (_, _) if self.depth == 0 && !byte.is_ascii_whitespace() => {
                return self.begin_message();
            }
            (_, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E') => {
                self.number.push(byte);
                return;
            }
            (_, b'"') => self.state = State::String,
            (_, b'{' | b'[') => self.depth += 1,
            (_, b'}' | b']') => self.depth -= 1,
            _ => {}
        }

        self.end_number(output);
        self.line += u64::from(byte == b'\n');
        output.push(byte);
    }

    fn begin_message(&mut self) {
        self.state = State::Message;
        self.skipped.add(self.line);
    }
}

impl<R: Read> Read for JsonFilter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.output.read(buffer)?;
            if length > 0 || buffer.is_empty() {
                return Ok(length);
            }

            let mut bytes = [0; 4096];
            let count = self.input.read(&mut bytes)?;
            // Text ends with a line feed, so no number is pending.
            if count == 0 {
                return Ok(0);
            }

            let mut output = Vec::with_capacity(bytes.len());
            for byte in bytes.into_iter().take(count) {
                self.join_rows(byte, &mut output);
            }
            self.output = Cursor::new(output);
        }
    }
}
