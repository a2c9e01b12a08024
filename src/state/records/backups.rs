//! Scheduled backups, as the tables hold them.

use holdfast_core::domain::{NodeId, Timestamp, limits};

use super::StoredBackup;

/// The scheduled backups of the cluster: the last that was begun, and the newest that is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupRecord {
    /// The node that began the last one.
    pub node: NodeId,
    /// When.
    pub begun_at: Timestamp,
    /// Whether that one has no end yet.
    pub running: bool,
    /// The newest that is kept.
    pub stored: Option<StoredBackup>,
}

impl BackupRecord {
    /// Whether its node is still at work, as far as anybody knows: it may have stopped, or fail to reach the place.
    pub fn is_running(&self, now: Timestamp) -> bool {
        let end = self.begun_at.as_millis().saturating_add(limits::BACKUP_MS);
        self.running && now.as_millis() < end
    }
}
