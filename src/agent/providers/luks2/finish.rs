//! Finishes an encryption that cryptsetup 2.6 cannot finish itself.
//!
//! After encrypting the last hotzone, cryptsetup records that in the header, wipes the copy of the
//! start at the end of the volume (16 MiB, which takes a while), and then removes the requirement
//! flag from the header. If it is killed in between, it can neither repair nor resume: it counts
//! the last hotzone as not done, and fails to plan it. All data is encrypted at that point, and
//! only the header still shows an encryption in progress.
//!
//! The agent therefore copies the header to a file and removes the re-encryption metadata there.
//! cryptsetup then validates the file (checksums, slots, digests) and restores it to the volume.
//! The key slots stay unchanged byte for byte.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use holdfast_core::crypto::system_rng;
use rand::Rng as _;

use super::metadata::MovedHead;
use super::{Luks2, Luks2Volume, header};
use crate::VolumeError;

/// Size in bytes of the chunks in which the leftover copy of the start of the data is wiped.
const CHUNK_BYTES: u64 = 1024 * 1024;

impl Luks2 {
    /// Finishes an encryption whose data is all encrypted, by removing the re-encryption metadata
    /// from the LUKS2 header. The caller has already tested the volume's key.
    pub(super) async fn finish(&self, volume: &Luks2Volume) -> Result<(), VolumeError> {
        let unexpected = |reason: &str| VolumeError::UnexpectedToolOutput {
            operation: "encrypt the volume",
            reason: reason.to_owned(),
        };
        let Some((json, header_bytes)) = volume.metadata.finished() else {
            return Err(unexpected("the header does not show a completed encryption"));
        };

        let path = &volume.disk.path;
        let file = self.options.work_dir.join(format!("finish-{}.header", volume.id));
        let from = path.clone();
        let to = file.clone();
        let copy = move || {
            let copied = header::read(&File::open(from)?, 0, header_bytes)?;
            let edited = header::with_json(copied, &json)
                .ok_or_else(|| io::Error::other("its header does not have the declared length"))?;
            overwrite_file(&to, &edited)
        };
        self.blocking(path, copy).await?;

        let edited = self.tool.metadata(&file).await?;
        if edited.conversion().is_some()
            || edited.opening_slots() != volume.metadata.opening_slots()
        {
            return Err(unexpected("its header can't be finished"));
        }

        if let Some(head) = volume.metadata.moved_head().filter(|_| !volume.disk.unlocked) {
            let opened = path.clone();
            let is_file = volume.disk.is_file;
            self.blocking(path, move || wipe(&opened, head, is_file)).await?;
        }

        self.tool.restore_header(path, &file).await?;
        self.blocking(path, move || std::fs::remove_file(file)).await
    }
}

fn overwrite_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }

    let mut options = File::options();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()
}

/// Overwrites the leftover copy of the start of the data at the end of the volume, as cryptsetup
/// does.
fn wipe(path: &Path, head: MovedHead, is_file: bool) -> io::Result<()> {
    let mut options = File::options();
    options.write(true);
    if !is_file {
        // Open a block device exclusively, which fails if it is mounted or mapped.
        options.custom_flags(i32::try_from(rustix::fs::OFlags::EXCL.bits()).unwrap_or(0));
    }
    let volume = options.open(path)?;

    let mut rng = system_rng();
    let mut wiped_bytes = 0;
    while wiped_bytes < head.bytes {
        let bytes = CHUNK_BYTES.min(head.bytes.saturating_sub(wiped_bytes));
        let mut noise = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
        rng.fill_bytes(&mut noise);
        volume.write_all_at(&noise, head.offset.saturating_add(wiped_bytes))?;
        wiped_bytes = wiped_bytes.saturating_add(bytes);
    }

    volume.sync_all()
}
