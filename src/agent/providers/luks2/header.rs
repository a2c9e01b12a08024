//! Probes the first bytes of a device or file for a LUKS2 header, a file system or something else.
//!
//! cryptsetup's JSON contains everything about a LUKS2 volume except its UUID and labels. These are
//! in the binary header (LUKS2 On-Disk Format Specification, section 2.1), which has two copies,
//! each with a checksum.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use sha2::{Digest as _, Sha256};

use super::bitlocker;
use super::ext::{FileSystem, SUPERBLOCK_BYTES, SUPERBLOCK_OFFSET};

const FIRST_MAGIC: &[u8] = b"LUKS\xba\xbe";
const SECOND_MAGIC: &[u8] = b"SKUL\xba\xbe";
/// The valid sizes of one LUKS2 header copy, in bytes. The second copy immediately follows the
/// first.
const HEADER_BYTES: [u64; 9] =
    [0x4000, 0x8000, 0x1_0000, 0x2_0000, 0x4_0000, 0x8_0000, 0x10_0000, 0x20_0000, 0x40_0000];
/// Size of the binary part of a LUKS2 header, in bytes.
const BINARY_BYTES: usize = 4096;

// The byte ranges of the binary LUKS2 header's fields, which are named as in the specification.
const HDR_SIZE: Range<usize> = 8..16;
const SEQID: Range<usize> = 16..24;
const LABEL: Range<usize> = 24..72;
const CSUM_ALG: Range<usize> = 72..104;
const UUID: Range<usize> = 168..208;
const SUBSYSTEM: Range<usize> = 208..256;
const CSUM: Range<usize> = 448..512;
/// The part of [`CSUM`] that a SHA-256 checksum occupies.
const CSUM_SHA256: Range<usize> = CSUM.start..CSUM.start + 32;

/// The fields of the binary LUKS2 header that are not in its JSON metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) uuid: String,
    pub(super) label: String,
    pub(super) subsystem: String,
    sequence: u64,
}

/// The fields of a LUKS1 header (LUKS1 On-Disk Format Specification, section 2.1).
#[derive(Debug)]
pub(super) struct Luks1Header {
    pub(super) uuid: String,
    /// The cipher and its mode, such as `aes-xts-plain64`.
    pub(super) cipher: String,
    pub(super) key_bytes: Option<u32>,
    pub(super) slots: Vec<Luks1Slot>,
}

/// A key slot of a LUKS1 header that is in use.
#[derive(Debug)]
pub(super) struct Luks1Slot {
    pub(super) number: u8,
    /// A hash that covers the slot's salt.
    pub(super) hash: [u8; 32],
}

impl Luks1Header {
    /// The first bytes of a key slot that is in use.
    const ACTIVE_SLOT: [u8; 4] = [0x00, 0xac, 0x71, 0xf3];

    fn decode(header: &[u8]) -> Self {
        let read_text_field = |offset: usize, length: usize| {
            text_at(header, offset..offset + length).unwrap_or_default()
        };

        // A LUKS1 header has eight key slots of 48 bytes each, starting at offset 208.
        let slots = (0..8)
            .zip(header.get(208..).unwrap_or_default().chunks(48))
            .filter(|(_, slot)| slot.starts_with(&Self::ACTIVE_SLOT))
            .map(|(number, slot)| Luks1Slot { number, hash: Sha256::digest(slot).into() })
            .collect();

        Self {
            uuid: read_text_field(168, 40),
            cipher: format!("{}-{}", read_text_field(8, 32), read_text_field(40, 32)),
            key_bytes: bytes_at(header, 108).map(u32::from_be_bytes),
            slots,
        }
    }
}

/// The content type of a device or file.
#[derive(Debug)]
pub(super) enum Content {
    Luks2(Header),
    /// The device starts with the LUKS magic number, but has no intact copy of a LUKS2 header.
    DamagedLuks2,
    Luks1(Luks1Header),
    BitLocker {
        /// True if the volume is completely encrypted, and has no clear key.
        is_protected: bool,
    },
    Ext(FileSystem),
    Other,
}

