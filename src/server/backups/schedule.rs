//! Scheduled backups. Each backup is created by one server: the servers take turns, and the first
//! one that is able to creates it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use holdfast_core::causes::with_causes;
use holdfast_core::crypto::{BackupAuthority, BackupKey, RootKeyId};
use holdfast_core::domain::{NodeId, Text, Timestamp, limits};
use holdfast_replication::storage::backup::BackupHeader;
use holdfast_state::{BackupRecord, StateMeta, StoredBackup, query};
use tokio::time::Instant;

use super::retention::RetentionPolicy;
use super::{BackupLocation, BackupLocationError, BackupName, ListedBackup, pieces};
use crate::config::backup::BackupConfig;
use holdfast_service::{BackupService, Context, ServiceError};

/// Interval at which the scheduler checks whether a backup is due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between consecutive servers' turns to start a due backup, in milliseconds. The previous
/// server may be down or unable to apply the settings.
const TURN_DELAY_MS: u64 = 60_000;
/// Delay before a server retries a scheduled backup that failed.
const RETRY_DELAY: Duration = Duration::from_secs(10 * 60);

/// Error from a scheduled backup.
#[derive(Debug, thiserror::Error)]
enum ScheduledBackupError {
    #[error("failed to access the cluster state")]
    Service(#[from] ServiceError),
    #[error("failed to store the backup")]
    Location(#[from] BackupLocationError),
}

/// The backup scheduler: its configuration and the result of its last attempt.
pub(crate) struct BackupScheduler {
    context: Arc<Context>,
    service: BackupService,
    config: BackupConfig,
    failing: AtomicBool,
}

impl BackupScheduler {
    pub(crate) fn new(context: Arc<Context>, service: BackupService, config: BackupConfig) -> Self {
        Self { context, service, config, failing: AtomicBool::new(false) }
    }

    /// Returns whether this server's last attempt at a scheduled backup failed, or the backup
    /// location was unusable at startup.
    pub(crate) fn failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed)
    }

    /// Returns when the newest scheduled backup was taken (the Unix epoch if there is none), and
    /// for how long the next one has been overdue.
    pub(crate) fn age(&self) -> Result<(Timestamp, Duration), ServiceError> {
        let record = query::backups(self.context.consensus().state_store())?;
        let newest_backup_time = newest_backup_time(record.as_ref());
        let now = self.context.now();
        let due = self.config.due(now);
        let late = if newest_backup_time < due {
            now.as_millis().saturating_sub(due.as_millis())
        } else {
            0
        };
        Ok((newest_backup_time, Duration::from_millis(late)))
    }

