//! Merges: links between device records that describe the same machine.
//!
//! The merged records form a tree whose root stands for the machine. Each record has the
//! restrictions of all of them. Escrowed keys stay with their device, so a merge gives no
//! group and no user access to them. Only keys that were imported by host name move.
//!
//! An automatic merge rests on a host name and a key id that any device can report, so the keys
//! that it moves keep their scope too. An administrator confirms it by merging the two records.

use std::sync::Arc;

use holdfast_core::domain::{AuditCode, Detail, DeviceId, Right, Timestamp, limits};

use crate::apply::audit::fields::cause;
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{device_groups_from, merge_targets_from, with_merged};
use crate::records::{Device, moves_imports};
use crate::{Accepted, Rejection, StoreError};

impl Batch<'_> {
    /// Merges the record `old` into the record `new`. Neither may be merged into a third.
    pub(in crate::apply) fn merge(
        &mut self,
        context: &Context<'_>,
        old: DeviceId,
        new: DeviceId,
        automatic: bool,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        let pair = [self.managed_device(context, old)?, self.managed_device(context, new)?];
        let confirms =
            !automatic && device_groups_from(&self.txn, new)?.unconfirmed_merges.contains(&old);
        if !confirms {
            self.check_mergeable(&pair)?;
        }
        if moves_imports(old, new) && !automatic {
            self.check_groups_for_imports(old, new)?;
        }

        if confirms {
            self.return_imports(old, new)?;
        }
        if moves_imports(old, new) {
            self.move_imports(old, new, automatic)?;
            self.void_proposed_claim_ends(context, new, AuditCode::DeviceMerged)?;
        }

        let now = self.meta.time;
        self.edit_device(old, |old| {
            old.merged_into = Some(new);
            old.merged_at = now;
        })?;
        self.edit_device(new, |new| new.merged_from.extend([old]))?;

        self.refresh_shown_users(new)?;
        self.void_proposed_deletion(context, new, AuditCode::DeviceMerged)?;
        self.finish_change(context, true)
    }

    fn check_mergeable(&self, pair: &[Arc<Device>; 2]) -> RuleResult<()> {
        let [old, new] = pair;
        if old.id == new.id {
            return Err(Rejection::MergeWithItself.into());
        }
        if merge_targets_from(&self.txn, new)?.iter().any(|target| target.id == old.id) {
            return Err(Rejection::MergeCycle.into());
        }

        let mut records = 0;
        for device in pair {
            if let Some(into) = device.merged_into {
                return Err(Rejection::AlreadyMerged { device: device.id, into }.into());
            }
            records += with_merged(&self.txn, Device::clone(device))?.len();
        }
        if records > limits::MAX_MERGED_DEVICES {
            return Err(Rejection::TooManyMerged(records).into());
        }
        Ok(())
    }

    /// Undoes the merge of the record `old`. Records that were merged into `old` stay with it.
    pub(in crate::apply) fn unmerge(
        &mut self,
        context: &Context<'_>,
        old: DeviceId,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        let new = self.managed_device(context, old)?.merged_into.ok_or(Rejection::NotMerged)?;
        self.managed_device(context, new)?;

        if moves_imports(old, new) {
            self.return_imports(old, new)?;
        }

        self.edit_device(old, |old| {
            old.merged_into = None;
            old.merged_at = Timestamp::default();
        })?;
        self.edit_device(new, |new| new.merged_from.retain(|id| *id != old))?;

        [old, new].into_iter().try_for_each(|id| self.refresh_shown_users(id))?;
        self.finish_change(context, true)
    }

    /// Marks a merged record that reports as being in conflict, if a record that it was merged into
    /// has checked in since the merge and since its own previous report. Two machines are running.
    pub(in crate::apply) fn track_merged_record(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
    ) -> Result<(), StoreError> {
        let mut next = device.merged_into;
        let since = device.merged_at.max(device.last_contact);
        for _ in 1..limits::MAX_MERGED_DEVICES {
            let Some(id) = next else { break };
            let Some(target) = self.device(id)? else { break };

            if target.last_contact > since {
                let is_new_conflict = device.id_conflict_at.is_none();
                device.id_conflict_at = Some(self.meta.time);
                if is_new_conflict {
                    let details =
                        cause(AuditCode::MergedDevicesActive).with(Detail::OtherDevice, target.id);
                    self.audit_id_conflict(context, device, details);
                }
                break;
            }
            next = target.merged_into;
        }
        Ok(())
    }

    /// Returns a device that the command's actor may manage.
    pub(in crate::apply) fn managed_device(
        &mut self,
        context: &Context<'_>,
        id: DeviceId,
    ) -> RuleResult<Arc<Device>> {
        self.check_device_scope(&self.authorize(context, Right::ManageDevices)?, id)?;
        Ok(self.device(id)?.ok_or(Rejection::UnknownDevice)?)
    }

    fn edit_device(&mut self, id: DeviceId, edit: impl FnOnce(&mut Device)) -> RuleResult<()> {
        let known = self.device(id)?.ok_or(Rejection::UnknownDevice)?;
        let mut device = self.take_device(known);
        edit(&mut device);
        self.put_device(device);

        // A report in the same batch follows the links in the transaction, and not in the cache.
        Ok(self.flush_devices()?)
    }
}
