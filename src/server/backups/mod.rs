//! Backup locations and scheduled backups.

mod bucket;
mod http;
mod location;
mod name;
mod retention;
mod schedule;

pub use location::{BackupLocation, BackupLocationError, ListedBackup, OpenedBackup, open_backup};
pub use name::BackupName;
pub(super) use schedule::BackupScheduler;