    /// Creates backups when they are due. Runs until the state store fails.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut tick = tokio::time::interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut not_before, mut lacked_key) = (Instant::now(), false);
        if let Err(error) = self.config.open() {
            let error = with_causes(&error);
            tracing::error!(
                error,
                to = self.config.to,
                event = "backup.location_unusable",
                "scheduled backups can't be stored"
            );
            self.failing.store(true, Ordering::Relaxed);
        }
        loop {
            tick.tick().await;
            if Instant::now() < not_before {
                continue;
            }
            let result = match self.is_turn() {
                Ok(true) => match self.service.key().await {
                    Ok(key) => self.create_backup(&key).await,
                    // The backup is left to the other servers until this one has been unsealed.
                    Err(error @ (ServiceError::Sealed(_) | ServiceError::Raft(_))) => {
                        if !std::mem::replace(&mut lacked_key, true) {
                            tracing::warn!(%error, event = "backup.key_missing", "a backup is due, but this server has no backup key");
                        }
                        continue;
                    }
                    Err(error) => Err(error.into()),
                },
                Ok(false) => continue,
                Err(error) => Err(error.into()),
            };
            if let Err(ScheduledBackupError::Service(ServiceError::Store(fault))) = &result {
                self.context.report_fault(fault);
                return;
            }
            lacked_key = false;
            self.failing.store(result.is_err(), Ordering::Relaxed);
            if let Err(error) = result {
                let error = with_causes(&error);
                tracing::error!(
                    error,
                    to = self.config.to,
                    event = "backup.scheduled_failed",
                    "the scheduled backup failed"
                );
                not_before = Instant::now() + RETRY_DELAY;
            }
        }
    }

    /// Returns whether a backup is due and it is this server's turn to create it.
    fn is_turn(&self) -> Result<bool, ServiceError> {
        let view = self.context.consensus().state_store();
        let (meta, record) = (StateMeta::load(view)?, query::backups(view)?);
        let leader = NodeId::new(self.context.consensus().metrics().leader);
        let (own, now) = (self.context.node(), self.context.now());
        let start_time = start_time(record.as_ref(), self.config.due(now), own, |node| {
            let before = |other: &&NodeId| (**other == leader, **other) < (node == leader, node);
            meta.members.iter().filter(before).count() as u64
        });
        // An attempt before the first election would fail and delay the next attempt by minutes.
        let has_leader = leader.get() != 0;
        Ok(meta.cluster.is_some()
            && has_leader
            && start_time.is_some_and(|start_time| now >= start_time))
    }

    async fn create_backup(&self, key: &BackupKey) -> Result<(), ScheduledBackupError> {
        if !self.service.begin_scheduled().await? {
            return Ok(());
        }
        let started = Instant::now();
        let place = self.config.open()?;
        let taken = self.service.take(key).await?;
        let taken_at = Timestamp::from_millis(taken.manifest().created_at_ms);
        let name = BackupName::from_manifest(taken.manifest());
        let name = name.ok_or(ServiceError::Unexpected("a manifest is malformed"))?.to_string();
        place.put(&name, pieces(taken).map_err(ScheduledBackupError::from)).await?;
        let stored = Text::name("name", name.clone()).map_err(ServiceError::from)?;
        self.service.finish_scheduled(StoredBackup { taken_at, name: stored }).await?;
        let seconds = started.elapsed().as_secs_f32();
        tracing::info!(name, to = self.config.to, seconds, "a scheduled backup is stored");
        self.apply_retention(&place, key.authority()).await
    }

    /// Removes the backups that the retention policy no longer covers. Backups of another history
    /// of this cluster, such as those from before a restore, are never removed.
    ///
    /// A file that an attacker has added must not take the place of a backup. Files that name the
    /// current root key therefore count only if they are authentic. Those that name another root
    /// key cannot be checked, and never cause the removal of a backup with the current one.
    async fn apply_retention(
        &self,
        place: &BackupLocation,
        authority: &BackupAuthority,
    ) -> Result<(), ScheduledBackupError> {
        let BackupConfig { keep_days, keep_weeks, keep_months, .. } = self.config;
        let keep = RetentionPolicy { days: keep_days, weeks: keep_weeks, months: keep_months };
        let root_key = RootKeyId::of(authority.root_check());
        let is_current = |listed: &ListedBackup| listed.name.root_key == root_key;
        let (mut own, mut others) = (Vec::new(), 0_u64);
        for kept in place.list(Some(self.context.cluster())).await? {
            if !self.is_own(&kept.name)? {
                others += 1;
            } else if is_current(&kept)
                && let Err(why) = authenticate(place, &kept, authority).await
            {
                tracing::warn!(name = %kept.name, why, event = "backup.not_authentic", "a file is named like a backup but can't be authenticated; retention ignores it");
            } else {
                own.push(kept);
            }
        }
        let expired = |all: Vec<ListedBackup>| {
            let times: Vec<_> = all.iter().map(|kept| kept.name.taken_at).collect();
            let all = all.into_iter().zip(keep.retained(&times));
            all.filter_map(|(backup, is_kept)| (!is_kept).then_some(backup)).collect::<Vec<_>>()
        };
        let current = expired(own.iter().copied().filter(is_current).collect());
        let mut all = expired(own);
        all.retain(|old| !is_current(old));
        all.extend(current);
        for old in &all {
            place.remove(old).await?;
            tracing::info!(name = %old.name, "an old backup was removed");
        }
        if others > 0 {
            tracing::info!(
                count = others,
                to = self.config.to,
                "backups of another history of this cluster are exempt from retention"
            );
        }
        Ok(())
    }

    /// Returns whether a backup was taken from this state since its last restore. Backups from
    /// before the restore belong to the original cluster, which still runs during a rehearsal.
    fn is_own(&self, name: &BackupName) -> Result<bool, ServiceError> {
        let view = self.context.consensus().state_store();
        let meta = StateMeta::load(view)?;
        // A restore replaces all members, so the server tells the history once the record is gone.
        if name.is_before_log(&meta) {
            return Ok(meta.members.contains(&name.node));
        }
        let since = meta.restored.map_or(0, |restored| restored.index);
        Ok(name.record_in(view)?.is_some_and(|record| record.log_index >= since))
    }
}

