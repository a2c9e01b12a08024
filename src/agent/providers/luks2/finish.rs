//! Finishes an encryption that cryptsetup 2.6 cannot finish itself.
//!
//! After encrypting the last hotzone, cryptsetup takes three more steps. It records the hotzone in
//! the header. It wipes the temporary copy of the first 16 MiB of data, which lies at the end of
//! the volume. Finally it removes the requirement flag from the header. If it is killed between
//! these steps, it can neither repair nor resume: it counts the last hotzone as not done, and fails
//! to plan it. All data is encrypted at that point, and only the header still shows an encryption
//! in progress.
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

use super::metadata::{FinishedHeader, MovedHead};
use super::{Luks2, Luks2Volume, header};
use crate::VolumeError;

/// Size in bytes of the chunks in which the leftover copy of the start of the data is wiped.
const CHUNK_BYTES: u64 = 1024 * 1024;

impl Luks2 {
    /// Finishes an encryption whose data is all encrypted, by removing the re-encryption metadata
    /// from the LUKS2 header. The caller has already tested the volume's key.
    pub(super) async fn finish_encryption(&self, volume: &Luks2Volume) -> Result<(), VolumeError> {
        let unexpected_output_error = |reason: &str| VolumeError::UnexpectedToolOutput {
            operation: "encrypt the volume",
            reason: reason.to_owned(),
        };
        let Some(finished_header) = volume.metadata.finished() else {
            return Err(unexpected_output_error("the header does not show a completed encryption"));
        };

        let path = &volume.disk.path;
        let file = self.options.work_dir.join(format!("finish-{}.header", volume.id));
        let source = path.clone();
        let target = file.clone();
        self.run_blocking(path, move || write_finished_header(&source, &target, &finished_header))
            .await?;

        // The rewritten header is validated in the file, before anything is written to the volume.
        let new_metadata = self.tool.metadata(&file).await?;
        if new_metadata.conversion().is_some()
            || new_metadata.opening_slots() != volume.metadata.opening_slots()
        {
            return Err(unexpected_output_error("its header can't be finished"));
        }

        if !volume.disk.unlocked
            && let Some(head) = volume.metadata.moved_head()
        {
            let device = path.clone();
            let is_file = volume.disk.is_file;
            self.run_blocking(path, move || wipe(&device, head, is_file)).await?;
        }

        self.tool.restore_header(path, &file).await?;
        self.run_blocking(path, move || std::fs::remove_file(file)).await
    }
}

/// Copies the header of the volume at `source` to the file `target`, with the finished JSON.
fn write_finished_header(
    source: &Path,
    target: &Path,
    finished_header: &FinishedHeader,
) -> io::Result<()> {
    let old_header = header::read(&File::open(source)?, 0, finished_header.bytes)?;
    let new_header = header::with_json(old_header, &finished_header.json)
        .ok_or_else(|| io::Error::other("its header does not have the declared length"))?;
    overwrite_file(target, &new_header)
}

fn overwrite_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }

    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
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
        options.custom_flags(rustix::fs::OFlags::EXCL.bits().cast_signed());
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
