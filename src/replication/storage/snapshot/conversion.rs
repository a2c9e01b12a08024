//! Converts the header of the snapshot in a backup of 0.1.0, so that it can be loaded. Its records
//! are then converted by [`holdfast_state::conversion`].

use std::io::{self, Cursor, Read};

use bytes::Buf as _;

use super::format::{self, CHECKSUM_BYTES, HEADER_BYTES, MAX_STATE_META_BYTES};

/// The snapshot format of 0.1.0.
const VERSION_OF_0_1: u32 = 2;

/// Returns a backup's snapshot in the current format, with the same size, and whether it is of
/// 0.1.0. Anything but an intact header of 0.1.0 passes unchanged, so that the snapshot's reader
/// reports all damage.
pub(crate) fn to_current_format(mut snapshot: impl Read) -> io::Result<(impl Read, bool)> {
    let mut header = Vec::new();
    snapshot.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut header)?;
    let old_length = old_state_meta_length(&header);
    if let Some(length) = old_length {
        snapshot.by_ref().take((length + CHECKSUM_BYTES) as u64).read_to_end(&mut header)?;
        let converted = format::strip_checksum(header.clone().into())
            .filter(|old| old.len() == HEADER_BYTES + length)
            .and_then(|old| format::header(&old.slice(HEADER_BYTES..)));
        header = converted.map_or(header, Vec::from);
    }
    Ok((Read::chain(Cursor::new(header), snapshot), old_length.is_some()))
}

/// Returns the length of the state metadata, if `start` is the fixed part of a header of 0.1.0.
fn old_state_meta_length(start: &[u8]) -> Option<usize> {
    let mut fields = start.strip_prefix(format::MAGIC)?;
    let (version, length) = (fields.try_get_u32_le().ok()?, fields.try_get_u32_le().ok()? as usize);
    (version == VERSION_OF_0_1 && length <= MAX_STATE_META_BYTES).then_some(length)
}
