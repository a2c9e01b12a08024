//! A data directory while it is filled from a backup. It is marked for that time, so that nothing half-done is taken for a server's data.

use std::path::Path;

use holdfast_core::domain::Incarnation;
use holdfast_core::fs::Fs;

use super::layout::{DIRECTORIES, DataDir, ExpectedIdentity, LayoutError, RESTORING_FILE};

impl DataDir {
    /// Takes a directory for what is in a backup. It may have been one before, or that of a node that was in no cluster yet: what is in it
    /// goes away. Until [`DataDir::end_restore`] nothing else opens it.
    ///
    /// # Errors
    /// [`LayoutError::Used`] if the node was in a cluster; else as [`DataDir::open_or_create`].
    pub fn begin_restore(
        fs: impl Into<Fs>,
        path: &Path,
        expected: ExpectedIdentity,
    ) -> Result<Self, LayoutError> {
        let fs = fs.into();
        let again = fs.exists(&path.join(RESTORING_FILE))?;
        let mint = || Incarnation::new(holdfast_core::runtime::draw_uuid());
        let directory = Self::open(fs, path, expected, mint)?;
        if !again && directory.joined().is_noted()? {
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

    /// Whether a restore into a directory has begun and not ended.
    ///
    /// # Errors
    /// If it can't be read.
    pub fn is_half_restored(fs: &Fs, path: &Path) -> std::io::Result<bool> {
        fs.exists(&path.join(RESTORING_FILE))
    }

    /// The backup is restored: a server may start.
    ///
    /// # Errors
    /// If that can't be made durable.
    pub fn end_restore(&self) -> Result<(), LayoutError> {
        self.joined().note()?;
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
    fn no_server_starts_with_a_directory_that_is_half_restored_and_a_restore_may_begin_anew() {
        let (fs, path) = (SimFs::new(), Path::new("/data"));
        drop(DataDir::begin_restore(fs.clone(), path, EXPECTED).unwrap());
        let refused = DataDir::open_or_create(fs.clone(), path, EXPECTED).unwrap_err();
        assert!(matches!(refused, LayoutError::Restoring { .. }), "{refused}");
        let again = DataDir::begin_restore(fs.clone(), path, EXPECTED).unwrap();
        again.end_restore().unwrap();
        drop(again);
        let whole = DataDir::open_or_create(fs.clone(), path, EXPECTED).unwrap();
        assert!(whole.joined().is_noted().unwrap(), "it may never start without its log");
        drop(whole);
        let refused = DataDir::begin_restore(fs, path, EXPECTED).unwrap_err();
        assert!(matches!(refused, LayoutError::Used { .. }), "{refused}");
    }
}
