//! Secrets that a user supplied, bound to the content of their volume, because a path may refer to
//! another disk a moment later.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use holdfast_core::domain::VolumeId;
use serde::{Deserialize, Serialize};

use crate::VolumeError;
use crate::platform::timeouts;
use crate::providers::luks2::file_system_at;
use crate::volume::{UnlockSecret, Volume};

/// The identity of a volume's content, which distinguishes it from another volume that later
/// appears at its path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ContentId {
    /// The id of a LUKS2 volume.
    Luks2(VolumeId),
    /// The file system UUID of an unencrypted volume, in hexadecimal. Only the ext family is
    /// encrypted in place.
    FileSystem(String),
    Other,
}

impl ContentId {
    /// Reads the content identity of a volume, with a timeout for a disk that hangs.
    pub(super) async fn read(volume: &Volume, deadline: Duration) -> Result<Self, VolumeError> {
        if let Some(id) = volume.id {
            return Ok(Self::Luks2(id));
        }

        let path = volume.path.clone();
        let name = volume.path.to_string_lossy();
        let uuid = timeouts::call(&name, deadline, move || read_file_system_uuid(&path))
            .await
            .map_err(|error| VolumeError::io(volume.path.display().to_string(), error))?;
        Ok(uuid.map_or(Self::Other, Self::FileSystem))
    }
}

fn read_file_system_uuid(path: &Path) -> io::Result<Option<String>> {
    let file_system = file_system_at(&File::open(path)?, 0)?;
    Ok(file_system.map(|file_system| hex::encode(file_system.uuid)))
}

/// The user's input for a volume, held for as long as it is needed.
#[derive(Default)]
pub(super) struct HeldInput {
    pub(super) secret: Option<UnlockSecret>,
    /// A recovery key that the user supplied. It unlocks the volume now, but must not become its
    /// regular unlock method.
    pub(super) recovery: Option<UnlockSecret>,
    /// A secret that the machine holds anyway, such as a key file. It is never saved, and never
    /// becomes a regular unlock method.
    pub(super) local: Option<UnlockSecret>,
    pub(super) tpm2: bool,
    /// The volume's content when the input was supplied, and its content once it is encrypted.
    /// Empty if the input was saved by an agent that did not record this.
    pub(super) contents: Vec<ContentId>,
    /// The volume id under which the user's input is also saved on disk; `None` if it is only in
    /// memory.
    pub(super) saved_for: Option<VolumeId>,
}

impl HeldInput {
    /// Returns true if the input was supplied for a volume with this content.
    pub(super) fn is_for(&self, content: &ContentId) -> bool {
        self.contents.is_empty() || self.contents.contains(content)
    }
}
