//! The backup file format: a manifest that identifies who vouches for the backup, followed by a
//! compressed snapshot.
//!
//! ```text
//! magic "HFBACK01"
//! length of the manifest, u32 (little-endian)
//! manifest (holdfast.v1.BackupManifest)
//! snapshot file (one zstd frame with its checksum)
//! ```
//!
//! This module does not verify the snapshot. That happens when it is received
//! ([`super::snapshot`]).

use std::io::{self, BufReader, Read, Write};

use holdfast_proto::v1::BackupManifest;
use prost::Message as _;

const MAGIC: &[u8; 8] = b"HFBACK01";
/// Maximum accepted size of a backup's manifest, in bytes.
const MAX_MANIFEST_BYTES: u32 = 64 * 1024;
/// A fast zstd level. A snapshot consists almost entirely of encrypted keys and hashes, which
/// compress poorly at any level.
const COMPRESSION_LEVEL: i32 = 1;

/// A sequential writer of a backup file.
pub struct BackupWriter<W: Write>(zstd::Encoder<'static, W>);

impl<W: Write> BackupWriter<W> {
    /// Starts a backup by writing the manifest.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn begin(mut out: W, manifest: &BackupManifest) -> io::Result<Self> {
        let manifest = manifest.encode_to_vec();
        let length = u32::try_from(manifest.len()).map_err(io::Error::other)?;
        out.write_all(MAGIC)?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&manifest)?;
        let mut content = zstd::Encoder::new(out, COMPRESSION_LEVEL)?;
        content.include_checksum(true)?;
        Ok(Self(content))
    }

    /// Compresses the next bytes of the snapshot and appends them to the backup.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.0.write_all(data)
    }

    /// Completes the backup file and returns the underlying writer. Without this call the backup is
    /// truncated and will be rejected.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub fn finish(self) -> io::Result<W> {
        self.0.finish()
    }
}

impl BackupWriter<Vec<u8>> {
    /// Removes and returns the bytes of the backup file that were buffered since the previous call.
    pub fn take_written(&mut self) -> Vec<u8> {
        std::mem::take(self.0.get_mut())
    }
}

/// A reader of a backup file, which yields the bytes of the snapshot.
pub struct BackupReader<R: Read> {
    manifest: BackupManifest,
    content: io::Take<zstd::Decoder<'static, BufReader<R>>>,
}

impl<R: Read> BackupReader<R> {
    /// Opens a backup and reads its manifest.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidData`] if the input is not a backup.
    pub fn open(mut from: R) -> io::Result<Self> {
        let invalid = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
        let (mut magic, mut length) = ([0; MAGIC.len()], [0; 4]);
        let begun = from.read_exact(&mut magic).and_then(|()| from.read_exact(&mut length));
        let length = u32::from_le_bytes(length);
        if begun.is_err() || magic != *MAGIC || length > MAX_MANIFEST_BYTES {
            return Err(invalid("it is not a Holdfast backup, or its header is damaged"));
        }
        let mut manifest = Vec::new();
        from.by_ref().take(length.into()).read_to_end(&mut manifest)?;
        let manifest = BackupManifest::decode(manifest.as_slice());
        let manifest = manifest.map_err(|_| invalid("its manifest is truncated or damaged"))?;
        // Never decompress more than the size that the manifest declares, plus one byte to reveal
        // excess data.
        let max_bytes = manifest.size_bytes.saturating_add(1);
        Ok(Self { manifest, content: zstd::Decoder::new(from)?.take(max_bytes) })
    }

    /// Returns the backup's manifest as read from the file, without verifying it.
    pub const fn manifest(&self) -> &BackupManifest {
        &self.manifest
    }
}

impl<R: Read> Read for BackupReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.content.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packed(size_bytes: u64, content: &[u8]) -> Vec<u8> {
        let manifest = BackupManifest { size_bytes, ..Default::default() };
        let mut writer = BackupWriter::begin(Vec::new(), &manifest).unwrap();
        writer.write(content).unwrap();
        writer.finish().unwrap()
    }

    fn unpacked(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        BackupReader::open(bytes)?.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    fn backup_round_trips_and_is_rejected_if_truncated_or_modified() {
        let content: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
        let whole = packed(content.len() as u64, &content);
        assert!(whole.len() < content.len());
        assert_eq!(unpacked(&whole).unwrap(), content);
        for cut in [0, 7, 11, 13, whole.len() / 2, whole.len() - 1] {
            assert!(unpacked(&whole[..cut]).is_err(), "cut off after {cut}");
        }
        for offset in [0, whole.len() / 2, whole.len() - 1] {
            let mut changed = whole.clone();
            changed[offset] ^= 1;
            assert!(unpacked(&changed).is_err(), "byte {offset} is changed");
        }
    }

    #[test]
    fn decompression_stops_at_the_size_in_the_manifest() {
        assert_eq!(unpacked(&packed(1000, &vec![0; 100_000_000])).unwrap().len(), 1001);
    }
}
