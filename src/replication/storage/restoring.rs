//! Restoring a backup into a data directory. The directory carries a marker during the restore, so
//! that a partial restore is never mistaken for a server's data.

use std::path::Path;

use holdfast_core::domain::Incarnation;
use holdfast_core::fs::Fs;

use super::layout::{DIRECTORIES, DataDir, ExpectedIdentity, LayoutError, RESTORING_FILE};

impl DataDir {
    /// Prepares a directory as the target of a restore, deleting its contents. The directory may
    /// hold an interrupted restore, or belong to a node that has not joined a cluster yet. Nothing
    /// else can open it until [`DataDir::end_restore`] is called.
    ///
    /// # Errors
    /// Returns [`LayoutError::Used`] if the node has been in a cluster.
    pub fn begin_restore(
        fs: impl Into<Fs>,
        path: &Path,
        expected: ExpectedIdentity,
    ) -> Result<Self, LayoutError> {
        let fs = fs.into();
        Self::check_writable(&fs, path)?;

        let is_retry = fs.exists(&path.join(RESTORING_FILE))?;
        let directory = Self::open(fs, path, expected, || {
            Incarnation::new(holdfast_core::runtime::random_uuid())
        })?;
        if !is_retry && directory.joined().is_set()? {
            return Err(LayoutError::Used { path: path.to_owned() });
        }

        let fs = directory.fs();
        fs.write_atomically(&path.join(RESTORING_FILE), b"")?;

        for name in DIRECTORIES {
            fs.remove_dir_all(&path.join(name))?;
            fs.create_dir_all(&path.join(name))?;
        }
        fs.sync_dir(path)?;
        Ok(directory)
    }

    /// Returns true if a restore into the directory has started but not finished.
    pub fn is_half_restored(fs: &Fs, path: &Path) -> std::io::Result<bool> {
        fs.exists(&path.join(RESTORING_FILE))
    }

    /// Marks the restore as complete, which allows a server to start.
    pub fn end_restore(&self) -> Result<(), LayoutError> {
        self.joined().set()?;
        self.fs().remove_file(&self.path().join(RESTORING_FILE))?;
        Ok(self.fs().sync_dir(self.path())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::domain::{ClusterId, NodeId};
    use holdfast_core::fs::sim::SimFs;

    const EXPECTED: ExpectedIdentity =
        ExpectedIdentity { cluster: ClusterId::from_bytes([1; 16]), node: NodeId::new(4) };

    #[test]
    fn partial_restore_blocks_server_start_and_can_be_restarted() {
        let fs = SimFs::new();
        let path = Path::new("/data");

        drop(DataDir::begin_restore(fs.clone(), path, EXPECTED).unwrap());
        let refused = DataDir::open_or_create(fs.clone(), path, EXPECTED).unwrap_err();
        assert!(matches!(refused, LayoutError::Restoring { .. }), "{refused}");

        let retried = DataDir::begin_restore(fs.clone(), path, EXPECTED).unwrap();
        retried.end_restore().unwrap();
        drop(retried);

        let restored = DataDir::open_or_create(fs.clone(), path, EXPECTED).unwrap();
        assert!(restored.joined().is_set().unwrap(), "it may never start without its log");
        drop(restored);

        let refused = DataDir::begin_restore(fs, path, EXPECTED).unwrap_err();
        assert!(matches!(refused, LayoutError::Used { .. }), "{refused}");
    }
}
