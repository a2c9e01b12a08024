//! Reads from the metadata of a BitLocker volume whether its protection is on.
//!
//! `cryptsetup bitlkDump` prints only text, and omits the conversion state. The offsets are those
//! of libbde's "BitLocker Drive Encryption (BDE) format specification", for Windows 7 and later.

/// The signature in the first sector and in each copy of the metadata.
pub(super) const MAGIC: &[u8] = b"-FVE-FS-";
/// The size of one copy of the metadata.
pub(super) const METADATA_BYTES: usize = 64 * 1024;
/// The size of the block header, which the metadata's own header follows.
const BLOCK_HEADER_BYTES: usize = 64;
const METADATA_HEADER_BYTES: usize = 48;
/// The conversion state of a completely encrypted volume.
const ENCRYPTED: usize = 4;
/// The type of an entry that holds the volume master key for one protector.
const PROTECTOR_ENTRY: usize = 2;
/// The protector type that suspends the protection.
const CLEAR_KEY: usize = 0;

/// Returns the offset of the first copy of the metadata.
pub(super) fn metadata_offset(first_sector: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(*first_sector.get(176..)?.first_chunk()?))
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<usize> {
    Some(u16::from_le_bytes(*bytes.get(offset..)?.first_chunk()?).into())
}

/// Returns whether the volume is completely encrypted and has no clear key; `None` if the metadata
/// is malformed.
pub(super) fn is_protected(block: &[u8]) -> Option<bool> {
    if !block.starts_with(MAGIC) {
        return None;
    }

    let metadata = block.get(BLOCK_HEADER_BYTES..)?;

    // The metadata header and each entry start with their own size.
    let mut entries = metadata.get(METADATA_HEADER_BYTES..read_u16(metadata, 0)?)?;

    let mut protectors = vec![];
    while !entries.is_empty() {
        let (entry, rest) = entries.split_at_checked(read_u16(entries, 0)?)?;

        // An entry has its type at offset 2. A protector entry has its protector type at offset 34.
        if read_u16(entry, 2)? == PROTECTOR_ENTRY {
            protectors.push(read_u16(entry, 34)?);
        }
        entries = rest;
    }

    let present_and_next_state = [read_u16(block, 12)?, read_u16(block, 14)?];
    Some(
        present_and_next_state == [ENCRYPTED; 2]
            && !protectors.is_empty()
            && !protectors.contains(&CLEAR_KEY),
    )
}
