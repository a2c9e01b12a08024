//! The data directory: who may use it, and what lies where in it.
//!
//! ```text
//! LOCK         locked while a process uses the directory
//! FORMAT       version of the layout
//! IDENTITY     cluster, node and incarnation (I7)
//! JOINED       there once the node has taken part in the cluster, so that its log isn't empty (I7); JOINED.ready before
//! ADDRESSES    where the members are ([`super::addresses`])
//! RESTORING    there while it is being filled from a backup: no server starts with it
//! FROZEN       there while the server holds still for a copy, and in that copy ([`super::frozen`])
//! OUTDATED     there if the directory turned out to be an older copy, without entries that the node had acknowledged (I7)
//! wal/ view/ snapshots/
//! ```
//!
//! The small files are text with a checksum in the last line. Each is written under a temporary name, synced, renamed,
//! and its directory synced. Nothing here reads or repairs what is in the sub-directories.

mod checked;
mod error;
mod joined;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

#[cfg(any(test, feature = "testing"))]
pub(super) use checked::mended;
pub(super) use checked::{field, read_checked, with_checksum};
pub use error::LayoutError;
use holdfast_core::domain::{ClusterId, Incarnation, NodeId};
use holdfast_core::fs::{self, File, Fs, OpenMode};
pub use joined::Joined;

/// Version of the layout that this program writes, and the newest that it reads.
pub const FORMAT: u32 = 1;

const LOCK_FILE: &str = "LOCK";
const FORMAT_FILE: &str = "FORMAT";
const IDENTITY_FILE: &str = "IDENTITY";
const JOINED_FILE: &str = "JOINED";
/// The note before it holds. Giving it its name takes no room, so a disk that is full by then ends no server (I9).
const READY_FILE: &str = "JOINED.ready";
const OUTDATED_FILE: &str = "OUTDATED";
/// See [`super::restoring`].
pub(super) const RESTORING_FILE: &str = "RESTORING";
pub(super) const DIRECTORIES: [&str; 3] = ["wal", "view", "snapshots"];
/// What may lie in a directory whose making was cut short, or in a fresh file system.
const UNFINISHED: [&str; 5] = [LOCK_FILE, FORMAT_FILE, "FORMAT.tmp", "IDENTITY.tmp", "lost+found"];

/// Whose directory the configuration says it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
}

/// Whose directory it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// This life of the directory; minted when it was made.
    pub incarnation: Incarnation,
}

/// A data directory that this process holds. The lock goes when it is dropped.
#[derive(Debug)]
pub struct DataDir {
    fs: Fs,
    path: PathBuf,
    identity: Identity,
    _lock: File,
}

impl DataDir {
    /// Locks the directory and checks that it is this node's; makes it if it is empty or absent.
    ///
    /// # Errors
    /// [`LayoutError`], which says what to do.
    pub fn open_or_create(
        fs: impl Into<Fs>,
        path: &Path,
        expected: ExpectedIdentity,
    ) -> Result<Self, LayoutError> {
        Self::open_or_create_with(fs, path, expected, || {
            Incarnation::new(holdfast_core::runtime::draw_uuid())
        })
    }

    /// The same, with the source of a new directory's incarnation given, for simulation.
    ///
    /// # Errors
    /// [`LayoutError`], which says what to do.
    pub fn open_or_create_with(
        fs: impl Into<Fs>,
        path: &Path,
        expected: ExpectedIdentity,
        mint: impl FnOnce() -> Incarnation,
    ) -> Result<Self, LayoutError> {
        let fs = fs.into();
        if Self::is_half_restored(&fs, path)? {
            return Err(LayoutError::Restoring { path: path.to_owned() });
        }
        Self::open(fs, path, expected, mint)
    }

    pub(super) fn open(
        fs: Fs,
        path: &Path,
        expected: ExpectedIdentity,
        mint: impl FnOnce() -> Incarnation,
    ) -> Result<Self, LayoutError> {
        if !fs.exists(path)? {
            fs.create_dir_all(path)?;
            fs.sync_dir(fs::parent(path))?;
        }
        let names = fs.read_dir(path)?;
        let known = names.iter().any(|name| name == IDENTITY_FILE);
        let stranger = names.iter().find(|name| !UNFINISHED.contains(&name.as_str()));
        if let Some(example) = stranger.filter(|_| !known) {
            return Err(LayoutError::NoIdentity {
                path: path.to_owned(),
                example: example.clone(),
            });
        }
        let lock = lock(&fs, path)?;
        check_format(&fs, path, known)?;
        let outdated = path.join(OUTDATED_FILE);
        if fs.exists(&outdated)? {
            return Err(LayoutError::Outdated { file: outdated });
        }
        let identity = if fs.exists(&path.join(IDENTITY_FILE))? {
            read_identity(&fs, path, expected)?
        } else {
            let identity =
                Identity { cluster: expected.cluster, node: expected.node, incarnation: mint() };
            fs.write_atomically(&path.join(FORMAT_FILE), &format_text())?;
            fs.write_atomically(&path.join(IDENTITY_FILE), &identity_text(&identity))?;
            identity
        };
        for name in DIRECTORIES {
            fs.create_dir_all(&path.join(name))?;
        }
        fs.sync_dir(path)?;
        let directory = Self { fs, path: path.to_owned(), identity, _lock: lock };
        directory.joined().prepare()?;
        Ok(directory)
    }

