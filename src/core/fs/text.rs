//! Decoding of text written by other systems. Every text file that a person or another program may
//! have written is read through this module.
//!
//! Windows starts files with a byte order mark, and PowerShell writes UTF-16. When such files are
//! concatenated, the mark ends up in the middle. A parser that overlooks this loses the text after
//! it, so any input that cannot be decoded with certainty is an error.

use std::fs::File;
use std::io;
use std::path::Path;

use zeroize::Zeroizing;

use super::private::{read_private, read_secret};
use super::utf16::ByteOrder;
use super::with_path;

/// The byte order mark (U+FEFF). It is removed from decoded text wherever it appears.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The reason why bytes are not valid text. Never contains any of the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The bytes are neither valid UTF-8 nor valid UTF-16. Holds the offset of the first invalid
    /// byte.
    #[error("is neither UTF-8 nor UTF-16 text (byte {0} does not fit): save it as UTF-8")]
    Encoding(usize),
    /// The text contains zero bytes, as does UTF-16 without a byte order mark, or a file with
    /// UTF-16 appended.
    #[error(
        "is not plain text, or a part of it is UTF-16, as Windows PowerShell adds with >>: save \
         all of it as UTF-8"
    )]
    Zeros,
    /// The input is UTF-16, which is not supported for input that is read line by line.
    #[error("is UTF-16 text: save it as UTF-8")]
    Utf16,
    /// The bytes are a certificate in DER.
    #[error(
        "is a binary certificate (.cer), and not PEM: run \
         `openssl x509 -inform der -in FILE -out cert.pem` to convert it"
    )]
    DerCertificate,
    /// The bytes are a PKCS #12 file, which contains certificates and usually their key.
    #[error(
        "is a PKCS #12 file (.pfx), and not PEM: run \
         `openssl pkcs12 -in FILE -nokeys -out cert.pem` for its certificates, and \
         `openssl pkcs12 -in FILE -nocerts -nodes -out key.pem` for its key. \
         If openssl reports an unsupported algorithm, add -legacy to both"
    )]
    Pkcs12,
    /// The bytes are a PKCS #7 bundle of certificates in DER.
    #[error(
        "is a binary bundle of certificates (.p7b), and not PEM: run \
         `openssl pkcs7 -inform der -in FILE -print_certs -out cert.pem` to convert it"
    )]
    Pkcs7,
    /// The bytes are a private key in DER.
    #[error(
        "is a binary private key, and not PEM: run \
         `openssl pkey -inform der -in FILE -out key.pem` to convert it"
    )]
    DerKey,
}

impl NotText {
    /// Recognises the binary files that certificate authorities deliver in place of PEM. Each
    /// begins with an ASN.1 sequence whose length is in the long form. Valid UTF-8 cannot begin
    /// with those two bytes, so no text is mistaken for one of these files.
    fn of_asn1(bytes: &[u8]) -> Option<Self> {
        let [0x30, length @ 0x80..=0x84, rest @ ..] = bytes else { return None };

        // The low seven bits of `length` count the length bytes that follow. After them, the first
        // element of the sequence identifies the format: a nested sequence (0x30), a version number
        // (0x02) or an object identifier (0x06).
        match rest.get(usize::from(length & 0x7f)..)? {
            [0x30, 0x81 | 0x82, ..] => Some(Self::DerCertificate),
            [0x02, 0x01, 0x03, ..] => Some(Self::Pkcs12),
            [0x02, 0x01, 0x00 | 0x01, ..] => Some(Self::DerKey),
            [0x06, ..] => Some(Self::Pkcs7),
            _ => None,
        }
    }
}

