//! Text as other systems write it: everything that a person or another program may have made is read here.
//!
//! Windows begins files with a byte order mark, and its PowerShell writes UTF-16; where such files are joined, the mark is in the
//! middle. Whoever passes over that loses what stands behind it, so what can't be read for certain is an error.

use std::fs::File;
use std::io;
use std::path::Path;

use zeroize::Zeroizing;

use super::private::{read_private, read_secret};
use super::with_path;

/// U+FEFF. It is no part of the text, wherever it stands.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Why bytes are no text. Never holds any of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// They are in an older encoding, or damaged.
    #[error("is neither UTF-8 nor UTF-16 text (byte {0} does not fit): save it as UTF-8")]
    Encoding(usize),
    /// UTF-16 without a mark has zero bytes, and so has a file that UTF-16 was added to.
    #[error(
        "is not plain text, or a part of it is UTF-16, as Windows PowerShell adds with >>: save all of it as UTF-8"
    )]
    Zeros,
    /// UTF-16 where lines are read one by one.
    #[error("is UTF-16 text: save it as UTF-8")]
    Wide,
}

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The first line of a text of which there may be any number, without its byte order mark.
///
/// # Errors
/// [`NotText::Wide`] if it is UTF-16.
pub fn first_line(bytes: &[u8]) -> Result<&[u8], NotText> {
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => Ok(rest),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Err(NotText::Wide),
        _ => Ok(bytes),
    }
}

/// The text of these bytes: UTF-8 with or without a byte order mark, or UTF-16 with one. Ends of lines stay as they are.
///
/// # Errors
/// [`NotText`] if it is something else, or only partly that.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, NotText> {
    // Room for all of it from the start: growing would leave copies of a secret behind. Two bytes of UTF-16 become three at most.
    let mut text = Zeroizing::new(String::with_capacity(bytes.len().saturating_mul(2)));
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf_16(rest, u16::from_le_bytes, &mut text)?,
        [0xfe, 0xff, rest @ ..] => utf_16(rest, u16::from_be_bytes, &mut text)?,
        _ => {
            let plain = std::str::from_utf8(bytes);
            text.push_str(plain.map_err(|error| NotText::Encoding(error.valid_up_to()))?);
        }
    }
    if text.contains('\0') {
        return Err(NotText::Zeros);
    }
    text.retain(|c| c != BYTE_ORDER_MARK);
    Ok(text)
}

fn utf_16(bytes: &[u8], unit: fn([u8; 2]) -> u16, text: &mut String) -> Result<(), NotText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut read = 2;
    for c in char::decode_utf16(pairs.iter().copied().map(unit)) {
        let c = c.map_err(|_| NotText::Encoding(read))?;
        read = read.saturating_add(c.len_utf16().saturating_mul(2));
        text.push(c);
    }
    if rest.is_empty() { Ok(()) } else { Err(NotText::Encoding(read)) }
}

/// Reads a text of at most so many bytes.
///
/// # Errors
/// If it can't be read, is longer, or no text ([`NotText`]). The file is not named.
pub fn read(path: &Path, most: u64) -> io::Result<Zeroizing<String>> {
    read_from(File::open(path)?, most)
}

/// Reads a secret text of at most so many bytes, whose file must be for its owner alone.
///
/// # Errors
/// As [`read_private`], and if it is no text; the file is named.
pub fn read_private_text(path: &Path, most: u64) -> io::Result<Zeroizing<String>> {
    decode(&read_private(path, most)?).map_err(|error| with_path(path, "read", error.into()))
}

/// The same from what is open already, such as standard input.
///
/// # Errors
/// As [`read`].
pub fn read_from(from: impl io::Read, most: u64) -> io::Result<Zeroizing<String>> {
    Ok(decode(&read_secret(from, most)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        std::iter::once(0xfeff).chain(text.encode_utf16()).flat_map(bytes).collect()
    }

    #[test]
    fn a_text_is_the_same_in_each_encoding_that_other_systems_write() {
        let text = "größer = \"💾\"\r\nnext\r\n";
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf_16_of(text, u16::to_le_bytes),
            utf_16_of(text, u16::to_be_bytes),
        ] {
            assert_eq!(*decode(&bytes).unwrap(), text);
            assert_eq!(*read_from(bytes.as_slice(), 99).unwrap(), text);
        }
        // As `copy /b one+two` joins them.
        assert_eq!(*decode(b"\xef\xbb\xbfone\r\n\xef\xbb\xbftwo").unwrap(), "one\r\ntwo");
        assert_eq!(*decode(b"").unwrap(), "");
    }

    #[test]
    fn what_is_only_partly_text_is_an_error_that_says_what_to_do() {
        let added = [b"one\n".as_slice(), &utf_16_of("two", u16::to_le_bytes)[2..]].concat();
        assert_eq!(decode(&added), Err(NotText::Zeros));
        assert_eq!(decode(&utf_16_of("one", u16::to_le_bytes)[2..]), Err(NotText::Zeros));
        assert_eq!(decode(b"gr\xf6\xdfer"), Err(NotText::Encoding(2)), "Latin-1");
        assert_eq!(decode(b"\xff\xfea\0b"), Err(NotText::Encoding(4)), "half a character");
        assert_eq!(decode(b"\xff\xfea\0\0\xd8b\0"), Err(NotText::Encoding(4)), "half a pair");
        let said = read_from(b"gr\xf6".as_slice(), 99).unwrap_err();
        assert!(said.to_string().contains("save it as UTF-8"), "{said}");
        assert_eq!(
            read_from(b"four".as_slice(), 3).unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
    }
}
