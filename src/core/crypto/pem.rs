//! PEM files (RFC 7468) without tolerance: text around blocks is passed over, a block never is.
//!
//! Readers of PEM take a BEGIN that they don't know for text, and with it all that follows. A CA that is lost so shuts out everybody
//! who has a certificate of it, and nobody is told.

use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use zeroize::Zeroizing;

use super::Secret;
use crate::fs::text::{self, NotText};

/// A block that holds a certificate.
pub const CERTIFICATE: &str = "CERTIFICATE";
/// A block that holds a private key in PKCS #8.
pub(crate) const PRIVATE_KEY: &str = "PRIVATE KEY";

/// Why a PEM file can't be used. Never holds any of its text but the name of a block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PemFault {
    /// It is no text.
    #[error("{0}")]
    NotText(#[from] NotText),
    /// A line looks like the begin or the end of a block, and is none.
    #[error(
        "line {0} is damaged: the begin and the end of a block are lines of their own, with five dashes on each side"
    )]
    Marker(usize),
    /// A block has no end, or that of another one.
    #[error("the block that begins in line {0} has no end: a part of the file is missing")]
    NoEnd(usize),
    /// The end of a block that has not begun.
    #[error("line {0} ends a block that has not begun: a part of the file is missing")]
    NoBegin(usize),
    /// A block of another kind.
    #[error("the block that begins in line {line} is a {found}, where {wanted} is wanted")]
    Kind {
        /// Where it begins.
        line: usize,
        /// What it calls itself.
        found: String,
        /// What may stand here.
        wanted: String,
    },
    /// The content of a block is damaged.
    #[error("the block that begins in line {0} is damaged: it is not base64, or a part is missing")]
    Content(usize),
    /// There is no private key, or there are several.
    #[error("it holds {0} private keys (BEGIN PRIVATE KEY), not one")]
    Keys(usize),
}

/// The one private key of a file, in DER. Certificates may stand beside it.
///
/// # Errors
/// If there is another number of them, or a block is of another kind or not whole.
pub(crate) fn read_private_key(bytes: &[u8]) -> Result<Secret, PemFault> {
    let keys = read::<PrivatePkcs8KeyDer<'_>>(bytes, &[PRIVATE_KEY, CERTIFICATE])?;
    match keys.as_slice() {
        [key] => Ok(Secret::new(key.secret_pkcs8_der().to_vec())),
        others => Err(PemFault::Keys(others.len())),
    }
}

/// The one private key of a file, in any form that certificate authorities hand out.
///
/// # Errors
/// As [`read_private_key`].
pub(crate) fn read_any_private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemFault> {
    let forms = [PRIVATE_KEY, "EC PRIVATE KEY", "RSA PRIVATE KEY", "EC PARAMETERS", CERTIFICATE];
    let mut keys = read::<PrivateKeyDer<'_>>(bytes, &forms)?;
    match (keys.pop(), keys.len()) {
        (Some(key), 0) => Ok(key),
        (key, others) => Err(PemFault::Keys(others.saturating_add(key.iter().count()))),
    }
}

/// What the blocks of one kind hold, in their order. Blocks of the kinds `may_hold` are all that may be there.
///
/// # Errors
/// If a block is of another kind, or not whole.
pub fn read<T: PemObject>(bytes: &[u8], may_hold: &[&str]) -> Result<Vec<T>, PemFault> {
    let text = match text::decode(bytes) {
        // Text around blocks may be in an older encoding, such as the names that `openssl pkcs12` writes; blocks are ASCII.
        Err(NotText::Encoding(_)) if !bytes.contains(&0) => {
            let mut text = Zeroizing::new(String::with_capacity(bytes.len().saturating_mul(2)));
            text.extend(bytes.iter().copied().map(char::from));
            text
        }
        decoded => decoded?,
    };
    let begins = blocks(&text, may_hold)?;
    // One object for each block, so that the one that is damaged can be named.
    begins
        .into_iter()
        .filter_map(|(line, block)| {
            let mut found = T::pem_slice_iter(block.as_bytes());
            Some(found.next()?.map_err(|_| PemFault::Content(line)))
        })
        .collect()
}

/// The blocks with the lines that they begin in, from 1.
fn blocks<'a>(text: &'a str, may_hold: &[&str]) -> Result<Vec<(usize, &'a str)>, PemFault> {
    let mut blocks = Vec::new();
    // Line, place and name of the one that has not ended.
    let mut open: Option<(usize, usize, &str)> = None;
    let mut place = 0_usize;
    for (number, whole) in (1..).zip(text.split_inclusive('\n')) {
        let line = whole.trim_end();
        let end = place.saturating_add(line.len());
        match (marker(line), open) {
            (Some(Marker::Begin(name)), None) => {
                if !may_hold.contains(&name) {
                    let (found, wanted) = (name.to_owned(), may_hold.join(" or "));
                    return Err(PemFault::Kind { line: number, found, wanted });
                }
                open = Some((number, place, name));
            }
            (Some(Marker::End(name)), Some((line, begin, begun))) if name == begun => {
                blocks.push((line, text.get(begin..end).unwrap_or_default()));
                open = None;
            }
            (Some(Marker::Begin(_) | Marker::End(_)), Some((line, ..))) => {
                return Err(PemFault::NoEnd(line));
            }
            (Some(Marker::End(_)), None) => return Err(PemFault::NoBegin(number)),
            (Some(Marker::Damaged), _) => return Err(PemFault::Marker(number)),
            (None, _) => {}
        }
        place = place.saturating_add(whole.len());
    }
    match open {
        Some((line, ..)) => Err(PemFault::NoEnd(line)),
        None => Ok(blocks),
    }
}

