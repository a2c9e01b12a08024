//! Errors of the spool.

use std::io;
use std::path::PathBuf;

use holdfast_core::domain::{ClusterId, DeviceId, FieldError, KeyVersion, VolumeId};

/// An error from a spool operation. Existing entries are neither lost nor changed.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// Another process holds the spool's lock.
    #[error("{} is in use by another process: only one agent may run", path.display())]
    InUse {
        /// Path of the spool directory that another process has locked.
        path: PathBuf,
    },
    /// An I/O error. [`io::ErrorKind::StorageFull`] and a read-only file system are transient, and
    /// the spool stays usable after them.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// An earlier write or fsync failed, so the state on disk is unknown. The spool accepts nothing
    /// until the agent has restarted and read it again.
    #[error("the spool has failed and accepts nothing until the agent restarts: {0}")]
    Broken(String),
    /// The spool is full, and no entry may be discarded.
    #[error(
        "the spool is full: {usage}; nothing is dropped from it, so no new key is generated until \
         a server has accepted some"
    )]
    Full {
        /// A description of the spool limit that was reached: the number of keys or their total
        /// size.
        usage: String,
    },
    /// The escrow or report to be spooled belongs to another device than the spool does.
    #[error("the escrow is for device {0}, but the spool belongs to another device")]
    ForeignDevice(DeviceId),
    /// The escrow is for a different cluster than a pending escrow of the same volume.
    #[error(
        "the escrow is for cluster {0}, but another one of this volume is waiting for another \
         cluster"
    )]
    ForeignCluster(ClusterId),
    /// An escrow of this volume with the same or a later version is already pending.
    #[error("version {waiting} of the key of volume {volume} is waiting already")]
    VersionAlreadyPending {
        volume: VolumeId,
        /// The newest version of the volume's key that is already pending in the spool.
        waiting: KeyVersion,
    },
    /// No pending spool entry has this sequence number.
    #[error("no entry {0} waits in the spool")]
    NoSuchEntry(u64),
    /// The receipt does not match the key in the spool entry with this number.
    #[error("the receipt is not for the key of entry {0}")]
    ForeignReceipt(u64),
    /// A field of the data to be spooled, such as a report's device id, is malformed.
    #[error(transparent)]
    Field(#[from] FieldError),
}

/// The reason why a spool file is unusable. The file is left in place, and is never sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The spool file cannot be read, because of this I/O error.
    #[error("it can't be read: {0}")]
    Unreadable(String),
    /// The file is not a spool entry: its name or magic number is wrong, or it is shorter than a
    /// header.
    #[error("it is not a spool entry")]
    NoEntry,
    /// The spool file has this newer format version: a later version of the agent wrote it.
    #[error("it has format {0}, which this version doesn't know: a later version wrote it")]
    Newer(u16),
    /// The spool file is corrupt: its checksum or length does not match.
    #[error("its checksum is wrong: the disk has damaged it")]
    Corrupt,
    /// The spool entry is of the wrong kind, cannot be decoded, or has a missing or invalid field.
    #[error("it is not well-formed: {0}")]
    Malformed(String),
    /// The file belongs to another device: the spool was copied from another machine.
    #[error("it belongs to device {0}: the spool was copied from another machine")]
    ForeignDevice(DeviceId),
}