    /// Whose it is.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    pub(super) fn fs(&self) -> &Fs {
        &self.fs
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Notes that this is an older copy of the node's data, so that it is never used again.
    ///
    /// # Errors
    /// If that can't be written.
    pub fn note_outdated(&self, why: &str) -> io::Result<()> {
        let text = with_checksum(format!("incarnation {}\n{why}\n", self.identity.incarnation));
        self.fs.write_atomically(&self.path.join(OUTDATED_FILE), &text)
    }

    /// Whether a server runs with a directory. One on a file system that can't be written to has none.
    ///
    /// # Errors
    /// If the lock can't be tried.
    pub fn is_in_use(fs: &Fs, path: &Path) -> io::Result<bool> {
        match fs.open(&path.join(LOCK_FILE), OpenMode::ReadWrite) {
            Ok(lock) => Ok(!lock.try_lock_exclusive()?),
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ReadOnlyFilesystem) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Whose a directory is, that a server may use.
    ///
    /// # Errors
    /// If it is none, or another one's.
    pub fn identity_of(
        fs: &Fs,
        path: &Path,
        expected: ExpectedIdentity,
    ) -> Result<Identity, LayoutError> {
        read_identity(fs, path, expected)
    }

    /// The log's directory.
    pub fn wal(&self) -> PathBuf {
        self.path.join("wal")
    }

    /// The view's directory.
    pub fn view(&self) -> PathBuf {
        self.path.join("view")
    }

    /// The snapshots' directory.
    pub fn snapshots(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// The note that this node has been a member.
    pub fn joined(&self) -> Joined {
        Joined {
            fs: self.fs.clone(),
            file: self.path.join(JOINED_FILE),
            ready: self.path.join(READY_FILE),
            incarnation: self.identity.incarnation,
        }
    }
}

fn lock(fs: &Fs, path: &Path) -> Result<File, LayoutError> {
    let file = path.join(LOCK_FILE);
    let lock = match fs.open(&file, OpenMode::CreateNew) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => fs.open(&file, OpenMode::ReadWrite)?,
        opened => opened?,
    };
    if lock.try_lock_exclusive()? {
        Ok(lock)
    } else {
        Err(LayoutError::InUse { path: path.to_owned() })
    }
}

fn check_format(fs: &Fs, path: &Path, must_exist: bool) -> Result<(), LayoutError> {
    let file = path.join(FORMAT_FILE);
    if !fs.exists(&file)? {
        let missing = LayoutError::Damaged { file, what: "it is missing" };
        return if must_exist { Err(missing) } else { Ok(()) };
    }
    let text = read_checked(fs, &file)?;
    match field::<u32>(&text, "version") {
        Some(1..=FORMAT) => Ok(()),
        Some(found) if found > FORMAT => {
            Err(LayoutError::NewerFormat { path: path.to_owned(), found })
        }
        _ => Err(LayoutError::Damaged { file, what: "it names no version" }),
    }
}

fn read_identity(
    fs: &Fs,
    path: &Path,
    expected: ExpectedIdentity,
) -> Result<Identity, LayoutError> {
    let file = path.join(IDENTITY_FILE);
    let text = read_checked(fs, &file)?;
    let parsed = (field(&text, "cluster"), field(&text, "node"), field(&text, "incarnation"));
    let (Some(cluster), Some(node), Some(incarnation)) = parsed else {
        return Err(LayoutError::Damaged { file, what: "a line is missing or malformed" });
    };
    let identity = Identity { cluster, node: NodeId::new(node), incarnation };
    if identity.cluster != expected.cluster {
        return Err(LayoutError::AnotherCluster {
            path: path.to_owned(),
            found: identity.cluster,
            expected: expected.cluster,
        });
    }
    if identity.node != expected.node {
        return Err(LayoutError::AnotherNode {
            path: path.to_owned(),
            found: identity.node,
            expected: expected.node,
        });
    }
    Ok(identity)
}

fn format_text() -> Vec<u8> {
    with_checksum(format!("version {FORMAT}\n"))
}

fn identity_text(identity: &Identity) -> Vec<u8> {
    with_checksum(format!(
        "cluster {}\nnode {}\nincarnation {}\n",
        identity.cluster, identity.node, identity.incarnation
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::fs::StdFs;

    #[test]
    fn a_lock_that_cannot_be_tried_is_no_sign_that_no_server_runs() {
        let (dir, fs) = (tempfile::tempdir().unwrap(), Fs::from(StdFs));
        assert!(!DataDir::is_in_use(&fs, dir.path()).unwrap());
        std::fs::create_dir(dir.path().join(LOCK_FILE)).unwrap();
        DataDir::is_in_use(&fs, dir.path()).unwrap_err();
    }
}
