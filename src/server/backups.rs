//! Backup locations and scheduled backups.

pub(crate) mod bucket;
mod http;
mod key;
mod location;
mod name;
mod pieces;
mod retention;
mod schedule;

pub(super) use key::keep_backup_key;
pub use location::{BackupLocation, BackupLocationError, ListedBackup, OpenedBackup, open_backup};
pub use name::BackupName;
pub(crate) use pieces::pieces;
pub(super) use schedule::BackupScheduler;
