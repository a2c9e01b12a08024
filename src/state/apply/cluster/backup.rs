//! Scheduled backups and restore tracking. Only one node creates a backup at a time, and every node
//! knows which files are expected at the backup location.

use holdfast_core::domain::{
    AuditCode, AuditOutcome, Detail, DeviceId, Right, Text, Timestamp, limits,
};

use crate::apply::{Batch, Context, PreviousState, RuleResult, require_node};
use crate::query::{backups_from, key_record};
use crate::records::{BackupFailure, BackupRecord, Device, keys};
use crate::{
    Accepted, Command, CommandBody, DiscardedLog, Rejection, RestoreStatus, StoreError, StoredFile,
    Table, codec,
};

impl Batch<'_> {
    /// Lets a node start the backup that is due, unless another node is running one, or has stored
    /// one after `newest`. The export of the state is audited.
    pub(in crate::apply) fn begin_backup(
        &mut self,
        context: &Context<'_>,
        newest: u64,
    ) -> RuleResult<Accepted> {
        let node = require_node(context)?;
        let last = backups_from(&self.txn)?;
        // The proposer's clock counts, because the state's clock may have been ahead once.
        let now = context.command.time;
        if last.as_ref().is_some_and(|last| {
            last.node != node && last.is_running(now) || last.newest_sequence() > newest
        }) {
            return Ok(Accepted::Done { changed: false });
        }

        // A retry does not extend the node's time limit, so that another node gets its turn
        // afterwards.
        let retried = last.as_ref().filter(|last| {
            last.running && last.node == node && last.age_ms(now) < 2 * limits::BACKUP_TIMEOUT_MS
        });
        let begun_at = retried.map_or(now, |last| last.begun_at);
        let (stored, failure) = last.map(|last| (last.stored, last.failure)).unwrap_or_default();
        let record = BackupRecord { node, begun_at, running: true, stored, failure };

        self.record_backup(context, &record)
    }

    /// Records that a node has finished and stored a scheduled backup. The backup is valid even if
    /// it took so long that another node has started one in the meantime.
    pub(in crate::apply) fn finish_backup(
        &mut self,
        context: &Context<'_>,
        file: &StoredFile,
    ) -> RuleResult<Accepted> {
        let node = require_node(context)?;
        let Some(mut record) = backups_from(&self.txn)? else {
            return Ok(Accepted::Done { changed: false });
        };

        record.running &= record.node != node;
        let stored = &mut record.stored;
        stored.retain(|other| other.location == file.location && other.name != file.name);
        stored.push(file.clone());
        stored.sort_by_key(|backup| backup.sequence);
        stored.drain(..stored.len().saturating_sub(limits::MAX_RECORDED_BACKUPS));

        self.record_backup(context, &record)
    }

    /// Records the error of a node's scheduled backup, and ends the node's exclusive right to it.
    pub(in crate::apply) fn fail_backup(
        &mut self,
        context: &Context<'_>,
        error: &Text,
    ) -> RuleResult<Accepted> {
        let node = require_node(context)?;
        let Some(mut record) = backups_from(&self.txn)? else {
            return Ok(Accepted::Done { changed: false });
        };

        record.running &= record.node != node;
        record.failure =
            Some(BackupFailure { node, at: context.command.time, error: error.clone() });
        self.record_backup(context, &record)
    }

    /// Removes a backup or an audit archive from the inventory.
    pub(in crate::apply) fn forget_file(
        &mut self,
        context: &Context<'_>,
        name: &Text,
    ) -> RuleResult<Accepted> {
        require_node(context)?;
        let has_file = |record: &BackupRecord| record.stored.iter().any(|file| file.name == *name);
        if let Some(mut record) = backups_from(&self.txn)?.filter(has_file) {
            record.stored.retain(|file| file.name != *name);
            return self.record_backup(context, &record);
        }

        let key = keys::archive_file(name.as_str());
        let changed = self.txn.get(Table::Controls, &key)?.is_some();
        if changed {
            self.txn.remove(Table::Controls, &key)?;
            let body = &context.command.body;
            self.record(context, body.audit_action(), AuditOutcome::Ok, body.audit_fields());
        }
        Ok(Accepted::Done { changed })
    }

    /// Records that the state was restored from a backup. The restore undoes all denials,
    /// revocations and seals since that backup.
    pub(in crate::apply) fn restore(
        &mut self,
        context: &Context<'_>,
        state_time: Timestamp,
        devices: u64,
    ) -> RuleResult<Accepted> {
        let accepted = self.audit_external_action(context, Right::ChangeCluster)?;
        self.apply_restore_safeguards(context, state_time, devices)?;
        self.remove_automatic_deletion()?;
        self.index_all_origins()?;

        // A server of the restored cluster may have the node id of a server on another host.
        if self.txn.get(Table::Controls, &keys::UNLOCK_ADDRESSES.into())?.is_some() {
            self.txn.remove(Table::Controls, &keys::UNLOCK_ADDRESSES.into())?;
        }
        Ok(accepted)
    }

    /// Returns true if the command is a rollback that begins its term. An elected leader begins its
    /// term with a blank entry, so no proposal can pass for a rollback.
    pub(in crate::apply) fn is_rollback(&self, context: &Context<'_>) -> bool {
        matches!(context.command.body, CommandBody::Rollback { .. })
            && self.previous.position.term < context.position.term
    }

    /// Records that the cluster continues from disk copies, which is a restore on the same servers.
    /// The new epoch needs the root key, so a server adds it later.
    pub(in crate::apply) fn roll_back(
        &mut self,
        context: &Context<'_>,
        devices: u64,
    ) -> RuleResult<Accepted> {
        let Command { actor, body, .. } = context.command;
        let action = body.audit_action();
        if !self.is_rollback(context) {
            return Err(Rejection::NotGranted { actor: actor.clone(), action }.into());
        }

        self.record(context, action, AuditOutcome::Ok, body.audit_fields());
        let PreviousState { position: after, time: state_time } = self.previous;
        self.apply_restore_safeguards(context, state_time, devices)?;
        self.put_seal(context, &Text::default())?;
        self.meta.needs_epoch = true;

        let rollbacks = &mut self.meta.rollbacks;
        rollbacks.push(DiscardedLog { after, before_term: context.position.term });
        rollbacks.drain(..rollbacks.len().saturating_sub(DiscardedLog::MAX_REMEMBERED));

        Ok(Accepted::Recorded)
    }

    /// Discards what may have been used or withdrawn since `state_time`, and prevents unsealing
    /// until an administrator has confirmed that the lost changes were repeated.
    fn apply_restore_safeguards(
        &mut self,
        context: &Context<'_>,
        state_time: Timestamp,
        devices: u64,
    ) -> RuleResult<()> {
        let index = context.position.index;
        let backup_time = if let CommandBody::Restore { details, .. } = &context.command.body {
            details.number(Detail::BackupTimeMs).map(Timestamp::from_millis)
        } else {
            self.meta.restored.map(|earlier| earlier.backup_time)
        };
        let backup_time = backup_time.unwrap_or_default();
        let first_record = self.meta.audit.sequence;

        self.meta.add_lost_period(state_time);

        // The age of the backup explains why the clock is ahead of the counted time.
        if matches!(self.meta.clock_status(), crate::ClockStatus::Ahead(_)) {
            self.meta.accept_clock();
        }

        // They may have been cancelled since the backup, and holds may have been placed.
        self.void_changes(context, AuditCode::Restore, |_| true)?;
        self.cancel_all_deletions(context, AuditCode::Restore)?;
        self.end_service_tokens(context, |_| true)?;
        self.revoke_all_tokens(context)?;
        self.end_approvals(context, AuditCode::Restore)?;
        self.end_any_mass_recovery(context, AuditCode::Restore)?;
        self.end_sessions(|_| true)?;

        // A scheduled backup records itself as running, on a node that no longer exists. The
        // original cluster may have deleted the earlier backups since, so they are not expected.
        if let Some(mut last) = backups_from(&self.txn)? {
            last.stored.iter_mut().for_each(|file| file.location = 0);
            self.put_backups(&BackupRecord { running: false, ..last })?;
        }

        self.meta.restored = Some(match self.meta.unconfirmed_restore() {
            // The changes that the earlier restore undid still have to be repeated.
            Some(earlier) => RestoreStatus { index, backup_time, newer: 0, ..earlier },
            None => RestoreStatus {
                index,
                first_record,
                state_time,
                backup_time,
                devices,
                called: 0,
                newer: 0,
                confirmed: false,
            },
        });
        Ok(())
    }

    /// Records the time of a successful rehearsal.
    pub(in crate::apply) fn record_rehearsal(
        &mut self,
        context: &Context<'_>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }

        self.meta.rehearsed_at = self.meta.time;
        self.finish_change(context, true)
    }

    /// Records an administrator's confirmation that the changes undone by the restore were
    /// repeated, which allows the cluster to be unsealed. The role alone is not enough, because its
    /// revocation may be among those changes.
    pub(in crate::apply) fn confirm_restore(
        &mut self,
        context: &Context<'_>,
        root_check: &[u8; 32],
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }

        if self.root_check()? != Some(*root_check) {
            return Err(Rejection::WrongRootKey.into());
        }

        let mut changed = false;
        if let Some(restored) = &mut self.meta.restored {
            changed = !restored.confirmed;
            restored.confirmed = true;
        }

        // A new host's clock may have been behind at the restore. Nothing was disclosed since.
        if changed && let Some(period) = self.meta.lost_periods.last_mut() {
            period.until = period.until.max(self.meta.time);
        }

        self.finish_change(context, changed)
    }

    /// Counts a device's first check-in since the restore, if the device was in the backup.
    pub(in crate::apply) fn count_check_in_after_restore(&mut self, device: &Device) {
        if let Some(restored) = &mut self.meta.restored
            && device.id != DeviceId::SETUP_CHECK
            && device.first_seen.max(device.last_contact) <= restored.state_time
        {
            restored.called += 1;
            // A rollback counts the devices before the last entries of the log are applied.
            restored.devices = restored.devices.max(restored.called);
        }
    }

    /// Counts a device's first new key since the restore, if the device was in the backup. Call
    /// this before the key is stored.
    pub(in crate::apply) fn count_new_key_after_restore(
        &mut self,
        device: &Device,
    ) -> Result<(), StoreError> {
        let Some(restored) = self.meta.restored else { return Ok(()) };
        if device.id == DeviceId::SETUP_CHECK || device.first_seen > restored.state_time {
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
    ) -> Result<Accepted, crate::apply::RuleError> {
        self.put_backups(record)?;
        let body = &context.command.body;
        self.record(context, body.audit_action(), AuditOutcome::Ok, body.audit_fields());
        Ok(Accepted::Done { changed: true })
    }

    fn put_backups(&mut self, record: &BackupRecord) -> Result<(), StoreError> {
        self.txn.put(Table::Controls, &keys::BACKUPS.into(), codec::encode(record))
    }
}