impl From<NotText> for io::Error {
    fn from(error: NotText) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Strips the byte order mark from the first line of an input that is read line by line.
pub fn first_line(bytes: &[u8]) -> Result<&[u8], NotText> {
    if ByteOrder::from_mark(bytes).is_some() {
        return Err(NotText::Utf16);
    }

    Ok(bytes.strip_prefix(&[0xef, 0xbb, 0xbf]).unwrap_or(bytes))
}

/// Decodes UTF-8 with or without a byte order mark, or UTF-16 with one. Line endings are preserved.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, NotText> {
    if let Some(binary) = NotText::of_asn1(bytes) {
        return Err(binary);
    }

    // Allocate the full capacity up front: a reallocation would leave copies of a secret in memory.
    // Two bytes of UTF-16 become at most three of UTF-8.
    let mut text = Zeroizing::new(String::with_capacity(bytes.len().saturating_mul(2)));
    match ByteOrder::from_mark(bytes) {
        Some((order, rest)) => decode_utf16_into(rest, order, &mut text)?,
        None => {
            let utf8_text = std::str::from_utf8(bytes)
                .map_err(|error| NotText::Encoding(error.valid_up_to()))?;
            text.push_str(utf8_text);
        }
    }

    if text.contains('\0') {
        return Err(NotText::Zeros);
    }

    text.retain(|c| c != BYTE_ORDER_MARK);
    Ok(text)
}

fn decode_utf16_into(bytes: &[u8], order: ByteOrder, text: &mut String) -> Result<(), NotText> {
    let (pairs, rest) = bytes.as_chunks::<2>();

    // Errors report offsets in the whole input, which begins with the two-byte byte order mark.
    let mut offset = 2;
    for c in order.decode(pairs) {
        let c = c.map_err(|_| NotText::Encoding(offset))?;
        offset = offset.saturating_add(c.len_utf16().saturating_mul(2));
        text.push(c);
    }

    if rest.is_empty() { Ok(()) } else { Err(NotText::Encoding(offset)) }
}

/// Reads a text file of at most `max_bytes` bytes.
///
/// # Errors
/// Fails if the file is unreadable, too long, or not text ([`NotText`]). The error does not name
/// the file.
pub fn read(path: &Path, max_bytes: u64) -> io::Result<Zeroizing<String>> {
    read_from(File::open(path)?, max_bytes)
}

/// Reads a secret text of at most `max_bytes` bytes from a file that must be owner-only.
pub fn read_private_text(path: &Path, max_bytes: u64) -> io::Result<Zeroizing<String>> {
    decode(&read_private(path, max_bytes)?).map_err(|error| with_path(path, "read", error.into()))
}

/// Reads a text of at most `max_bytes` bytes from an open reader, such as standard input.
pub fn read_from(input: impl io::Read, max_bytes: u64) -> io::Result<Zeroizing<String>> {
    Ok(decode(&read_secret(input, max_bytes)?)?)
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

        // Two files concatenated by `copy /b one+two`.
        assert_eq!(*decode(b"\xef\xbb\xbfone\r\n\xef\xbb\xbftwo").unwrap(), "one\r\ntwo");
        assert_eq!(*decode(b"").unwrap(), "");
    }

    #[test]
    fn partly_invalid_text_is_an_error_with_advice() {
        let added = [b"one\n".as_slice(), &utf_16_of("two", u16::to_le_bytes)[2..]].concat();
        assert_eq!(decode(&added), Err(NotText::Zeros));
        assert_eq!(decode(&utf_16_of("one", u16::to_le_bytes)[2..]), Err(NotText::Zeros));
        assert_eq!(decode(b"gr\xf6\xdfer"), Err(NotText::Encoding(2)), "Latin-1");
        assert_eq!(decode(b"\xff\xfea\0b"), Err(NotText::Encoding(4)), "half a character");
        assert_eq!(decode(b"\xff\xfea\0\0\xd8b\0"), Err(NotText::Encoding(4)), "half a pair");

        let error = read_from(b"gr\xf6".as_slice(), 99).unwrap_err();
        assert!(error.to_string().contains("save it as UTF-8"), "{error}");
        assert_eq!(
            read_from(b"four".as_slice(), 3).unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
    }
}
