//! Packs several byte strings into one input, for targets that take more than one.

/// Size in bytes of the length prefix of each part.
const LENGTH_PREFIX_BYTES: usize = 2;

/// Splits `bytes` into parts, each prefixed with its length as a little-endian `u16`. The last part
/// may be truncated.
pub fn parts(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_PREFIX_BYTES>() {
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (part, rest) = rest.split_at(length);
        parts.push(part);
        bytes = rest;
    }

    parts
}

/// Joins `parts` into one input. A part that is too long for the length prefix is omitted.
pub fn join<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in parts {
        if let Ok(length) = u16::try_from(part.as_ref().len()) {
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(part.as_ref());
        }
    }

    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_and_parts_round_trip_and_tolerate_truncation() {
        let joined = join([&b"one"[..], b"", b"three"]);
        assert_eq!(parts(&joined), [&b"one"[..], b"", b"three"]);
        assert_eq!(parts(&joined[..joined.len() - 2]), [&b"one"[..], b"", b"thr"]);
    }
}
