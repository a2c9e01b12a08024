//! The stored status of scheduled backups.

use holdfast_core::domain::{NodeId, Text, Timestamp, limits};

use super::StoredFile;

/// The status of the cluster's scheduled backups: the last one started, and the stored ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupRecord {
    /// The node that started the last backup.
    pub node: NodeId,
    /// The start time of the last backup, by the clock of that node.
    pub begun_at: Timestamp,
    /// Whether the last backup has not yet been reported as finished or failed.
    pub running: bool,
    /// The backups that are expected at the backup location, ordered by audit sequence number.
    pub stored: Vec<StoredFile>,
    /// The last attempt that failed, even if a later one has succeeded.
    pub failure: Option<BackupFailure>,
}

/// A scheduled backup that has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupFailure {
    /// The node that attempted the backup.
    pub node: NodeId,
    /// When the attempt failed, by the clock of that node.
    pub at: Timestamp,
    /// The error with its causes.
    pub error: Text,
}

impl BackupRecord {
    /// Returns true if the backup is presumed to be still running. A backup times out, because its
    /// node may have stopped. A start time that is far in the future also counts as timed out,
    /// because it comes from a wrong clock.
    pub fn is_running(&self, now: Timestamp) -> bool {
        self.running && self.age_ms(now) < limits::BACKUP_TIMEOUT_MS
    }

    /// Returns the distance between the start of the last backup and `now`, in milliseconds.
    pub(crate) fn age_ms(&self, now: Timestamp) -> u64 {
        self.begun_at.as_millis().abs_diff(now.as_millis())
    }

    /// Returns the audit sequence number of the newest stored backup, or 0 if there is none.
    pub fn newest_sequence(&self) -> u64 {
        self.stored.last().map_or(0, |newest| newest.sequence)
    }
}