/// Determines the content type of a device or file.
pub(super) fn probe(file: &File) -> io::Result<Content> {
    let start = read(file, 0, BINARY_BYTES)?;
    match (start.get(..6), bytes_at::<2>(&start, 6).map(u16::from_be_bytes)) {
        (Some(FIRST_MAGIC), Some(1)) => return Ok(Content::Luks1(Luks1Header::decode(&start))),
        (Some(FIRST_MAGIC), _) => {
            return Ok(read_intact_header(file)?.map_or(Content::DamagedLuks2, Content::Luks2));
        }
        _ => {}
    }

    if start.get(3..11) == Some(bitlocker::MAGIC) {
        return Ok(Content::BitLocker { is_protected: has_bitlocker_protection(file, &start)? });
    }

    let superblock = read(file, SUPERBLOCK_OFFSET, SUPERBLOCK_BYTES)?;
    if let Some(file_system) = FileSystem::read(&superblock) {
        return Ok(Content::Ext(file_system));
    }

    // The second header copy is searched for last. A file system that replaced a LUKS2 volume may
    // still contain the old second copy, and must be recognised as a file system.
    Ok(read_intact_header(file)?.map_or(Content::Other, Content::Luks2))
}

fn has_bitlocker_protection(file: &File, first_sector: &[u8]) -> io::Result<bool> {
    let Some(offset) = bitlocker::metadata_offset(first_sector) else { return Ok(false) };
    Ok(bitlocker::is_protected(&read(file, offset, bitlocker::METADATA_BYTES)?) == Some(true))
}

/// Returns the UUID in the first sector if a LUKS2 header starts there, even if the rest of the
/// header is damaged.
pub(super) fn first_uuid(file: &File) -> io::Result<Option<String>> {
    let sector = read(file, 0, 512)?;
    Ok(if sector.starts_with(FIRST_MAGIC) { text_at(&sector, UUID) } else { None })
}

/// Returns the newest LUKS2 header copy with a valid checksum; `None` if there is none.
fn read_intact_header(file: &File) -> io::Result<Option<Header>> {
    let mut newest = read_copy(file, 0, FIRST_MAGIC)?;
    for offset in HEADER_BYTES {
        let Some(second_copy) = read_copy(file, offset, SECOND_MAGIC)? else { continue };
        if newest.as_ref().is_none_or(|header| header.sequence < second_copy.sequence) {
            newest = Some(second_copy);
        }
    }

    Ok(newest)
}

fn read_copy(file: &File, offset: u64, magic: &[u8]) -> io::Result<Option<Header>> {
    let binary = read(file, offset, BINARY_BYTES)?;
    let Some(bytes) = bytes_at::<8>(&binary, HDR_SIZE.start).map(u64::from_be_bytes) else {
        return Ok(None);
    };

    // The second copy directly follows the first, so its offset must equal its declared size.
    let has_valid_size = HEADER_BYTES.contains(&bytes) && (offset == 0 || offset == bytes);
    if !has_valid_size || !binary.starts_with(magic) {
        return Ok(None);
    }

    let Ok(length) = usize::try_from(bytes) else { return Ok(None) };
    let copy = read(file, offset, length)?;
    Ok(decode(copy, bytes))
}

/// Decodes one copy of a LUKS2 header. Returns `None` if it is incomplete or its checksum is wrong.
fn decode(mut copy: Vec<u8>, bytes: u64) -> Option<Header> {
    if copy.len() as u64 != bytes || text_at(&copy, CSUM_ALG)? != "sha256" {
        return None;
    }

    // The checksum is computed over the whole copy, with the checksum field set to zero.
    let stored_sum = copy.get(CSUM_SHA256)?.to_vec();
    copy.get_mut(CSUM)?.fill(0);
    if Sha256::digest(&copy).as_slice() != stored_sum {
        return None;
    }

    Some(Header {
        uuid: text_at(&copy, UUID)?,
        // An unreadable label is no error, because it is free text that the agent only compares.
        label: text_at(&copy, LABEL).unwrap_or_default(),
        subsystem: text_at(&copy, SUBSYSTEM)?,
        sequence: bytes_at::<8>(&copy, SEQID.start).map(u64::from_be_bytes)?,
    })
}

/// Returns the header with `json` in both copies. Returns `None` if the JSON does not fit or the
/// header is incomplete.
pub(super) fn with_json(mut header: Vec<u8>, json: &str) -> Option<Vec<u8>> {
    let bytes = usize::try_from(u64::from_be_bytes(bytes_at(&header, HDR_SIZE.start)?)).ok()?;
    let area = bytes.checked_sub(BINARY_BYTES)?;
    let mut text = json.as_bytes().to_vec();
    // The JSON must be followed by at least one zero byte.
    if text.len() >= area {
        return None;
    }
    text.resize(area, 0);

    let sequence = u64::from_be_bytes(bytes_at(&header, SEQID.start)?).checked_add(2)?;

    // Each copy receives the new sequence number, the JSON and then a new checksum, which is
    // computed with the checksum field set to zero.
    for offset in [0, bytes] {
        let copy = header.get_mut(offset..offset.checked_add(bytes)?)?;
        copy.get_mut(SEQID)?.copy_from_slice(&sequence.to_be_bytes());
        copy.get_mut(BINARY_BYTES..)?.copy_from_slice(&text);
        copy.get_mut(CSUM)?.fill(0);
        let sum = Sha256::digest(&*copy);
        copy.get_mut(CSUM_SHA256)?.copy_from_slice(&sum);
    }

    Some(header)
}

