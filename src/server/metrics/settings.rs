//! Metrics of the replicated settings, and of the backups that they schedule.

use std::fmt;
use std::time::Duration;

use holdfast_core::domain::{DAY_MS, SettingGroup, Timestamp};
use holdfast_service::ServiceError;
use holdfast_state::query;

use super::{MetricWriter, Sources};

impl Sources {
    pub(super) fn settings(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        let problems = self.running.problems.lock().clone();
        out.gauges(
            "settings_not_applied",
            "Whether this server cannot apply a group of the cluster's settings",
            "group",
            SettingGroup::ALL.iter().map(|one| (one.as_str(), problems.contains_key(one).into())),
        )
    }

    /// Returns when the newest scheduled backup was taken, and for how long the next one has been
    /// overdue. Without a schedule, one is due a day after the newest, or after the oldest audit
    /// record, so that the alert also fires for a cluster that never had backups.
    pub(super) fn backup_age(&self) -> Result<(Timestamp, Duration), ServiceError> {
        let scheduler = self.running.backups.lock().clone();
        if let Some(scheduler) = scheduler {
            return scheduler.age();
        }
        let (view, now) = (self.context.consensus().state_store(), self.context.now());
        let newest = query::backups(view)?.and_then(|last| last.stored).map(|last| last.taken_at);
        let oldest = query::audit_records(view, 1, u64::MAX, 1)?.first().map(|record| record.time);
        let due = newest.or(oldest).unwrap_or(now).as_millis().saturating_add(DAY_MS);
        Ok((newest.unwrap_or_default(), Duration::from_millis(now.as_millis().saturating_sub(due))))
    }
}
