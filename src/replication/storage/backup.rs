//! A backup in a file: a snapshot, compressed, behind a manifest that says who vouches for it.
//!
//! ```text
//! magic "HFBACK01", length of the manifest u32 (little-endian), manifest (holdfast.v1.BackupManifest),
//! snapshot file (one zstd frame with its checksum)
//! ```
//!
//! Nothing here checks the snapshot: whoever takes it in does ([`super::snapshot`]).

use std::io::{self, BufReader, Read, Write};

use holdfast_proto::v1::BackupManifest;
use prost::Message as _;

const MAGIC: &[u8; 8] = b"HFBACK01";
/// Largest manifest that is believed.
const MANIFEST_BYTES: u32 = 64 * 1024;
/// Fast: nearly all of a snapshot is sealed keys and hashes, which no level makes much smaller.
const LEVEL: i32 = 1;

/// A backup that is being written, front to back.
pub struct BackupWriter<W: Write>(zstd::Encoder<'static, W>);

impl<W: Write> BackupWriter<W> {
    /// Writes the manifest.
    ///
    /// # Errors
    /// If that fails.
    pub fn begin(mut out: W, manifest: &BackupManifest) -> io::Result<Self> {
        let manifest = manifest.encode_to_vec();
        let length = u32::try_from(manifest.len()).map_err(io::Error::other)?;
        out.write_all(MAGIC)?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&manifest)?;
        let mut content = zstd::Encoder::new(out, LEVEL)?;
        content.include_checksum(true)?;
        Ok(Self(content))
    }

    /// Writes the next bytes of the snapshot.
    ///
    /// # Errors
    /// If that fails.
    pub fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.0.write_all(data)
    }

    /// Ends the file. Without it the backup is cut off, and refused.
    ///
    /// # Errors
    /// If that fails.
    pub fn finish(self) -> io::Result<W> {
        self.0.finish()
    }
}

impl BackupWriter<Vec<u8>> {
    /// What was written so far and not taken yet.
    pub fn take_written(&mut self) -> Vec<u8> {
        std::mem::take(self.0.get_mut())
    }
}

/// A backup that is being read: the bytes of its snapshot.
pub struct BackupReader<R: Read> {
    manifest: BackupManifest,
    content: io::Take<zstd::Decoder<'static, BufReader<R>>>,
}

impl<R: Read> BackupReader<R> {
    /// Reads the manifest.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it is no backup.
    pub fn open(mut from: R) -> io::Result<Self> {
        let invalid = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
        let (mut magic, mut length) = ([0; MAGIC.len()], [0; 4]);
        let begun = from.read_exact(&mut magic).and_then(|()| from.read_exact(&mut length));
        let length = u32::from_le_bytes(length);
        if begun.is_err() || magic != *MAGIC || length > MANIFEST_BYTES {
            return Err(invalid("it is no backup of Holdfast, or its beginning is changed"));
        }
        let mut manifest = Vec::new();
        from.by_ref().take(length.into()).read_to_end(&mut manifest)?;
        let manifest = BackupManifest::decode(manifest.as_slice());
        let manifest = manifest.map_err(|_| invalid("its manifest is cut off or changed"))?;
        // Whatever it says, no more is unpacked than it says; one byte more shows that there is more.
        let most = manifest.size_bytes.saturating_add(1);
        Ok(Self { manifest, content: zstd::Decoder::new(from)?.take(most) })
    }

    /// What it says of itself.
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
    fn what_was_written_is_read_and_a_backup_that_is_cut_off_or_changed_is_refused() {
        let content: Vec<u8> = (0..100_000_u32).flat_map(u32::to_le_bytes).collect();
        let whole = packed(content.len() as u64, &content);
        assert!(whole.len() < content.len());
        assert_eq!(unpacked(&whole).unwrap(), content);
        for cut in [0, 7, 11, 13, whole.len() / 2, whole.len() - 1] {
            assert!(unpacked(&whole[..cut]).is_err(), "cut off after {cut}");
        }
        for place in [0, whole.len() / 2, whole.len() - 1] {
            let mut changed = whole.clone();
            changed[place] ^= 1;
            assert!(unpacked(&changed).is_err(), "byte {place} is changed");
        }
    }

    #[test]
    fn no_more_is_unpacked_than_the_manifest_says() {
        assert_eq!(unpacked(&packed(1000, &vec![0; 100_000_000])).unwrap().len(), 1001);
    }
}