fn newest_backup_time(record: Option<&BackupRecord>) -> Timestamp {
    let stored = record.and_then(|record| record.stored.as_ref());
    stored.map(|stored| stored.taken_at).unwrap_or_default()
}

/// Returns when `node` should start the backup that became due at `due`, or `None` if that backup
/// exists. `place` returns a node's position in the turn order.
///
/// A node that has started the backup retries for as long as it has the exclusive right to. After
/// that the other nodes take precedence, because that node appears unable to finish.
fn start_time(
    record: Option<&BackupRecord>,
    due: Timestamp,
    node: NodeId,
    place: impl Fn(NodeId) -> u64,
) -> Option<Timestamp> {
    if newest_backup_time(record) >= due {
        return None;
    }
    let later = |from: Timestamp, ms: u64| Timestamp::from_millis(from.as_millis() + ms);
    let begun = record.filter(|record| record.running && record.begun_at >= due);
    Some(match begun {
        None => later(due, place(node) * TURN_DELAY_MS),
        Some(begun) if begun.node == node => begun.begun_at,
        Some(begun) => {
            later(begun.begun_at, limits::BACKUP_TIMEOUT_MS + place(node) * TURN_DELAY_MS)
        }
    })
}

/// Checks that a listed file is the authentic backup that its name describes. The error is the
/// reason why that is not established.
async fn authenticate(
    place: &BackupLocation,
    listed: &ListedBackup,
    authority: &BackupAuthority,
) -> Result<(), String> {
    let start = place.read_start(listed).await.map_err(|error| with_causes(&error))?;
    let header = BackupHeader::read(&mut start.as_ref()).map_err(|error| error.to_string())?;
    header.verify(authority).map_err(|error| error.to_string())?;
    let is_named = BackupName::from_manifest(header.manifest()) == Some(listed.name);
    is_named.then_some(()).ok_or_else(|| "it is another backup than its name states".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: u64 = 1_000_000_000;

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_millis(DUE + ms)
    }

    fn record(node: u64, begun: u64, running: bool, stored: Option<u64>) -> BackupRecord {
        let name = Text::name("name", "x").unwrap();
        let stored = stored.map(|ms| StoredBackup { taken_at: Timestamp::from_millis(ms), name });
        BackupRecord { node: NodeId::new(node), begun_at: at(begun), running, stored }
    }

    /// Returns the start time of each of three servers. The first server is the leader.
    fn turns(record: Option<&BackupRecord>) -> [Option<u64>; 3] {
        let place = |node: NodeId| (node.get() + 1) % 3;
        [1, 2, 3].map(|node| {
            let start_time = start_time(record, at(0), NodeId::new(node), place);
            start_time.map(|start_time| start_time.as_millis() - DUE)
        })
    }

    #[test]
    fn servers_take_turns_with_the_leader_last() {
        assert_eq!(turns(None), [Some(2 * TURN_DELAY_MS), Some(0), Some(TURN_DELAY_MS)]);
        let of_yesterday = record(2, 0, false, Some(DUE - 1));
        assert_eq!(turns(Some(&of_yesterday)), turns(None));
        let done = record(2, 0, false, Some(DUE));
        assert_eq!(turns(Some(&done)), [None; 3]);
    }

    #[test]
    fn another_server_takes_over_an_unfinished_backup() {
        let hour = limits::BACKUP_TIMEOUT_MS;
        let begun = record(2, 7, true, Some(DUE - 1));
        let others = [Some(hour + 7 + 2 * TURN_DELAY_MS), Some(7), Some(hour + 7 + TURN_DELAY_MS)];
        assert_eq!(turns(Some(&begun)), others);
    }
}
