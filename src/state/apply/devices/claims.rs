//! Stores the users, the host name and the key ids that a device reports, and indexes them.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditCode, DeviceId, KeyVersion, Right};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{claimed_keys, claims_from, key_record, users_and_removals};
use crate::records::{Claim, Device, DeviceClaims, keys};
use crate::{
    Accepted, CommandBody, Registration, Rejection, ReportCompliance, StoreError, Table, codec,
};

impl Batch<'_> {
    /// Stores the claims of a compliance report. Returns true if a change of the device's primary
    /// user is pending.
    pub(in crate::apply) fn record_claims(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        report: &ReportCompliance,
    ) -> Result<bool, StoreError> {
        let (old, removals) = users_and_removals(&self.txn, device.id)?;
        let mut users = old.users.clone();
        self.update_users(context, device, &mut users, &removals, report)?;
        self.show_users(device, &users)?;

        let recovery_keys = report.volumes.iter().flat_map(|volume| &volume.recovery_keys);
        let mut new = DeviceClaims {
            host_name: report.host_name.clone(),
            users,
            recovery_keys: recovery_keys.copied().collect(),
            last_unlock_change: old.last_unlock_change,
            kept_claims: old.kept_claims.clone(),
            reported_claim_count: old.reported_claim_count,
        };
        if new.host_name != old.host_name || new.recovery_keys != old.recovery_keys {
            self.keep_reported_claims(device.id, &old, &mut new)?;
        }

        if new != old {
            // Only new names count: a local account keeps its old domain when its computer is
            // renamed.
            let users = new.users.entries.iter().map(|entry| &entry.user);
            let added =
                users.filter(|user| old.users.entries.iter().all(|entry| entry.user != **user));
            self.observe_domains(added, &report.host_name)?;
            self.put_claims(device.id, &new)?;
        }

        Ok(new.users.announced().is_some())
    }

    /// Adds the host name and the key ids of a device's previous report to its kept claims, so that
    /// neither a disconnected drive nor a flood of later claims ends the restrictions of a key.
    fn keep_reported_claims(
        &self,
        device: DeviceId,
        previous: &DeviceClaims,
        claims: &mut DeviceClaims,
    ) -> Result<(), StoreError> {
        if let Some(name) = Claim::host_name(&previous.host_name) {
            claims.keep_reported(name);
        }

        for id in &previous.recovery_keys {
            if !claims.can_keep_reported() {
                break;
            }
            // A key that the device has escrowed stays on its record, and needs no claim.
            let stored = key_record(&self.txn, *id, KeyVersion::NONE)?;
            if stored.is_none_or(|key| key.device != device || key.is_imported()) {
                claims.keep_reported(Claim::key(*id));
            }
        }
        Ok(())
    }

    /// Adds the key ids and the host name of a registration to the claims of its device. Returns
    /// false if the device had them all.
    pub(in crate::apply) fn register_claims(&mut self, new: &Registration) -> RuleResult<bool> {
        let known = self.real_device(new.device)?;
        if known.host_name.is_empty() && !new.host_name.is_empty() {
            let mut device = self.take_device(known);
            device.rename(&new.host_name);
            self.put_device(device);
        }

        let mut added: BTreeSet<_> = new.key_ids.iter().copied().map(Claim::key).collect();
        added.extend(Claim::host_name(&new.host_name));
        let changed = !added.is_subset(&claims_from(&self.txn, new.device)?.kept_claims);
        self.keep_claims(new.device, added)?;
        Ok(changed)
    }

    /// Ends the claims of `claimant` to the present keys of one device, or of all other devices.
    pub(in crate::apply) fn end_claim(
        &mut self,
        context: &Context<'_>,
        claimant: DeviceId,
        device: Option<DeviceId>,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        if device.is_none() && self.authorize(context, Right::ManageDevices)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }
        for id in device.into_iter().chain([claimant]) {
            self.managed_device(context, id)?;
        }

        let claimed = claimed_keys(&self.txn, claimant, device)?;
        let mut ended: BTreeSet<_> = claimed.iter().map(|key| Claim::ended(key.at)).collect();
        let escrowed = claimed.iter().filter(|key| !key.is_imported());
        ended.extend(escrowed.map(|key| Claim::unrelated_to(key.device)));

        self.keep_claims(claimant, ended)?;
        self.finish_change(context, !claimed.is_empty())
    }

    /// Discards the proposals to end a claim to the keys of `owner`, to which keys are being moved.
    /// The approver may have read the proposal before.
    pub(in crate::apply) fn void_proposed_claim_ends(
        &mut self,
        context: &Context<'_>,
        owner: DeviceId,
        code: AuditCode,
    ) -> Result<(), StoreError> {
        self.void_changes(context, code, |proposal| {
            matches!(proposal.body, CommandBody::EndClaim { device, .. } if device == Some(owner))
        })?;
        Ok(())
    }

    /// Adds index entries for a device that no report removes.
    pub(in crate::apply) fn keep_claims(
        &mut self,
        device: DeviceId,
        added: BTreeSet<Claim>,
    ) -> Result<(), StoreError> {
        let mut claims = claims_from(&self.txn, device)?;
        if added.is_subset(&claims.kept_claims) {
            return Ok(());
        }

        claims.kept_claims.extend(added);
        self.put_claims(device, &claims)
    }

    /// Replaces the claims of a device, and updates their index.
    pub(in crate::apply) fn put_claims(
        &mut self,
        device: DeviceId,
        new: &DeviceClaims,
    ) -> Result<(), StoreError> {
        let before = claims_from(&self.txn, device)?.claims();
        let after = new.claims();

        for claim in before.difference(&after) {
            self.txn.remove(Table::Claims, &keys::claim(*claim, device))?;
        }
        for claim in after.difference(&before) {
            self.txn.put(Table::Claims, &keys::claim(*claim, device), Default::default())?;
        }

        self.txn.put(Table::DeviceClaims, &keys::device(device), codec::encode(new))
    }
}
