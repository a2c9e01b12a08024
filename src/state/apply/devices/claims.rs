//! Stores the users, the host name and the key ids that a device reports, and indexes them.

use std::collections::BTreeSet;

use holdfast_core::domain::{AuditCode, DeviceId, Right};

use crate::apply::{Batch, Context, RuleResult};
use crate::query::{claimed_keys, claims_from, is_version_3, newest_key_record, users_for_report};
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
        let (old, removals) = users_for_report(&self.txn, device.id)?;
        let mut users = old.users.clone();
        self.update_users(context, device, &mut users, &removals, report)?;
        self.show_users(device, &users)?;

        let recovery_keys =
            report.volumes.iter().flat_map(|volume| &volume.recovery_keys).copied().collect();
        let mut new = DeviceClaims {
            host_name: report.host_name.clone(),
            users,
            recovery_keys,
            last_unlock_change: old.last_unlock_change,
            listed_keys: old.listed_keys.clone(),
            kept_claims: old.kept_claims.clone(),
            reported_claim_count: old.reported_claim_count,
        };
        if new.host_name != old.host_name || new.recovery_keys != old.recovery_keys {
            self.keep_reported_claims(device.id, &old, &mut new)?;
        }

        if new != old {
            // Observe only the users that are new. A local account keeps its old domain when its
            // computer is renamed, so an existing entry must not be compared with the new host
            // name.
            let added_users = new
                .users
                .entries
                .iter()
                .map(|entry| &entry.user)
                .filter(|user| old.users.entries.iter().all(|entry| entry.user != **user));
            self.observe_domains(added_users, &report.host_name)?;
            self.put_claims(device.id, &new)?;
        }

        Ok(new.users.announced().is_some())
    }

    /// Adds the host name and the key ids of a device's previous report to its kept claims. A key's
    /// restrictions follow these claims. Keeping them ensures that the restrictions survive if a
    /// drive is disconnected or the device reports a flood of other claims.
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
            let stored = newest_key_record(&self.txn, *id)?;
            if stored.is_none_or(|key| key.device != device || key.is_imported()) {
                claims.keep_reported(Claim::key(*id));
            }
        }
        Ok(())
    }

    /// Adds the key ids and the host name of a registration to the claims of its device. Returns
    /// false if the device had them all.
    pub(in crate::apply) fn register_claims(&mut self, new: &Registration) -> RuleResult<bool> {
        let stored_device = self.real_device(new.device)?;
        if stored_device.host_name.is_empty() && !new.host_name.is_empty() {
            let mut device = self.take_device(stored_device);
            device.rename(&new.host_name);
            self.put_device(device);
        }

        let mut new_claims: BTreeSet<_> = new.key_ids.iter().copied().map(Claim::key).collect();
        if let Some(claim) = Claim::host_name(&new.host_name) {
            new_claims.insert(claim);
        }

        let changed = !new_claims.is_subset(&claims_from(&self.txn, new.device)?.kept_claims);
        self.keep_claims(new.device, new_claims)?;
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
        if let Some(device) = device {
            self.managed_device(context, device)?;
        }
        self.managed_device(context, claimant)?;

        let affected_keys = claimed_keys(&self.txn, claimant, device)?;
        let mut claim_ends = BTreeSet::new();
        for key in &affected_keys {
            claim_ends.insert(Claim::ended(key.at));
            if !key.is_imported() {
                claim_ends.insert(Claim::unrelated_to(key.device));
            } else if !is_version_3(&self.txn)? {
                // The name would otherwise connect the two again with the next imported key.
                claim_ends.extend(key.imported_as().map(Claim::mere_namesake_of));
            }
        }

        self.keep_claims(claimant, claim_ends)?;
        if device.is_none() {
            self.drop_claim(claimant, Claim::awaits_review())?;
        }
        self.finish_change(context, !affected_keys.is_empty())
    }

    /// Discards the proposals to end a claim to the keys of `owner`. Call this when keys are moved
    /// to `owner`: the approver may have reviewed the proposal before the move, and would then end
    /// claims to keys that they have not seen.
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

    /// Adds permanent claims to a device. Unlike reported claims, they are not removed by a later
    /// report.
    pub(in crate::apply) fn keep_claims(
        &mut self,
        device: DeviceId,
        new_claims: BTreeSet<Claim>,
    ) -> Result<(), StoreError> {
        let mut claims = claims_from(&self.txn, device)?;
        if new_claims.is_subset(&claims.kept_claims) {
            return Ok(());
        }

        claims.kept_claims.extend(new_claims);
        self.put_claims(device, &claims)
    }

    /// Removes one of a device's permanent claims.
    pub(in crate::apply) fn drop_claim(
        &mut self,
        device: DeviceId,
        claim: Claim,
    ) -> Result<(), StoreError> {
        let mut claims = claims_from(&self.txn, device)?;
        if claims.kept_claims.remove(&claim) { self.put_claims(device, &claims) } else { Ok(()) }
    }

    /// Replaces the claims of a device, and updates their index.
    pub(in crate::apply) fn put_claims(
        &mut self,
        device: DeviceId,
        new: &DeviceClaims,
    ) -> Result<(), StoreError> {
        let old_claims = claims_from(&self.txn, device)?.claims();
        let new_claims = new.claims();

        for claim in old_claims.difference(&new_claims) {
            self.txn.remove(Table::Claims, &keys::claim(*claim, device))?;
        }
        for claim in new_claims.difference(&old_claims) {
            self.txn.put(Table::Claims, &keys::claim(*claim, device), Default::default())?;
        }

        self.txn.put(Table::DeviceClaims, &keys::device(device), codec::encode(new))
    }
}
