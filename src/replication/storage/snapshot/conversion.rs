//! Converts the snapshot in a backup of 0.1.0 while it is restored, verified or rehearsed.
//!
//! This is the only way in which state of 0.1.0 reaches a server, so no other code needs to know
//! its format. Every record of 0.1.0 still has its meaning, and only the header is rewritten. A
//! change that gives a record another meaning converts it here. `tests/formats/upgrade.py` restores
//! backups that 0.1.0 has written.

use std::io::{self, Cursor, Read};

use bytes::Buf as _;

use super::format::{self, CHECKSUM_BYTES, HEADER_BYTES, MAX_STATE_META_BYTES};

/// The snapshot format of 0.1.0.
const VERSION_OF_0_1: u32 = 2;

/// Returns a backup's snapshot in the current format, with the same size. Anything but an intact
/// header of 0.1.0 passes unchanged, so that the snapshot's reader reports all damage.
pub(crate) fn to_current_format(mut snapshot: impl Read) -> io::Result<impl Read> {
    let mut header = Vec::new();
    snapshot.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut header)?;
    if let Some(length) = old_state_meta_length(&header) {
        snapshot.by_ref().take((length + CHECKSUM_BYTES) as u64).read_to_end(&mut header)?;
        let converted = format::strip_checksum(header.clone().into())
            .filter(|old| old.len() == HEADER_BYTES + length)
            .and_then(|old| format::header(&old.slice(HEADER_BYTES..)));
        header = converted.map_or(header, Vec::from);
    }
    Ok(Read::chain(Cursor::new(header), snapshot))
}

/// Returns the length of the state metadata, if `start` is the fixed part of a header of 0.1.0.
fn old_state_meta_length(start: &[u8]) -> Option<usize> {
    let mut fields = start.strip_prefix(format::MAGIC)?;
    let (version, length) = (fields.try_get_u32_le().ok()?, fields.try_get_u32_le().ok()? as usize);
    (version == VERSION_OF_0_1 && length <= MAX_STATE_META_BYTES).then_some(length)
}