/// Reads `bytes` bytes at `offset`, or fewer at the end of the file.
pub(super) fn read(file: &File, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; bytes];
    let mut filled_bytes = 0_usize;
    while let Some(rest) = buffer.get_mut(filled_bytes..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, offset.saturating_add(filled_bytes as u64)) {
            Ok(0) => break,
            Ok(read_bytes) => filled_bytes = filled_bytes.saturating_add(read_bytes),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }

    buffer.truncate(filled_bytes);
    Ok(buffer)
}

/// Returns the `N` bytes at `offset`.
pub(super) fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..offset.checked_add(N)?)?.try_into().ok()
}

/// Reads a string that ends at the first zero byte or at the end of its field.
fn text_at(bytes: &[u8], range: Range<usize>) -> Option<String> {
    let field = bytes.get(range)?.split(|byte| *byte == 0).next()?;
    String::from_utf8(field.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Builds a header copy of the smallest size.
    fn copy(magic: &[u8], sequence: u64, subsystem: &str) -> Vec<u8> {
        let mut copy = vec![0; 0x4000];
        copy[..6].copy_from_slice(magic);
        copy[6..8].copy_from_slice(&2_u16.to_be_bytes());
        copy[8..16].copy_from_slice(&0x4000_u64.to_be_bytes());
        copy[16..24].copy_from_slice(&sequence.to_be_bytes());
        copy[72..78].copy_from_slice(b"sha256");
        copy[168..204].copy_from_slice(b"11111111-2222-3333-4444-555555555555");
        copy[208..208 + subsystem.len()].copy_from_slice(subsystem.as_bytes());

        let sum = Sha256::digest(&copy);
        copy[448..480].copy_from_slice(&sum);
        copy
    }

    fn file(parts: &[&[u8]]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        parts.iter().for_each(|part| file.write_all(part).unwrap());
        file
    }

    #[test]
    fn newest_intact_header_copy_is_used() {
        let first = copy(FIRST_MAGIC, 4, "old");
        let second = copy(SECOND_MAGIC, 5, "new");

        let Content::Luks2(header) = probe(&file(&[&first, &second])).unwrap() else { panic!() };
        assert_eq!(header.subsystem, "new");
        assert_eq!(header.uuid, "11111111-2222-3333-4444-555555555555");

        let mut damaged = first.clone();
        damaged[5000] = 1;
        let Content::Luks2(header) = probe(&file(&[&damaged, &second])).unwrap() else { panic!() };
        assert_eq!(header.subsystem, "new");

        let Content::Luks2(header) = probe(&file(&[&first, &damaged])).unwrap() else { panic!() };
        assert_eq!(header.subsystem, "old");

        let overwritten = vec![0; 0x4000];
        assert!(matches!(probe(&file(&[&overwritten, &second])).unwrap(), Content::Luks2(_)));
    }

    #[test]
    fn truncated_or_corrupt_header_is_reported_as_damaged() {
        let mut damaged = copy(FIRST_MAGIC, 4, "");
        damaged[5000] = 1;
        assert!(matches!(probe(&file(&[&damaged, &damaged])).unwrap(), Content::DamagedLuks2));

        for length in [6, 8, 100, 4096, 0x3fff] {
            let cut = &copy(FIRST_MAGIC, 4, "")[..length];
            assert!(matches!(probe(&file(&[cut])).unwrap(), Content::DamagedLuks2), "{length}");
        }

        assert!(matches!(probe(&file(&[b""])).unwrap(), Content::Other));
        assert!(matches!(probe(&file(&[b"LUKS\xba\xbe\x00\x01"])).unwrap(), Content::Luks1(_)));
        assert!(matches!(
            probe(&file(&[b"\xeb\x58\x90-FVE-FS-"])).unwrap(),
            Content::BitLocker { .. }
        ));
    }
}
