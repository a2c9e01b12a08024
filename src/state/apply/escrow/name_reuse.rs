//! The reuse of a host name: from then on, the name no longer connects the records of the earlier
//! machine with those of the later one. Key ids, volumes and firmware UUIDs still do.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    AuditCode, AuditDetails, Detail, DeviceId, Right, Text, Timestamp, VolumeId,
};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{
    all_keys_of, claims_from, name_history, plan_name_reuse, record_after_renaming, route_import,
};
use crate::records::{Claim, KeyRecord, SourceVolume, keys};
use crate::{Accepted, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    /// Declares that another machine has got the name of `device`, and moves that machine's imported
    /// keys to a record of its own.
    pub(in crate::apply) fn reuse_name(
        &mut self,
        context: &Context<'_>,
        device: DeviceId,
        since: Option<Timestamp>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }
        // The records with the name may be in any group.
        if self.authorize(context, Right::ManageDevices)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }

        let record = self.managed_device(context, device)?;
        let plan = plan_name_reuse(&self.txn, &self.meta, &record, since)??;
        let mut changed =
            !plan.moves.is_empty() || plan.history != name_history(&self.txn, plan.name)?;
        self.txn.put(
            Table::Controls,
            &keys::name_history(plan.name),
            codec::encode(&plan.history),
        )?;

        let details = AuditDetails::of(Detail::SinceMs, plan.since.as_millis())
            .with(Detail::Keys, plan.moves.len());
        let mut records = BTreeSet::new();
        for (key, target) in plan.moves {
            records.extend([key.device, target]);
            self.admit_key(context, target, AuditCode::KeyImported)?;
            self.move_to_later_machine(key, target)?;
        }
        for id in records {
            self.update_amended_device(context, id)?;
        }

        // A listing counts the same before and after the declaration.
        self.flush_devices()?;
        for listing in &plan.listings {
            changed |= self.store_key_listing(context, listing)?;
        }

        self.finish_change_with(context, changed, (device, details).into())
    }

    /// Moves a key to the record `target`, and removes its traces from the earlier machine's record.
    fn move_to_later_machine(&mut self, old: KeyRecord, target: DeviceId) -> RuleResult<()> {
        self.device_for_import(target, &old.host_name, &Text::default())?;

        let mut key =
            KeyRecord { corrected_to: Some(target), has_reused_name: true, ..old.clone() };
        key.source_volume = old
            .source_volume
            .map(|volume| SourceVolume { id: key.own_volume(volume.id), ..volume });
        key.volume = key.unreported_volume();
        self.move_import(key.clone(), target)?;

        key.device = target;
        self.index_origins(&key)?;
        self.withdraw_imported_users(&old)?;
        self.show_imported_users(&key)?;
        self.flush_devices()?;

        let record = old.imported_as().unwrap_or(old.device);
        let mut claims = claims_from(&self.txn, record)?;
        for volume in &old.volumes() - &self.volumes_of_keys(old.device)? {
            claims.kept_claims.remove(&Claim::import_of_volume(volume));
        }
        // A disclosure must not leave the evidence in which it has been.
        if old.first_disclosed_at.is_some() {
            claims.kept_claims.insert(Claim::moved_away(old.at));
        }
        Ok(self.put_claims(record, &claims)?)
    }

    /// Returns the volumes of the keys that a record stores.
    fn volumes_of_keys(&mut self, id: DeviceId) -> Result<BTreeSet<VolumeId>, StoreError> {
        let Some(record) = self.device(id)? else { return Ok(BTreeSet::new()) };
        let stored = all_keys_of(&self.txn, &record, usize::MAX)?;
        Ok(stored.iter().flat_map(KeyRecord::volumes).collect())
    }

    /// Returns the record for a key that a source states for the computer `stated`.
    pub(super) fn record_for_import(
        &mut self,
        stated: DeviceId,
        host_name: &Text,
        time: Timestamp,
        volume: Option<VolumeId>,
    ) -> Result<DeviceId, StoreError> {
        let current = record_after_renaming(&self.txn, stated, host_name)?;
        let is_stored = self.device(current)?.is_some();
        let route = route_import(&self.txn, stated, (current, is_stored), host_name, time, volume)?;
        if let Some((name, history)) = route.history {
            self.txn.put(Table::Controls, &keys::name_history(name), codec::encode(&history))?;
        }
        Ok(route.record)
    }
}
