//! UTF-16 decoding.
//!
//! [`super::text`] decodes a whole file and rejects invalid input. [`LossyReader`] streams input of
//! any size and replaces invalid characters, so that one damaged name does not stop an import.

use std::char::DecodeUtf16Error;
use std::io::{self, Cursor, Read};

/// Number of bytes that [`LossyReader`] converts at a time.
const CHUNK_BYTES: u64 = 32 * 1024;

/// The byte order of UTF-16 text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ByteOrder {
    /// UTF-16LE, which Windows writes.
    LittleEndian,
    /// UTF-16BE.
    BigEndian,
}

impl ByteOrder {
    /// Returns the byte order and the bytes after the byte order mark, or `None` if `bytes` does
    /// not start with a UTF-16 byte order mark.
    pub const fn from_mark(bytes: &[u8]) -> Option<(Self, &[u8])> {
        match bytes {
            [0xff, 0xfe, rest @ ..] => Some((Self::LittleEndian, rest)),
            [0xfe, 0xff, rest @ ..] => Some((Self::BigEndian, rest)),
            _ => None,
        }
    }

    /// Decodes code units. Each unpaired surrogate yields an error.
    pub(super) fn decode(
        self,
        units: &[[u8; 2]],
    ) -> impl Iterator<Item = Result<char, DecodeUtf16Error>> {
        char::decode_utf16(units.iter().map(move |unit| self.code_unit(*unit)))
    }

    const fn code_unit(self, bytes: [u8; 2]) -> u16 {
        match self {
            Self::LittleEndian => u16::from_le_bytes(bytes),
            Self::BigEndian => u16::from_be_bytes(bytes),
        }
    }
}

/// A reader that converts UTF-16 to UTF-8. An unpaired surrogate becomes U+FFFD, and an odd byte at
/// the end of the input is dropped.
pub struct LossyReader<R> {
    bytes: R,
    order: ByteOrder,
    /// Input bytes of an incomplete UTF-16 character, kept until the next read.
    pending: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R> LossyReader<R> {
    /// Creates a reader that converts the UTF-16 in `bytes` to UTF-8. The caller must have removed
    /// any byte order mark.
    pub fn new(bytes: R, order: ByteOrder) -> Self {
        Self { bytes, order, pending: Vec::new(), text: Cursor::default() }
    }
}

impl<R: Read> Read for LossyReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.text.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }

            let new_bytes = self.bytes.by_ref().take(CHUNK_BYTES).read_to_end(&mut self.pending)?;
            if new_bytes == 0 && self.pending.is_empty() {
                return Ok(0);
            }

            let mut units = self.pending.as_chunks::<2>().0;
            // Hold back a high surrogate until its low surrogate arrives, unless the input ends
            // here.
            if let [complete @ .., last] = units
                && new_bytes > 0
                && matches!(self.order.code_unit(*last), 0xd800..=0xdbff)
            {
                units = complete;
            }

            let text: String = self
                .order
                .decode(units)
                .map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER))
                .collect();
            let used_bytes = units.len().saturating_mul(2);

            // Keep the bytes of an incomplete character for the next round. At the end of the
            // input, drop them.
            self.pending =
                if new_bytes > 0 { self.pending.split_off(used_bytes) } else { Vec::new() };
            self.text = Cursor::new(text.into_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], order: ByteOrder) -> String {
        io::read_to_string(LossyReader::new(bytes, order)).unwrap()
    }

    #[test]
    fn surrogate_pair_may_span_two_chunks() {
        let text = "a".repeat(usize::try_from(CHUNK_BYTES).unwrap() / 2 - 1) + "💾b";
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        assert_eq!(read(&bytes, ByteOrder::BigEndian), text);
    }

    #[test]
    fn unpaired_surrogate_is_replaced_and_odd_byte_is_dropped() {
        assert_eq!(read(b"a\0\0\xd8b\0c", ByteOrder::LittleEndian), "a\u{fffd}b");
        assert_eq!(read(b"a\0\0\xd8", ByteOrder::LittleEndian), "a\u{fffd}");
    }
}
