//! Stores the users, the host name and the key ids that a device reports, and indexes them.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, KeyVersion, ProtectorId, limits};

use crate::apply::{Batch, Context};
use crate::query::{claims_from, key_record, keys_with_id, users_and_removals};
use crate::records::{Claim, Device, DeviceClaims, keys};
use crate::{ReportCompliance, StoreError, Table, codec};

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
        self.update_users(context, device, (&mut users, &removals), report)?;
        self.show_users(device, &users)?;
        let recovery_keys = report.volumes.iter().flat_map(|volume| &volume.recovery_keys);
        let new = DeviceClaims {
            host_name: report.host_name.clone(),
            users,
            recovery_keys: recovery_keys.copied().collect(),
            last_unlock_change: old.last_unlock_change,
            former_claims: self.former_claims(&old, report)?,
        };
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

    /// Returns the former claims of a device once `report` has replaced its last one.
    fn former_claims(
        &self,
        old: &DeviceClaims,
        report: &ReportCompliance,
    ) -> Result<BTreeSet<Claim>, StoreError> {
        let mut withdrawn = Vec::new();
        for key in &old.recovery_keys {
            if !report.volumes.iter().any(|volume| volume.recovery_keys.contains(key))
                && self.is_restricted_by_claim(report.device, *key)?
            {
                withdrawn.push(Claim::key(*key));
            }
        }
        if old.host_name != report.host_name {
            withdrawn.extend(Claim::host_name(&old.host_name));
        }
        let mut former = old.former_claims.clone();
        for claim in withdrawn {
            if former.len() < limits::MAX_FORMER_CLAIMS {
                former.insert(claim);
            }
        }
        Ok(former)
    }

    /// Returns true if a stored key has the restrictions of `device` because that reports its id.
    /// Disconnecting the drive must not end them.
    fn is_restricted_by_claim(
        &self,
        device: DeviceId,
        id: ProtectorId,
    ) -> Result<bool, StoreError> {
        let stored = keys_with_id(&self.txn, id)?;
        let mut of_others = stored.iter().filter(|key| key.device != device);
        Ok(of_others.any(|key| key.is_imported() || key.at.version.is_foreign())
            || key_record(&self.txn, id, KeyVersion::IMPORTED)?.is_some())
    }

    /// Replaces the claims of a device, and updates their index.
    pub(in crate::apply) fn put_claims(
        &mut self,
        device: DeviceId,
        new: &DeviceClaims,
    ) -> Result<(), StoreError> {
        let (before, after) = (claims_from(&self.txn, device)?.claims(), new.claims());
        for claim in before.difference(&after) {
            self.txn.remove(Table::Claims, &keys::claim(*claim, device))?;
        }
        for claim in after.difference(&before) {
            self.txn.put(Table::Claims, &keys::claim(*claim, device), Default::default())?;
        }
        self.txn.put(Table::DeviceClaims, &keys::device(device), codec::encode(new))
    }
}
