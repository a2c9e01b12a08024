//! Reads the copy of the root key that is kept away from the servers.

use std::fs::File;
use std::io::IsTerminal as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use holdfast_client::console::CliError;
use holdfast_core::crypto::RootKey;
use holdfast_core::domain::ClusterId;
use holdfast_core::fs::{parent, text};
use holdfast_service::parse_root_key;
use rustix::fs::{Advice, FsWord};

/// Maximum size of a root key file, in bytes.
const MAX_FILE_BYTES: u64 = 1024;
/// Directories whose file systems belong to the host, and are lost or stolen with it.
const HOST_DIRECTORIES: [&str; 12] = [
    "/",
    "/boot",
    "/etc",
    "/home",
    "/opt",
    "/root",
    "/srv",
    "/tmp",
    "/usr",
    "/var",
    "/var/lib/holdfast",
    "/var/tmp",
];
/// The type of tmpfs in statfs(2).
const TMPFS_MAGIC: FsWord = 0x0102_1994;

fn unusable(path: &Path, why: impl std::fmt::Display) -> CliError {
    CliError::usage(format!("{}: {why}", path.display()))
}

/// Returns true if the file at `path`, which need not exist, is in memory or on one of the host's
/// own file systems.
pub(crate) fn is_on_this_host(path: &Path) -> Result<bool, CliError> {
    let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let dir = parent(&real);
    let device = dir.metadata().map_err(|error| unusable(dir, error))?.dev();
    let kind = rustix::fs::statfs(dir).map_err(|error| unusable(dir, error))?.f_type;
    let shares_device = |own: &&str| Path::new(own).metadata().is_ok_and(|own| own.dev() == device);
    Ok(kind == TMPFS_MAGIC || HOST_DIRECTORIES.iter().any(shares_device))
}

/// Fails if a copy at `path` would be lost together with this host.
pub(crate) fn check_location(path: &Path) -> Result<(), CliError> {
    if !is_on_this_host(path)? {
        return Ok(());
    }
    Err(unusable(
        path,
        "is on this host's own disk or in its memory, so it is not an offline copy: use a removable medium",
    ))
}

/// Reads a copy from its medium, bypassing the page cache. Any mode is accepted, because the file
/// systems of removable media often have none.
pub(crate) fn read(path: &Path) -> Result<RootKey, CliError> {
    let read = || {
        let file = File::open(path)?;
        if file.metadata()?.is_file() {
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        text::read_from(file, MAX_FILE_BYTES)
    };
    let text = read().map_err(|error: std::io::Error| unusable(path, error))?;
    parse_root_key(&text).map_err(|fault| unusable(path, fault))
}

/// Reads a copy from standard input. On a terminal, prompts for it without echo.
pub(crate) fn read_stdin() -> Result<RootKey, CliError> {
    let name = Path::new("standard input");
    let text = if std::io::stdin().is_terminal() {
        rpassword::prompt_password("Root key (the line in root.key): ").map(Into::into)
    } else {
        text::read_from(std::io::stdin().lock(), MAX_FILE_BYTES)
    };
    let text = text.map_err(|error| unusable(name, error))?;
    parse_root_key(&text).map_err(|fault| unusable(name, fault))
}

/// Returns the check value of a root key, in the form of `root_key_copy_check`.
pub(crate) fn check_value(root: &RootKey, cluster: ClusterId) -> Result<String, CliError> {
    root.check_value(cluster).map(hex::encode).map_err(|error| CliError::failed(error.to_string()))
}
