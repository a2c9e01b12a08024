//! The writes of one flush, as they stand in a file of the value log.
//!
//! Format: magic `HFREDO01`, number of changes (u64), changes, CRC32C of all before (u32). A change: 1 to put or 0 to
//! remove, key length (u32), value length (u32), key, value. Numbers are little-endian.

use std::io::{self, BufWriter, Write};

use bytes::{Buf, Bytes};

use crate::storage::view::engine::EngineWrite;

const MAGIC: &[u8; 8] = b"HFREDO01";
/// Bytes of a change before its key.
pub(super) const HEADER: u64 = 9;

/// Counts and sums up what passes through.
struct Summing<W> {
    to: W,
    length: u64,
    sum: u32,
}

impl<W: Write> Write for Summing<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.to.write_all(bytes)?;
        self.sum = crc32c::crc32c_append(self.sum, bytes);
        self.length += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Writes a batch. Gives where each value begins in it, and its length.
pub(in crate::storage::view) fn write(
    to: impl Write,
    writes: &[EngineWrite],
) -> io::Result<(Vec<u64>, u64)> {
    let mut out = BufWriter::with_capacity(1 << 18, Summing { to, length: 0, sum: 0 });
    out.write_all(MAGIC)?;
    out.write_all(&(writes.len() as u64).to_le_bytes())?;
    let mut offsets = Vec::with_capacity(writes.len());
    for (key, value) in writes {
        out.write_all(&[u8::from(value.is_some())])?;
        out.write_all(&length(key.len())?.to_le_bytes())?;
        out.write_all(&length(value.as_ref().map_or(0, Bytes::len))?.to_le_bytes())?;
        out.write_all(key)?;
        offsets.push(out.get_ref().length + out.buffer().len() as u64);
        out.write_all(value.as_deref().unwrap_or_default())?;
    }
    let mut out = out.into_inner()?;
    out.write_all(&out.sum.to_le_bytes())?;
    Ok((offsets, out.length))
}

/// Takes a batch off the front. `None`, and nothing is taken, if none stands there that was written to its end.
pub(in crate::storage::view) fn take(bytes: &mut Bytes) -> Option<Vec<EngineWrite>> {
    let mut rest = bytes.slice_ref(bytes.strip_prefix(MAGIC)?);
    let mut writes = Vec::new();
    for _ in 0..rest.try_get_u64_le().ok()? {
        let put = rest.try_get_u8().ok()?;
        let key = rest.try_get_u32_le().ok()? as usize;
        let value = rest.try_get_u32_le().ok()? as usize;
        if rest.len() < key.checked_add(value)? {
            return None;
        }
        let key = rest.split_to(key);
        let value = rest.split_to(value);
        writes.push((key, (put == 1).then_some(value)));
    }
    let sum = crc32c::crc32c(bytes.get(..bytes.len() - rest.len())?);
    (rest.try_get_u32_le().ok()? == sum).then(|| {
        *bytes = rest;
        writes
    })
}

/// A length as it is stored.
pub(super) fn length(length: usize) -> io::Result<u32> {
    u32::try_from(length).map_err(|_| io::Error::other("a record is over 4 GiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_that_is_cut_or_damaged_is_none() {
        let writes: Vec<EngineWrite> =
            vec![("a".into(), Some("1".into())), ("b".into(), None), ("c".into(), Some("".into()))];
        let mut whole = Vec::new();
        assert_eq!(write(&mut whole, &writes).unwrap(), (vec![26, 37, 47], 51));
        let mut and_more = Bytes::from([&whole[..], b"more"].concat());
        assert_eq!((take(&mut and_more), &and_more[..]), (Some(writes), &b"more"[..]));
        for length in 0..whole.len() {
            assert_eq!(take(&mut whole[..length].to_vec().into()), None, "cut at {length}");
        }
        for byte in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[byte] ^= 0x10;
            assert_eq!(take(&mut flipped.into()), None, "flipped at {byte}");
        }
    }
}
