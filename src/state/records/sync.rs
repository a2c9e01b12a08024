//! The status of the `holdfast key sync` services.

use holdfast_core::domain::{OperatorName, Text, Timestamp, limits};

/// How a pass of a sync service ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncOutcome {
    /// Every valid key of the source is stored.
    Succeeded,
    /// The source or the cluster was unavailable.
    Failed,
    /// The source refused the login, or withheld keys.
    Denied,
}

/// The result of one pass of a sync service over one source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncReport {
    /// The domain controller's host or the Entra tenant.
    pub source: Text,
    pub outcome: SyncOutcome,
    /// A description of what failed or was refused; empty if nothing was.
    pub problem: Text,
    /// The number of keys that the source listed in the last full comparison.
    pub keys: u64,
    /// The number of the source's keys that cannot be imported.
    pub refused: u64,
    /// When the service's certificate expires.
    pub certificate_not_after: Timestamp,
}

/// The status of one sync service for one source. The times are those of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncStatus {
    /// The operator name in the service's certificate.
    pub service: OperatorName,
    /// The service's last report about the source.
    pub report: SyncReport,
    pub first_reported_at: Timestamp,
    /// When the last successful pass was reported; `None` if none was.
    pub succeeded_at: Option<Timestamp>,
}

impl SyncStatus {
    /// Returns true if no pass has succeeded for [`limits::SYNC_OVERDUE_MS`].
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        let since = self.succeeded_at.unwrap_or(self.first_reported_at);
        now.as_millis().saturating_sub(since.as_millis()) >= limits::SYNC_OVERDUE_MS
    }
}

/// The record with all sync statuses, ordered by source and service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Syncs {
    pub(crate) statuses: Vec<SyncStatus>,
}
