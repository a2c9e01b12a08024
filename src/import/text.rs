//! From bytes to UTF-8, in pieces: a file of any size needs no more memory than its longest record.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::rc::Rc;

use zeroize::Zeroizing;

use super::unread::Seen;

/// What is looked at to recognise a file, in bytes.
pub(super) const HEAD_BYTES: usize = 64 * 1024;
/// Longest record (an entry, a row, an object), in bytes. A computer with all its attributes has some 20 kB.
pub(super) const RECORD_BYTES: usize = 1024 * 1024;

/// Text of a source as UTF-8, without a byte order mark. UTF-16 is known by its mark, or by the zeros in its first two characters.
pub(super) type Text<'a> = BufReader<Box<dyn Read + 'a>>;

/// The first [`HEAD_BYTES`] of a source, or all of a shorter one.
pub(super) fn head(reader: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    reader.take(u64::try_from(HEAD_BYTES).unwrap_or(u64::MAX)).read_to_end(&mut head)?;
    Ok(head)
}

/// Opens the text of a source, whose [`head`] was read. That is in the buffer at once. `seen` collects the keys in the text.
pub(super) fn open<'a>(mut head: Vec<u8>, reader: impl Read + 'a, seen: &Seen) -> Text<'a> {
    let (mark, unit): (usize, Option<Unit>) = match head.as_slice() {
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
        [1..=0xff, 0, 1..=0xff, 0, ..] => (0, Some(u16::from_le_bytes)),
        [0, 1..=0xff, 0, 1..=0xff, ..] => (0, Some(u16::from_be_bytes)),
        _ => (0, None),
    };
    let bytes = Cursor::new(head.split_off(mark)).chain(reader);
    let text: Box<dyn Read + 'a> = match unit {
        Some(unit) => Box::new(Utf16 { bytes, unit, left: Vec::new(), text: Cursor::default() }),
        None => Box::new(bytes),
    };
    BufReader::with_capacity(HEAD_BYTES, Box::new(seen.watch(text)))
}

type Unit = fn([u8; 2]) -> u16;

/// UTF-16 that is read as UTF-8.
struct Utf16<R> {
    bytes: R,
    unit: Unit,
    /// Bytes of a character that isn't complete yet.
    left: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.text.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let more = self.bytes.by_ref().take(32 * 1024).read_to_end(&mut self.left)?;
            if more == 0 && self.left.is_empty() {
                return Ok(0);
            }
            let mut units: Vec<u16> =
                self.left.as_chunks().0.iter().map(|pair| (self.unit)(*pair)).collect();
            // The first half of a pair waits for the other one, unless the text ends here.
            let is_half = matches!(units.last(), Some(0xd800..=0xdbff)) && more > 0;
            if is_half {
                units.pop();
            }
            let used = units.len().saturating_mul(2);
            self.left = if more > 0 { self.left.split_off(used) } else { Vec::new() };
            let text: String = char::decode_utf16(units)
                .map(|unit| unit.unwrap_or(char::REPLACEMENT_CHARACTER))
                .collect();
            self.text = Cursor::new(text.into_bytes());
        }
    }
}

/// The next line without its end, or at most [`RECORD_BYTES`] of it; `None` after the last one.
pub(super) fn line(text: &mut impl BufRead) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    let mut line = Zeroizing::new(Vec::new());
    let most = u64::try_from(RECORD_BYTES).unwrap_or(u64::MAX);
    let read = text.by_ref().take(most).read_until(b'\n', &mut line)?;
    while line.ends_with(b"\n") || line.ends_with(b"\r") {
        line.pop();
    }
    Ok((read > 0).then_some(line))
}

/// How much of a record was read. Whoever has a whole record sets it back.
#[derive(Clone, Default)]
pub(super) struct Meter(Rc<Cell<usize>>);

impl Meter {
    /// A new record begins.
    pub(super) fn reset(&self) {
        self.0.set(0);
    }
}

/// A reader that fails in a record of more than [`RECORD_BYTES`]: parsers keep a record in memory, however long it is.
pub(super) struct Metered<R>(pub(super) R, pub(super) Meter);

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        let all = self.1.0.get().saturating_add(read);
        self.1.0.set(all);
        if all > RECORD_BYTES.saturating_add(HEAD_BYTES) {
            return Err(io::Error::other("a record is longer than 1 MiB: is a quote missing?"));
        }
        Ok(read)
    }
}
