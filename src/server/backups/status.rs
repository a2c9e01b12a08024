//! The status of the scheduled backups, for the API, the console and the metrics.

use holdfast_core::domain::{DAY_MS, SettingGroup, Timestamp};
use holdfast_proto::v1;
use holdfast_state::{Store, StoreError, query};

use super::name::is_in_future;
use crate::config::backup::Schedule;

/// Time after which a backup that is due counts as overdue, in milliseconds.
pub(crate) const OVERDUE_MS: u64 = 3 * 3_600_000;

/// Returns the status of the scheduled backups, or `None` before the cluster is initialised.
///
/// The next backup is due at the first scheduled time after the newest backup or, if there is none,
/// after the oldest audit record. Without a schedule it is due one day after that point, so that a
/// cluster without recent backups is reported as a fault. A cluster that has no backup location and
/// never had a backup, such as a test cluster, is not marked as overdue.
pub(crate) fn backup_status(
    state: &impl Store,
    now: Timestamp,
) -> Result<Option<v1::BackupStatus>, StoreError> {
    let Some(oldest) = query::audit_records(state, 1, u64::MAX, 1)?.pop() else { return Ok(None) };

    let settings = query::settings(state, &[SettingGroup::Backup])?;
    let (stored, failure) =
        query::backups(state)?.map(|record| (record.stored, record.failure)).unwrap_or_default();
    let newest = stored.into_iter().rfind(|file| !is_in_future(file.taken_at, now));

    let since = newest.as_ref().map_or(oldest.time, |newest| newest.taken_at);
    let location = settings.get("backup.to").unwrap_or_default().to_owned();
    let due_ms = match Schedule::read(&settings) {
        Ok(schedule) if !location.is_empty() => schedule.next_after(since).as_millis(),
        // Without a location or a valid schedule, allow one day. An invalid schedule is reported
        // separately, as a problem of the settings.
        Ok(_) | Err(_) => since.as_millis().saturating_add(DAY_MS),
    };
    let late_ms = now.as_millis().saturating_sub(due_ms);
    // A cluster with neither a backup location nor a recorded backup is never overdue.
    let expects_backups = !location.is_empty() || newest.is_some();
    let overdue = expects_backups && late_ms > OVERDUE_MS;

    Ok(Some(v1::BackupStatus {
        location,
        newest_ms: newest.as_ref().map_or(0, |newest| newest.taken_at.as_millis()),
        newest_name: newest.map(|newest| newest.name.to_string()).unwrap_or_default(),
        late_ms,
        overdue,
        failure_ms: failure.as_ref().map_or(0, |failure| failure.at.as_millis()),
        failure_node_id: failure.as_ref().map_or(0, |failure| failure.node.get()),
        failure: failure.map(|failure| failure.error.to_string()).unwrap_or_default(),
    }))
}
