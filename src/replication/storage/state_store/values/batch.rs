//! The encoding of one flush's writes in a value log file.
//!
//! A batch consists of the magic `HFREDO01`, the number of changes (u64), the changes, and a CRC32C
//! of all preceding bytes (u32). A change consists of 1 for a put or 0 for a delete, the key length
//! (u32), the value length (u32), the key and the value. Integers are little-endian.

use std::io::{self, BufWriter, Write};

use bytes::{Buf, Bytes};

use crate::storage::state_store::engine::EngineWrite;

const MAGIC: &[u8; 8] = b"HFREDO01";
/// Size in bytes of the header that precedes each change's key in a value log batch.
pub(super) const CHANGE_HEADER_BYTES: u64 = 9;

/// A writer that counts and checksums the bytes passing through it.
struct ChecksumWriter<W> {
    inner: W,
    length: u64,
    sum: u32,
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write_all(bytes)?;
        self.sum = crc32c::crc32c_append(self.sum, bytes);
        self.length += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The positions within a batch that has been written.
pub(in crate::storage::state_store) struct BatchLayout {
    /// The offset of each value from the start of the batch.
    pub(super) value_offsets: Vec<u64>,
    /// The length of the batch in bytes.
    pub(super) length: u64,
}

/// Writes a batch in the value log's format.
pub(in crate::storage::state_store) fn write(
    output: impl Write,
    writes: &[EngineWrite],
) -> io::Result<BatchLayout> {
    let checksummed = ChecksumWriter { inner: output, length: 0, sum: 0 };
    let mut out = BufWriter::with_capacity(1 << 18, checksummed);
    out.write_all(MAGIC)?;
    out.write_all(&(writes.len() as u64).to_le_bytes())?;

    let mut value_offsets = Vec::with_capacity(writes.len());
    for (key, value) in writes {
        out.write_all(&[u8::from(value.is_some())])?;
        out.write_all(&length(key.len())?.to_le_bytes())?;
        out.write_all(&length(value.as_ref().map_or(0, Bytes::len))?.to_le_bytes())?;
        out.write_all(key)?;
        value_offsets.push(out.get_ref().length + out.buffer().len() as u64);
        out.write_all(value.as_deref().unwrap_or_default())?;
    }

    let mut out = out.into_inner()?;
    out.write_all(&out.sum.to_le_bytes())?;
    Ok(BatchLayout { value_offsets, length: out.length })
}

/// Removes and decodes the batch at the start of `bytes`. Returns `None`, consuming nothing, if no
/// complete batch is there.
pub(in crate::storage::state_store) fn take(bytes: &mut Bytes) -> Option<Vec<EngineWrite>> {
    let mut rest = bytes.slice_ref(bytes.strip_prefix(MAGIC)?);
    let mut writes = Vec::new();
    for _ in 0..rest.try_get_u64_le().ok()? {
        let put = rest.try_get_u8().ok()?;
        let key_length = rest.try_get_u32_le().ok()? as usize;
        let value_length = rest.try_get_u32_le().ok()? as usize;
        if rest.len() < key_length.checked_add(value_length)? {
            return None;
        }

        let key = rest.split_to(key_length);
        let value = rest.split_to(value_length);
        writes.push((key, (put == 1).then_some(value)));
    }

    let sum = crc32c::crc32c(bytes.get(..bytes.len() - rest.len())?);
    if rest.try_get_u32_le().ok()? != sum {
        return None;
    }

    *bytes = rest;
    Some(writes)
}

/// Converts a key or value length to the `u32` that the value log stores. Fails if it does not fit.
pub(super) fn length(length: usize) -> io::Result<u32> {
    u32::try_from(length).map_err(|_| io::Error::other("a record is over 4 GiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_corrupt_batch_is_not_decoded() {
        let writes: Vec<EngineWrite> =
            vec![("a".into(), Some("1".into())), ("b".into(), None), ("c".into(), Some("".into()))];
        let mut whole = Vec::new();
        let layout = write(&mut whole, &writes).unwrap();
        assert_eq!(layout.value_offsets, [26, 37, 47]);
        assert_eq!(layout.length, 51);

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
