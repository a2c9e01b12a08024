//! The paths on a server's host that the replicated settings must not name.
//!
//! An administrator of the cluster chooses where the servers write audit records and backups, but
//! has no rights on their hosts. A foreign file in the data directory or the spool, or a foreign
//! line in the checkpoint file, could stop a server or hide a rewrite of the audit log.

use std::io;
use std::path::{Component, Path, PathBuf};

use holdfast_core::settings::{ConfigError, invalid_setting};

use super::Config;

/// One of a server's own files or directories.
#[derive(Debug, Clone)]
struct ReservedPath {
    /// The key of the server's configuration that names the path.
    key: &'static str,
    path: PathBuf,
}

/// A server's own files and directories.
#[derive(Debug, Clone, Default)]
pub struct ReservedPaths(Vec<ReservedPath>);

impl ReservedPaths {
    /// Returns the data directory, the spool and the checkpoint file of a server.
    pub(crate) fn of(config: &Config) -> Self {
        let mut reserved = Self::data_dir(&config.data_dir);
        let spool = config.audit.syslog_spool.clone();
        reserved.0.push(ReservedPath { key: "audit.syslog_spool", path: spool });
        if let Some(path) = config.audit.checkpoint_file.clone() {
            reserved.0.push(ReservedPath { key: "audit.checkpoint_file", path });
        }

        reserved
    }

    /// Returns a set that holds only the data directory. Checkpoints, forwarded audit records and
    /// backups must lie outside it, so that they are not rolled back when the directory is replaced
    /// with an old copy.
    pub(super) fn data_dir(path: &Path) -> Self {
        Self(vec![ReservedPath { key: "data_dir", path: path.to_owned() }])
    }

    /// Checks that the value of `key` is an absolute path outside the reserved ones. No file is
    /// accessed, so a validation reveals nothing about the host's other files.
    pub(super) fn check_name(&self, key: &'static str, path: &Path) -> Result<(), ConfigError> {
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(invalid_setting(key, "must be an absolute path without `..` in it"));
        }

        match self.0.iter().find(|reserved| path.starts_with(&reserved.path)) {
            Some(reserved) => Err(invalid_setting(key, format!("must not be in {}", reserved.key))),
            None => Ok(()),
        }
    }

    /// Checks that no symbolic link, such as `/proc/self/root`, leads `path` into a reserved path.
    /// Call this before each write, because a link's target may appear later. It blocks for as long
    /// as the file system of `path` hangs, so never call it on an async thread.
    pub(super) fn check_target(&self, path: &Path) -> io::Result<()> {
        let target = resolve(path);
        match self.0.iter().find(|reserved| target.starts_with(resolve(&reserved.path))) {
            Some(reserved) => Err(io::Error::other(format!("it leads into {}", reserved.key))),
            None => Ok(()),
        }
    }
}

/// Resolves the symbolic links in the part of a path that exists.
fn resolve(path: &Path) -> PathBuf {
    for existing in path.ancestors() {
        if let Ok(missing) = path.strip_prefix(existing)
            && let Ok(resolved) = existing.canonicalize()
        {
            return resolved.components().chain(missing.components()).collect();
        }
    }

    path.to_owned()
}
