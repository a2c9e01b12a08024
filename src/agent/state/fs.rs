//! The file system of the agent's state directory. Every write has a timeout, so that the agent
//! treats a frozen file system like a full one, and continues to report.

use std::io;
use std::path::Path;

use holdfast_core::fs::{File, FileSystem, OpenMode, StdFs};

use crate::platform::timeouts::{self, IO_TIMEOUT};

/// The real file system, with a timeout for each change. No change starts while an earlier one is
/// blocked, so a change that completes after its timeout cannot overwrite a later one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StateFs;

/// Runs a change of the state directory, with a timeout.
pub(crate) fn change<T: Send + 'static>(
    path: &Path,
    change: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let path = path.to_owned();
    timeouts::call_sync("the disk of the state directory", IO_TIMEOUT, move || change(&path))
}

/// Returns true for the errors of a disk that accepts no writes now, but is intact and may recover.
pub(crate) fn is_unwritable(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull, TimedOut};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem | TimedOut)
}

/// Ignores a failure of housekeeping at startup if the cause is an unwritable disk. The agent must
/// start anyway in order to report, and each round detects and shows that fault.
pub(crate) fn unless_unwritable(housekeeping: io::Result<()>) -> io::Result<()> {
    match housekeeping {
        Err(error) if is_unwritable(&error) => Ok(()),
        outcome => outcome,
    }
}

impl FileSystem for StateFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        match mode {
            OpenMode::Read => StdFs.open(path, mode),
            _ => change(path, move |path| StdFs.open(path, mode)),
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() { Ok(()) } else { change(path, |path| StdFs.create_dir_all(path)) }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        change(path, |path| StdFs.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        change(path, |path| StdFs.remove_dir_all(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let to = to.to_owned();
        change(from, move |from| StdFs.rename(from, &to))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        change(path, |path| StdFs.sync_dir(path))
    }

    fn write_atomically_as(&self, path: &Path, contents: &[u8], mode: OpenMode) -> io::Result<()> {
        let contents = contents.to_vec();
        change(path, move |path| StdFs.write_atomically_as(path, &contents, mode))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<String>> {
        StdFs.read_dir(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        StdFs.exists(path)
    }

    fn file_len(&self, path: &Path) -> io::Result<u64> {
        StdFs.file_len(path)
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        StdFs.available_bytes(path)
    }
}
