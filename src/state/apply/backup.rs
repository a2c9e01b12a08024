//! Scheduled backups: one node makes one at a time, and all know how old the newest is. And what follows from a restore.

use holdfast_core::domain::{AuditOutcome, Right, Timestamp, limits};

use super::facts::{Facts, action_of};
use super::{Batch, Context, Ruled, own_node};
use crate::query::{backups_from, key_record};
use crate::records::{BackupRecord, Device, keys};
use crate::{Accepted, Restored, Store, StoreError, StoredBackup, Table, codec};

impl<S: Store> Batch<'_, S> {
    /// A node asks whether it may make the backup that is due. If so, the state is given out on record.
    pub(super) fn begin_backup(&mut self, context: &Context<'_>) -> Ruled<Accepted> {
        let node = own_node(context)?;
        let last = backups_from(&self.txn)?;
        let now = self.heads.time;
        if last.as_ref().is_some_and(|last| last.node != node && last.is_running(now)) {
            return Ok(Accepted::Done { changed: false });
        }
        // Who tries again has no more time for it than before: then it is another node's turn.
        let again = last.as_ref().filter(|last| {
            let late = last.begun_at.as_millis().saturating_add(2 * limits::BACKUP_MS);
            last.running && last.node == node && now.as_millis() < late
        });
        let begun_at = again.map_or(now, |last| last.begun_at);
        let stored = last.and_then(|last| last.stored);
        let record = BackupRecord { node, begun_at, running: true, stored };
        self.record_backup(context, &record)
    }

    /// It is kept. One that took so long that another node has begun meanwhile is good all the same.
    pub(super) fn finish_backup(
        &mut self,
        context: &Context<'_>,
        stored: &StoredBackup,
    ) -> Ruled<Accepted> {
        let node = own_node(context)?;
        let Some(last) = backups_from(&self.txn)? else {
            return Ok(Accepted::Done { changed: false });
        };
        let newest = last.stored.filter(|newest| newest.taken_at > stored.taken_at);
        let stored = Some(newest.unwrap_or_else(|| stored.clone()));
        let running = last.running && last.node != node;
        self.record_backup(context, &BackupRecord { running, stored, ..last })
    }

    /// The state goes on from a backup. What was denied, revoked or sealed since is undone by that.
    pub(super) fn restore(
        &mut self,
        context: &Context<'_>,
        state_time: Timestamp,
        devices: u64,
    ) -> Ruled<Accepted> {
        let index = context.position.index;
        let accepted = self.note(context, Right::ChangeCluster)?;
        self.void_all_changes(context)?;
        self.heads.restored =
            Some(Restored { index, state_time, devices, called: 0, newer: 0, confirmed: false });
        Ok(accepted)
    }

    /// An administrator confirms that it was done again, and the cluster may be unsealed.
    pub(super) fn confirm_restore(&mut self, context: &Context<'_>) -> Ruled<Accepted> {
        if let Some(accepted) = self.changed_before(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }
        let restored = self.heads.restored.as_mut();
        let changed = restored.is_some_and(|last| !std::mem::replace(&mut last.confirmed, true));
        self.finish_change(context, changed)
    }

    /// Counts a device that calls, if it was in the backup and this is the first time since.
    pub(super) fn count_call(&mut self, device: &Device) {
        if let Some(restored) = &mut self.heads.restored
            && device.first_seen.max(device.last_contact) <= restored.state_time
        {
            restored.called += 1;
        }
    }

    /// Counts a device that is about to have a new key, if it was in the backup and this is the first one since.
    pub(super) fn count_newer_key(&mut self, device: &Device) -> Result<(), StoreError> {
        let Some(restored) = self.heads.restored else { return Ok(()) };
        if device.first_seen > restored.state_time {
            return Ok(());
        }
        for key in device.volumes.iter().filter_map(|volume| volume.key) {
            let key = key_record(&self.txn, key.protector, key.version)?;
            if key.is_some_and(|key| key.position.index > restored.index) {
                return Ok(());
            }
        }
        self.heads.restored = Some(Restored { newer: restored.newer + 1, ..restored });
        Ok(())
    }

    fn record_backup(
        &mut self,
        context: &Context<'_>,
        record: &BackupRecord,
    ) -> Result<Accepted, super::Stop> {
        self.put_backups(record)?;
        let body = &context.command.body;
        self.record(context, action_of(body), AuditOutcome::Ok, Facts::of_body(body));
        Ok(Accepted::Done { changed: true })
    }

    fn put_backups(&mut self, record: &BackupRecord) -> Result<(), StoreError> {
        self.txn.put(Table::Controls, &keys::BACKUPS.into(), codec::encode(record))
    }
}
