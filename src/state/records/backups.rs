//! The stored status of scheduled backups.

use holdfast_core::domain::{NodeId, Timestamp, limits};

use super::StoredBackup;

/// The status of the cluster's scheduled backups: the last one started, and the newest one stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupRecord {
    /// The node that started the last backup.
    pub node: NodeId,
    /// The start time of the last backup.
    pub begun_at: Timestamp,
    /// Whether the last backup has not yet been reported as finished.
    pub running: bool,
    /// The newest scheduled backup that was stored; `None` if none has finished yet.
    pub stored: Option<StoredBackup>,
}

impl BackupRecord {
    /// Returns true if the backup is presumed to be still running. It times out, because its node
    /// may have stopped or may be unable to reach the destination.
    pub fn is_running(&self, now: Timestamp) -> bool {
        let end = self.begun_at.as_millis().saturating_add(limits::BACKUP_TIMEOUT_MS);
        self.running && now.as_millis() < end
    }
}
