//! Secrets that a person gave, and for which volume: a path may lead to another disk a moment later.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use holdfast_core::domain::VolumeId;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::VolumeError;
use crate::luks2::file_system_at;
use crate::volume::{UnlockSecret, Volume};

/// By what a volume is told from another one that comes to its path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Content {
    /// Its id.
    Luks2(VolumeId),
    /// The UUID of the file system in a plain one, in hexadecimal digits. Only the ext family is encrypted in place.
    FileSystem(String),
    /// Nothing that is known here.
    Other,
}

impl Content {
    /// Looks at a volume, and gives up on a disk that hangs.
    pub(super) async fn of(volume: &Volume, deadline: Duration) -> Result<Self, VolumeError> {
        if let Some(id) = volume.id {
            return Ok(Self::Luks2(id));
        }
        let path = volume.path.clone();
        let read = match timeout(deadline, spawn_blocking(move || file_system(&path))).await {
            Ok(Ok(read)) => read,
            Ok(Err(panicked)) => Err(io::Error::other(panicked)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        let found = read.map_err(|e| VolumeError::io(volume.path.display().to_string(), e))?;
        Ok(found.map_or(Self::Other, Self::FileSystem))
    }
}

fn file_system(path: &Path) -> io::Result<Option<String>> {
    Ok(file_system_at(&File::open(path)?, 0)?.map(|found| hex::encode(found.uuid)))
}

/// What was given for a volume and is needed still.
#[derive(Default)]
pub(super) struct Held {
    pub(super) secret: Option<UnlockSecret>,
    /// A recovery key: it opens the volume now, and is not to open it day to day.
    pub(super) recovery: Option<UnlockSecret>,
    pub(super) tpm2: bool,
    /// What the volume held then, and what it holds once it is encrypted. Empty if an agent kept it that did not note this.
    pub(super) contents: Vec<Content>,
    /// The id of the volume, if all that is on disk as well.
    pub(super) kept_for: Option<VolumeId>,
}

impl Held {
    /// Whether it was given for a volume that holds this.
    pub(super) fn is_for(&self, content: &Content) -> bool {
        self.contents.is_empty() || self.contents.contains(content)
    }
}