enum Marker<'a> {
    Begin(&'a str),
    End(&'a str),
    Damaged,
}

fn marker(line: &str) -> Option<Marker<'_>> {
    let name = |begin: &str| {
        let name = line.strip_prefix(begin)?.strip_suffix("-----")?;
        (!name.contains('-')).then_some(name)
    };
    if let Some(name) = name("-----BEGIN ") {
        return Some(Marker::Begin(name));
    }
    if let Some(name) = name("-----END ") {
        return Some(Marker::End(name));
    }
    // Indented, joined to the line before, or with dashes that were lost or made typographic.
    let like = ["--BEGIN ", "--END ", "BEGIN CERTIFICATE", "END CERTIFICATE"];
    like.iter().any(|like| line.contains(like)).then_some(Marker::Damaged)
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::CertificateDer;

    use super::*;

    const ONE: &str = "-----BEGIN CERTIFICATE-----\nMAUCAwEA\nAQ==\n-----END CERTIFICATE-----\n";
    const TWO: &str = "-----BEGIN CERTIFICATE-----\nMAUCAwEAAg==\n-----END CERTIFICATE-----\n";

    fn certificates(bytes: impl AsRef<[u8]>) -> Result<usize, PemFault> {
        read::<CertificateDer<'_>>(bytes.as_ref(), &[CERTIFICATE]).map(|found| found.len())
    }

    #[test]
    fn every_block_is_read_whatever_stands_around_it_and_whoever_wrote_it() {
        let both = format!("The old one:\n{ONE}\nsubject=CN = The END - new\n{TWO}");
        assert_eq!(certificates(&both), Ok(2));
        let windows = both.replace('\n', "\r\n");
        assert_eq!(certificates(format!("\u{feff}{windows}")), Ok(2));
        assert_eq!(certificates(format!("\u{feff}{ONE}\u{feff}{TWO}")), Ok(2));
        let wide = std::iter::once(0xfeff).chain(windows.encode_utf16());
        assert_eq!(certificates(wide.flat_map(u16::to_le_bytes).collect::<Vec<_>>()), Ok(2));
        let named = [b"friendlyName: Z\xfcrich\n", ONE.as_bytes()].concat();
        assert_eq!(certificates(named), Ok(1), "as openssl pkcs12 -nokeys writes it");
        assert_eq!(certificates("no block"), Ok(0));
        let key = "-----BEGIN PRIVATE KEY-----\nMAUCAwEAAQ==\n-----END PRIVATE KEY-----\n";
        let pair = format!("{key}{ONE}");
        assert_eq!(read_private_key(pair.as_bytes()).unwrap().expose_secret().len(), 7);
        assert_eq!(read_private_key(ONE.as_bytes()).unwrap_err(), PemFault::Keys(0));
        assert_eq!(
            read_private_key([key, key].concat().as_bytes()).unwrap_err(),
            PemFault::Keys(2)
        );
        let kind = PemFault::Kind {
            line: 1,
            found: PRIVATE_KEY.to_owned(),
            wanted: CERTIFICATE.to_owned(),
        };
        assert_eq!(certificates(&pair), Err(kind), "a CA's private key is not for everybody");
    }

    #[test]
    fn a_block_that_is_not_whole_or_of_another_kind_is_an_error_and_never_passed_over() {
        let trusted = TWO.replace("CERTIFICATE", "TRUSTED CERTIFICATE");
        let joined = format!("{}{TWO}", ONE.trim_end());
        for (text, fault) in [
            (joined, PemFault::Marker(4)),
            (format!("{ONE}  {TWO}"), PemFault::Marker(5)),
            (format!("{ONE}{}", &TWO[1..]), PemFault::Marker(5)),
            (format!("{ONE}{}", TWO.replacen("-----", "—", 2)), PemFault::Marker(5)),
            (format!("{ONE}{}", &TWO[..40]), PemFault::NoEnd(5)),
            (format!("{}{TWO}", &ONE[..40]), PemFault::Marker(3)),
            (format!("{}\n{TWO}", &ONE[..40]), PemFault::NoEnd(1)),
            (format!("{ONE}{}", &TWO[28..]), PemFault::NoBegin(6)),
            (format!("{ONE}{}", TWO.replace("MAUC", "MA*C")), PemFault::Content(5)),
        ] {
            assert_eq!(certificates(&text), Err(fault), "{text}");
        }
        let kind = certificates(format!("{ONE}{trusted}")).unwrap_err().to_string();
        assert!(kind.contains("line 5 is a TRUSTED CERTIFICATE"), "{kind}");
        let added: Vec<u8> = TWO.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let added = certificates([ONE.as_bytes(), &added].concat());
        assert_eq!(added, Err(PemFault::NotText(NotText::Zeros)), "as PowerShell's >> does");
    }
}
