//! Rolls back an encryption that was started, as long as no data is encrypted.
//!
//! The recovery key is the only key of such a volume, and it exists only in the agent's memory. If
//! the agent exits before it has encrypted anything, the key is gone (except for the escrowed
//! copy), but no data is lost. The start of the file system has been moved to the end of the volume
//! and the rest is in place, so the start can be copied back over the header without any key.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use super::encrypt::{IntentRecord, file_system_at};
use super::header;
use super::metadata::{Conversion, MovedHead};
use super::token::read_label;
use super::{Luks2, Luks2Volume};
use crate::VolumeError;

/// Size in bytes of the chunks in which the moved start of the data is copied back.
const CHUNK_BYTES: u64 = 1024 * 1024;

impl Luks2 {
    pub(super) async fn roll_back_encryption(&self, path: &Path) -> Result<(), VolumeError> {
        self.recover_attempts(path).await?;
        let volume = self.read_volume(path).await?;
        if self.tool.is_encrypting(volume.id)? {
            return Err(VolumeError::Busy { path: volume.disk.path });
        }

        let head = moved_head_if_unencrypted(&volume)?;
        let path = volume.disk.path.clone();
        let Some(name) = read_label(&volume.header.subsystem) else {
            let is = "being encrypted by another program";
            return Err(VolumeError::WrongState { path, is });
        };

        let owned_path = path.clone();
        let file_system = self
            .run_blocking(&path, move || file_system_at(&File::open(owned_path)?, head.offset))
            .await?;
        let Some(file_system) = file_system else {
            return Err(VolumeError::Damaged { path });
        };

        // Record the intent first, so that a copy that is interrupted can be completed after a
        // restart.
        let intent = IntentRecord {
            path: path.clone(),
            file_system: hex::encode(file_system.uuid),
            volume: volume.id,
            key: name.id,
            version: name.version,
            back: Some((head.offset, head.bytes)),
        };
        let attempt = self.start_attempt(intent).await?;

        self.restore_head(&path, head, volume.disk.is_file).await?;
        self.remove_attempt(attempt).await
    }

    /// Copies the start of the data back to its original position. Idempotent.
    pub(super) async fn restore_head(
        &self,
        path: &Path,
        head: MovedHead,
        is_file: bool,
    ) -> Result<(), VolumeError> {
        let owned_path = path.to_owned();
        match self.run_blocking(path, move || copy_back(&owned_path, head, is_file)).await {
            Err(VolumeError::Io { source, .. }) if source.kind() == io::ErrorKind::ResourceBusy => {
                Err(VolumeError::Busy { path: path.to_owned() })
            }
            result => result,
        }
    }
}

/// Returns the location of the moved start of the data, if nothing is encrypted yet.
fn moved_head_if_unencrypted(volume: &Luks2Volume) -> Result<MovedHead, VolumeError> {
    let wrong_state_error = |is| VolumeError::WrongState { path: volume.disk.path.clone(), is };
    if volume.metadata.conversion() != Some(Conversion::Encryption) {
        return Err(wrong_state_error("not being encrypted"));
    }
    if !volume.disk.users.is_empty() {
        return Err(VolumeError::Busy { path: volume.disk.path.clone() });
    }

    match volume.metadata.moved_head() {
        Some(head) if volume.metadata.is_all_plain() => Ok(head),
        _ => Err(wrong_state_error("encrypted in part")),
    }
}

/// Copies from the end to the start, so that the header is overwritten last: if the copy is
/// interrupted earlier, the volume still appears as being encrypted.
fn copy_back(path: &Path, head: MovedHead, is_file: bool) -> io::Result<()> {
    let mut options = File::options();
    options.read(true).write(true);
    if !is_file {
        // Open a block device exclusively, which fails if it is mounted or mapped.
        options.custom_flags(rustix::fs::OFlags::EXCL.bits().cast_signed());
    }
    let volume = options.open(path)?;

    let mut offset = head.bytes;
    while offset > 0 {
        let bytes = CHUNK_BYTES.min(offset);
        offset = offset.saturating_sub(bytes);
        let length = usize::try_from(bytes).map_err(io::Error::other)?;
        let chunk = header::read(&volume, head.offset.saturating_add(offset), length)?;
        if chunk.len() != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        // The chunk at offset 0 overwrites the header, so all other chunks must be on disk first.
        if offset == 0 {
            volume.sync_data()?;
        }
        volume.write_all_at(&chunk, offset)?;
    }

    volume.sync_all()
}
