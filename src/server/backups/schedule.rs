//! Backups that are made by themselves, at the configured times. One server makes each: the first in turn that can.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use holdfast_core::causes::with_causes;
use holdfast_core::domain::{NodeId, Text, Timestamp, limits};
use holdfast_replication::storage::snapshot::SnapshotFile;
use holdfast_state::{BackupRecord, Heads, StoredBackup, query};
use tokio::time::Instant;

use super::keep::Keep;
use super::{BackupName, Place, PlaceError};
use crate::config::BackupConfig;
use crate::grpc::manifest;
use crate::service::{BackupService, Context, ServiceError};

/// How often it is looked whether one is due.
const LOOK: Duration = Duration::from_secs(5);
/// How much later each next server in turn begins: the one before may be down, or not configured.
const TURN_MS: u64 = 60_000;
/// How long a server waits that has failed.
const AFTER_FAILURE: Duration = Duration::from_secs(10 * 60);
/// Bytes of the snapshot that are read at once.
const PIECE_BYTES: usize = 1024 * 1024;

/// Why a scheduled backup was not made.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("the state can't be had")]
    Service(#[from] ServiceError),
    #[error("it can't be stored")]
    Place(#[from] PlaceError),
}

/// What is configured, and how that goes.
pub(crate) struct Schedule {
    context: Arc<Context>,
    service: BackupService,
    config: BackupConfig,
    failing: AtomicBool,
}

impl Schedule {
    pub fn new(context: Arc<Context>, service: BackupService, config: BackupConfig) -> Self {
        Self { context, service, config, failing: AtomicBool::new(false) }
    }

    /// Whether this server's last try failed.
    pub(crate) fn failing(&self) -> bool {
        self.failing.load(Ordering::Relaxed)
    }

    /// When the newest backup was taken, and for how long another one has been due.
    ///
    /// # Errors
    /// If the state can't be read.
    pub(crate) fn age(&self) -> Result<(Timestamp, Duration), ServiceError> {
        let record = query::backups(self.context.consensus().view())?;
        let newest = newest(record.as_ref());
        let now = self.context.now();
        let due = self.config.due(now);
        let late = if newest < due { now.as_millis().saturating_sub(due.as_millis()) } else { 0 };
        Ok((newest, Duration::from_millis(late)))
    }

    /// For ever.
    pub async fn run(self: Arc<Self>) {
        let mut tick = tokio::time::interval(LOOK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut not_before = Instant::now();
        if let Err(error) = Place::open(&self.config.to) {
            let error = with_causes(&error);
            tracing::error!(error, to = self.config.to, "scheduled backups can't be stored");
            self.failing.store(true, Ordering::Relaxed);
        }
        loop {
            tick.tick().await;
            if Instant::now() < not_before {
                continue;
            }
            let made = match self.is_turn() {
                Ok(true) => self.make().await,
                Ok(false) => continue,
                Err(error) => Err(error.into()),
            };
            if let Err(Failure::Service(ServiceError::Store(fault))) = &made {
                self.context.report_fault(fault);
                return;
            }
            self.failing.store(made.is_err(), Ordering::Relaxed);
            if let Err(error) = made {
                let error = with_causes(&error);
                tracing::error!(error, to = self.config.to, "the scheduled backup failed");
                not_before = Instant::now() + AFTER_FAILURE;
            }
        }
    }

    /// Whether a backup is due, and this server the one to make it.
    fn is_turn(&self) -> Result<bool, ServiceError> {
        let view = self.context.consensus().view();
        let (heads, record) = (Heads::load(view)?, query::backups(view)?);
        let leader = NodeId::new(self.context.consensus().metrics().leader);
        let (own, now) = (self.context.node(), self.context.now());
        let begins = begins(record.as_ref(), self.config.due(now), own, |node| {
            let before = |other: &&NodeId| (**other == leader, **other) < (node == leader, node);
            heads.members.iter().filter(before).count() as u64
        });
        // An attempt before the first election would fail, and put off the next one for minutes.
        let has_leader = leader.get() != 0;
        Ok(heads.cluster.is_some() && has_leader && begins.is_some_and(|begins| now >= begins))
    }

    async fn make(&self) -> Result<(), Failure> {
        if !self.service.begin_scheduled().await? {
            return Ok(());
        }
        let started = Instant::now();
        let place = Place::open(&self.config.to)?;
        let taken = self.service.take().await?;
        let (taken_at, pieces) = (taken.facts.created_at, pieces(taken.file.clone()));
        let manifest = manifest(taken);
        let name = BackupName::of(&manifest);
        let name = name.ok_or(ServiceError::Unexpected("a manifest is malformed"))?.to_string();
        place.put::<Failure>(&name, &manifest, pieces).await?;
        let stored = Text::name("name", name.clone()).map_err(ServiceError::from)?;
        self.service.finish_scheduled(StoredBackup { taken_at, name: stored }).await?;
        let seconds = started.elapsed().as_secs_f32();
        tracing::info!(name, to = self.config.to, seconds, "a scheduled backup is stored");
        self.tidy(&place).await
    }

    /// Removes the backups of this history that are not kept any longer.
    async fn tidy(&self, place: &Place) -> Result<(), Failure> {
        let BackupConfig { keep_days, keep_weeks, keep_months, .. } = self.config;
        let keep = Keep { days: keep_days, weeks: keep_weeks, months: keep_months };
        let (mut own, mut others) = (Vec::new(), 0_u64);
        for kept in place.list(Some(self.context.cluster())).await? {
            if self.is_own(&kept.name)? {
                own.push(kept);
            } else {
                others += 1;
            }
        }
        let times: Vec<_> = own.iter().map(|kept| kept.name.taken_at).collect();
        for (old, _) in own.iter().zip(keep.kept(&times)).filter(|(_, kept)| !kept) {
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
        let view = self.context.consensus().view();
        let since = Heads::load(view)?.restored.map_or(0, |restored| restored.index);
        Ok(name.record_in(view)?.is_some_and(|record| record.log_index >= since))
    }
}

fn newest(record: Option<&BackupRecord>) -> Timestamp {
    let stored = record.and_then(|record| record.stored.as_ref());
    stored.map(|stored| stored.taken_at).unwrap_or_default()
}

/// When `node` makes the backup that was `due`; `None` if it is there. `place` is that of a node in turn. Who has begun one tries again for as
/// long as nobody else may; after that it is the last in turn, since it seems to be unable to.
fn begins(
    record: Option<&BackupRecord>,
    due: Timestamp,
    node: NodeId,
    place: impl Fn(NodeId) -> u64,
) -> Option<Timestamp> {
    if newest(record) >= due {
        return None;
    }
    let later = |from: Timestamp, ms: u64| Timestamp::from_millis(from.as_millis() + ms);
    let begun = record.filter(|record| record.running && record.begun_at >= due);
    Some(match begun {
        None => later(due, place(node) * TURN_MS),
        Some(begun) if begun.node == node => begun.begun_at,
        Some(begun) => later(begun.begun_at, limits::BACKUP_MS + place(node) * TURN_MS),
    })
}

fn pieces(file: SnapshotFile) -> impl Stream<Item = Result<Bytes, Failure>> {
    let read = futures::stream::try_unfold(0, move |offset| {
        let file = file.clone();
        async move {
            if offset >= file.bytes() {
                return Ok(None);
            }
            let piece =
                holdfast_core::runtime::blocking(move || file.read_chunk(offset, PIECE_BYTES));
            let piece = Bytes::from(piece.await.map_err(std::io::Error::other).flatten()?);
            let next = offset + piece.len() as u64;
            Ok(Some((piece, next)))
        }
    });
    read.map_err(|_: std::io::Error| {
        ServiceError::Unexpected("a snapshot can't be read back").into()
    })
    .boxed()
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

    /// When each of three servers begins, of which the first leads.
    fn turns(record: Option<&BackupRecord>) -> [Option<u64>; 3] {
        let place = |node: NodeId| (node.get() + 1) % 3;
        [1, 2, 3].map(|node| {
            let begins = begins(record, at(0), NodeId::new(node), place);
            begins.map(|begins| begins.as_millis() - DUE)
        })
    }

    #[test]
    fn servers_take_turns_and_the_leader_is_the_last() {
        assert_eq!(turns(None), [Some(2 * TURN_MS), Some(0), Some(TURN_MS)]);
        let of_yesterday = record(2, 0, false, Some(DUE - 1));
        assert_eq!(turns(Some(&of_yesterday)), turns(None));
        let done = record(2, 0, false, Some(DUE));
        assert_eq!(turns(Some(&done)), [None; 3]);
    }

    #[test]
    fn another_server_makes_the_backup_that_the_first_one_can_t() {
        let hour = limits::BACKUP_MS;
        let begun = record(2, 7, true, Some(DUE - 1));
        let others = [Some(hour + 7 + 2 * TURN_MS), Some(7), Some(hour + 7 + TURN_MS)];
        assert_eq!(turns(Some(&begun)), others);
    }
}
