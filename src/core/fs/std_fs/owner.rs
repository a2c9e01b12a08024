//! Checks the Unix owners of a directory tree. Permissions alone are not enough: root can write
//! into any tree, and the tree's owner could then not open the new files.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::fs::{OwnerError, with_path};

const ROOT_UID: u32 = 0;

/// A file that belongs to another user.
struct ForeignFile {
    path: PathBuf,
    /// The uid of the file's owner.
    owner: u32,
}

/// Checks that the user with the uid `user` may write at `path`.
pub(super) fn check(path: &Path, user: u32) -> Result<(), OwnerError> {
    let path = std::path::absolute(path)?;

    // Find the nearest of `path` and its ancestors whose owner can be read. Only that one is
    // checked.
    for nearest in path.ancestors() {
        let metadata = match std::fs::metadata(nearest) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                continue;
            }
            Err(error) => return Err(with_path(nearest, "get the owner of", error).into()),
            Ok(metadata) => metadata,
        };

        let owner = metadata.uid();
        let exists = nearest == path;

        // An existing path must belong to the user. A new path may also be created in a directory
        // that belongs to root.
        if owner != user && (exists || owner != ROOT_UID) {
            return Err(OwnerError::OtherUser { path: nearest.to_owned(), owner, user });
        }

        if exists && metadata.is_dir() {
            let foreign_file =
                find_foreign_file(nearest, user).map_err(|e| with_path(nearest, "list", e))?;
            if let Some(ForeignFile { path: file, owner }) = foreign_file {
                return Err(OwnerError::Mixed { dir: nearest.to_owned(), file, owner, user });
            }
        }
        break;
    }

    Ok(())
}

/// Returns a file below `dir` that does not belong to `user`.
fn find_foreign_file(dir: &Path, user: u32) -> io::Result<Option<ForeignFile>> {
    for entry in std::fs::read_dir(dir)? {
        match search_entry(&entry?, user) {
            Ok(None) => {}
            Ok(Some(file)) => return Ok(Some(file)),
            // A running server has removed the file since it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }

    Ok(None)
}

/// Returns the entry if it does not belong to `user`, or else a file below the entry that does not.
fn search_entry(entry: &std::fs::DirEntry, user: u32) -> io::Result<Option<ForeignFile>> {
    let path = entry.path();
    let metadata = std::fs::symlink_metadata(&path)?;

    // A link's owner has no effect, and root owns `lost+found` on every mount point.
    if metadata.is_symlink() || entry.file_name() == "lost+found" {
        return Ok(None);
    }
    if metadata.uid() != user {
        return Ok(Some(ForeignFile { path, owner: metadata.uid() }));
    }

    if metadata.is_dir() { find_foreign_file(&path, user) } else { Ok(None) }
}
