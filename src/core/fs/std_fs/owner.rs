//! Checks the Unix owners of a directory tree. Permissions do not stop root, whose new files the
//! tree's owner could not open.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::fs::{OwnerError, with_path};

const ROOT_UID: u32 = 0;

/// Checks that the user with the uid `user` may write at `path`.
pub(super) fn check(path: &Path, user: u32) -> Result<(), OwnerError> {
    let path = std::path::absolute(path)?;
    for nearest in path.ancestors() {
        let metadata = match std::fs::metadata(nearest) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                continue;
            }
            read => read.map_err(|error| with_path(nearest, "get the owner of", error))?,
        };

        let owner = metadata.uid();
        let exists = nearest == path;
        if owner != user && (exists || owner != ROOT_UID) {
            return Err(OwnerError::OtherUser { path: nearest.to_owned(), owner, user });
        }

        if exists && metadata.is_dir() {
            let foreign = foreign_file(nearest, user);
            if let Some((file, owner)) = foreign.map_err(|e| with_path(nearest, "list", e))? {
                return Err(OwnerError::Mixed { dir: nearest.to_owned(), file, owner, user });
            }
        }
        break;
    }

    Ok(())
}

/// Returns a file below `dir` that does not belong to `user`, with its owner.
fn foreign_file(dir: &Path, user: u32) -> io::Result<Option<(PathBuf, u32)>> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let foreign = std::fs::symlink_metadata(entry.path()).and_then(|metadata| {
            // A link's owner has no effect, and root owns `lost+found` on every mount point.
            if metadata.is_symlink() || entry.file_name() == "lost+found" {
                Ok(None)
            } else if metadata.uid() != user {
                Ok(Some((entry.path(), metadata.uid())))
            } else if metadata.is_dir() {
                foreign_file(&entry.path(), user)
            } else {
                Ok(None)
            }
        });

        match foreign {
            Ok(None) => {}
            // A running server has removed the file since it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            foreign => return foreign,
        }
    }

    Ok(None)
}
