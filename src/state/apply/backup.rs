//! Scheduled backups and restore tracking. Only one node creates a backup at a time, and every node
//! knows the age of the newest backup.

use holdfast_core::domain::{AuditOutcome, Right, Timestamp, limits};

use super::{Batch, Context, RuleResult, require_node};
use crate::query::{backups_from, key_record};
use crate::records::{BackupRecord, Device, keys};
use crate::{Accepted, RestoreStatus, Store, StoreError, StoredBackup, Table, codec};

impl<S: Store> Batch<'_, S> {
    /// Lets a node start the backup that is due, unless another node is running one. The export of
    /// the state is audited.
    pub(super) fn begin_backup(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        let node = require_node(context)?;
        let last = backups_from(&self.txn)?;
        let now = self.meta.time;
        if last.as_ref().is_some_and(|last| last.node != node && last.is_running(now)) {
            return Ok(Accepted::Done { changed: false });
        }
        // A retry does not extend the node's time limit, so that another node gets its turn
        // afterwards.
        let again = last.as_ref().filter(|last| {
            let late = last.begun_at.as_millis().saturating_add(2 * limits::BACKUP_TIMEOUT_MS);
            last.running && last.node == node && now.as_millis() < late
        });
        let begun_at = again.map_or(now, |last| last.begun_at);
        let stored = last.and_then(|last| last.stored);
        let record = BackupRecord { node, begun_at, running: true, stored };
        self.record_backup(context, &record)
    }

    /// Records that a node has finished and stored a scheduled backup. The backup is valid even if
    /// it took so long that another node has started one in the meantime.
    pub(super) fn finish_backup(
        &mut self,
        context: &Context<'_>,
        stored: &StoredBackup,
    ) -> RuleResult<Accepted> {
        let node = require_node(context)?;
        let Some(last) = backups_from(&self.txn)? else {
            return Ok(Accepted::Done { changed: false });
        };
        let newest = last.stored.filter(|newest| newest.taken_at > stored.taken_at);
        let stored = Some(newest.unwrap_or_else(|| stored.clone()));
        let running = last.running && last.node != node;
        self.record_backup(context, &BackupRecord { running, stored, ..last })
    }

    /// Records that the state was restored from a backup. The restore undoes all denials,
    /// revocations and seals since that backup.
    pub(super) fn restore(
        &mut self,
        context: &Context<'_>,
        state_time: Timestamp,
        devices: u64,
    ) -> RuleResult<Accepted> {
        let index = context.position.index;
        let accepted = self.audit_external_action(context, Right::ChangeCluster)?;
        self.void_all_changes(context)?;
        self.revoke_all_tokens(context)?;
        // A scheduled backup records itself as running, on a node that no longer exists.
        if let Some(last) = backups_from(&self.txn)?.filter(|last| last.running) {
            self.put_backups(&BackupRecord { running: false, ..last })?;
        }
        self.meta.restored = Some(match self.meta.unconfirmed_restore() {
            // The changes that the earlier restore undid still have to be repeated.
            Some(earlier) => RestoreStatus { index, newer: 0, ..earlier },
            None => RestoreStatus {
                index,
                state_time,
                devices,
                called: 0,
                newer: 0,
                confirmed: false,
                unplaced: self.meta.restored.map_or(0, |earlier| earlier.unplaced),
            },
        });
        Ok(accepted)
    }

    /// Records the time of a successful rehearsal.
    pub(super) fn record_rehearsal(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }
        self.meta.rehearsed_at = self.meta.time;
        self.finish_change(context, true)
    }

    /// Records an administrator's confirmation that the changes undone by the restore were
    /// repeated, which allows the cluster to be unsealed.
    pub(super) fn confirm_restore(&mut self, context: &Context<'_>) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }
        let restored = self.meta.restored.as_mut();
        let changed = restored.is_some_and(|last| !std::mem::replace(&mut last.confirmed, true));
        self.finish_change(context, changed)
    }

    /// Counts a device's first check-in since the restore, if the device was in the backup.
    pub(super) fn count_check_in_after_restore(&mut self, device: &Device) {
        if let Some(restored) = &mut self.meta.restored
            && device.first_seen.max(device.last_contact) <= restored.state_time
        {
            restored.called += 1;
        }
    }

    /// Counts a device's first new key since the restore, if the device was in the backup. Call
    /// this before the key is stored.
    pub(super) fn count_new_key_after_restore(
        &mut self,
        device: &Device,
    ) -> Result<(), StoreError> {
        let Some(restored) = self.meta.restored else { return Ok(()) };
        if device.first_seen > restored.state_time {
            return Ok(());
        }
        for key in device.volumes.iter().filter_map(|volume| volume.key) {
            let key = key_record(&self.txn, key.protector, key.version)?;
            if key.is_some_and(|key| key.position.index > restored.index) {
                return Ok(());
            }
        }
        self.meta.restored = Some(RestoreStatus { newer: restored.newer + 1, ..restored });
        Ok(())
    }

    fn record_backup(
        &mut self,
        context: &Context<'_>,
        record: &BackupRecord,
    ) -> Result<Accepted, super::RuleError> {
        self.put_backups(record)?;
        let body = &context.command.body;
        self.record(context, body.audit_action(), AuditOutcome::Ok, body.audit_fields());
        Ok(Accepted::Done { changed: true })
    }

    fn put_backups(&mut self, record: &BackupRecord) -> Result<(), StoreError> {
        self.txn.put(Table::Controls, &keys::BACKUPS.into(), codec::encode(record))
    }
}
