//! The users of devices: what reports change, and what administrators assign and remove.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, DeviceId, Right, Text, User, UserDomains, limits,
};

use crate::apply::audit::fields::{AuditFields, event};
use crate::apply::{Batch, Context, RuleResult};
use crate::bounds::{MAX_EXAMINED_LINKS, MAX_OBSERVED_DOMAINS, NETBIOS_NAME_BYTES};
use crate::query::{
    claims_from, device_restrictions, groups_without_self_service, heirs, held_keys,
    imported_key_of, merge_family, observed_domains_from, removed_users_from, restricting_imports,
    setting_from, user_domains_from, users_and_removals,
};
use crate::records::{
    Claim, Device, DeviceUsers, Extent, RemovedUser, RemovedUsers, ReportInput, keys,
};
use crate::{
    Accepted, CommandBody, Escrow, Rejection, ReportCompliance, StoreError, Table, UserChange,
    UserRemoval, codec,
};

impl Batch<'_> {
    /// Assigns a user to a device, which gives that user its escrowed keys through self-service,
    /// or assigns one imported key of the device to a user.
    pub(in crate::apply) fn assign_user(
        &mut self,
        context: &Context<'_>,
        change: &UserChange,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        self.device(change.device)?.ok_or(Rejection::UnknownDevice)?;
        let domains = user_domains_from(&self.txn)?;
        if change.user.domain().is_empty() && domains.is_bare_name_ambiguous() {
            return Err(Rejection::AmbiguousUser.into());
        }

        if let Some(id) = change.key {
            let key = imported_key_of(&self.txn, change.device, id)?;
            let key = key.ok_or(Rejection::UnknownImportedKey)?;
            let changed = self.assign_key(context, &key, &change.user)?;
            return self.finish_change(context, changed);
        }

        let (mut claims, _) = users_and_removals(&self.txn, change.device)?;
        let changed = claims.users.assign(&change.user, context.position.index);
        if claims.users.assignments() > limits::MAX_DEVICE_USERS {
            return Err(Rejection::TooManyUserDecisions(limits::MAX_DEVICE_USERS).into());
        }

        self.put_claims(change.device, &claims)?;
        self.refresh_shown_users(change.device)?;
        self.finish_change(context, changed)
    }

    /// Removes a user at once from a device and from the devices and keys that have its
    /// restrictions, and cancels the user's pending assignments to them.
    pub(in crate::apply) fn remove_user(
        &mut self,
        context: &Context<'_>,
        removal: &UserRemoval,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }

        let device = self.device(removal.device)?.ok_or(Rejection::UnknownDevice)?;
        let mut ids = BTreeSet::from_iter(self.with_heirs(device.id)?);
        let held =
            held_keys(&self.txn, &merge_family(&self.txn, device.id)?, limits::MAX_HELD_KEYS)?;
        ids.extend(held.keys.iter().map(|key| key.device));

        let user = &removal.user;
        let domains: UserDomains = setting_from(&self.txn, "user.domains")?;
        let mut pending = Vec::new();
        for change in self.pending_changes()? {
            if let CommandBody::AssignUser(assignment) = &change.command.body
                && domains.may_be_same_person(user, &assignment.user)
                && ids.contains(&assignment.device)
            {
                pending.push(change);
            }
        }

        let mut changed = !pending.is_empty();
        for id in &ids {
            let entries = users_and_removals(&self.txn, *id)?.0.users.entries;
            changed |= entries
                .iter()
                .any(|entry| entry.is_current() && domains.may_be_same_person(user, &entry.user));
        }

        let (claims, applying) = users_and_removals(&self.txn, device.id)?;
        let knows_users =
            claims.users.counted_until_day.is_some() && !self.may_lack_reports(&device);
        let known = removed_users_from(&self.txn, device.id)?;
        // A mistyped name must not appear to have been removed.
        if knows_users && !changed && applying.index_of(user, &domains).is_none() {
            return Err(Rejection::UnknownDeviceUser.into());
        }
        let is_new = known.entries.iter().all(|entry| !entry.user.is_same(user));
        if is_new && known.entries.len() >= limits::MAX_REMOVED_USERS {
            return Err(Rejection::TooManyRemovedUsers(limits::MAX_REMOVED_USERS).into());
        }

        let removed = [RemovedUser { user: user.clone(), index: context.position.index }];
        self.add_removed_users(device.id, &removed)?;
        for change in &pending {
            self.void_change(context, change, AuditCode::Superseded)?;
        }

        let changed = changed || is_new;
        let changes = pending.iter().map(|change| change.id).collect();
        let done = self.finish_change(context, changed)?;
        Ok(if pending.is_empty() { done } else { Accepted::Replaced { changed, changes } })
    }

    /// Returns the ids of a device, of the records that are merged with it, and of the devices that
    /// inherit directly from one of them. The list is bounded, so no decision on access may use it.
    fn with_heirs(&self, id: DeviceId) -> Result<Vec<DeviceId>, StoreError> {
        let records = merge_family(&self.txn, id)?;
        let heirs = heirs(&self.txn, &records, &[Extent::Device], MAX_EXAMINED_LINKS)?.devices;
        Ok(records.iter().map(|record| record.id).chain(heirs).collect())
    }

    /// Copies the removals, the need for an assignment, the exclusion from self-service and the
    /// imported names of a device that is about to be deleted to its heirs. The deletion would
    /// otherwise end these restrictions.
    pub(in crate::apply) fn copy_restrictions_to_heirs(
        &mut self,
        id: DeviceId,
    ) -> Result<(), StoreError> {
        let (deleted_claims, removed) = users_and_removals(&self.txn, id)?;
        let restricting = device_restrictions(&self.txn, id)?.groups;
        let excluded =
            &restricting & &groups_without_self_service(&self.txn)?.into_iter().collect();

        let mut imported_names = BTreeSet::new();
        for import in restricting_imports(&self.txn, id)?.records {
            if let Some(record) = self.device(import)? {
                imported_names.extend(Claim::host_name(&record.host_name));
            }
        }

        let records = merge_family(&self.txn, id)?;
        for heir in heirs(&self.txn, &records, &[Extent::Device], MAX_EXAMINED_LINKS)?.devices {
            self.edit_groups(heir, |stored| stored.restricting.extend(&excluded - &stored.groups))?;
            let mut claims = claims_from(&self.txn, heir)?;
            claims.users.requires_assignment |= deleted_claims.users.needs_assignment();
            claims.kept_claims.extend(&imported_names);
            self.put_claims(heir, &claims)?;
            self.add_removed_users(heir, &removed.entries)?;
        }
        Ok(())
    }

    fn add_removed_users(&mut self, id: DeviceId, added: &[RemovedUser]) -> Result<(), StoreError> {
        let mut removed = removed_users_from(&self.txn, id)?;
        added.iter().for_each(|removal| removed.add(removal));
        self.txn.put(Table::RemovedUsers, &keys::device(id), codec::encode(&removed))?;
        self.refresh_shown_users(id)
    }

    /// Applies the users of a report to the users of the device that sent it. Audits a
    /// change of the primary user, and orders the rotation of that device's keys if needed.
    pub(super) fn update_users(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        users: &mut DeviceUsers,
        removals: &RemovedUsers,
        report: &ReportCompliance,
    ) -> Result<(), StoreError> {
        let update = users.update(&ReportInput {
            configured: &report.users,
            logins: &report.logins,
            index: context.position.index,
            now: self.meta.time,
            verified_ms: self.meta.verified_ms(),
            selection: setting_from(&self.txn, "self_service.users")?,
            removals,
            domains: &setting_from(&self.txn, "user.domains")?,
        });

        for (code, user) in update.events {
            let details = event(code);
            let user = Some(user);
            let host_name = Some(report.host_name.clone());
            let fields = AuditFields { user, host_name, ..(device.id, details).into() };
            self.record(context, AuditAction::PrimaryUser, AuditOutcome::Ok, fields);
        }

        for volume in device.volumes.iter_mut().filter(|_| update.needs_rotation) {
            // A rotation that is due already keeps its deferral.
            if !volume.rotation_due && volume.has_own_key() {
                volume.set_rotation_due(true);
            }
        }
        Ok(())
    }

    /// Updates the users in the records of a device and its heirs, after a change that does not
    /// come from a report.
    pub(in crate::apply) fn refresh_shown_users(&mut self, id: DeviceId) -> Result<(), StoreError> {
        for id in self.with_heirs(id)? {
            let Some(device) = self.device(id)? else { continue };
            let (claims, removed) = users_and_removals(&self.txn, id)?;

            let mut device = self.take_device(device);
            if claims.users.is_unset() {
                let domains = setting_from(&self.txn, "user.domains")?;
                device.users.retain(|user| removed.index_of(user, &domains).is_none());
            } else {
                self.show_users(&mut device, &claims.users)?;
            }
            self.put_device(device);
        }
        Ok(())
    }

    /// Copies a device's users to its record, from which reports read them.
    pub(super) fn show_users(
        &self,
        device: &mut Device,
        users: &DeviceUsers,
    ) -> Result<(), StoreError> {
        let domains = user_domains_from(&self.txn)?;
        (device.users, device.occasional_users) = users.listed(&domains);
        Ok(())
    }

    /// Shows the users that an escrow names, unless the device has reported. From then on,
    /// its record decides, so that an escrow cannot bring back a removed or erased user.
    pub(in crate::apply) fn update_users_before_first_report(
        &self,
        device: &mut Device,
        escrow: &Escrow,
        is_own_key: bool,
    ) -> Result<(), StoreError> {
        if escrow.users.is_empty() || !(is_own_key || device.users.is_empty()) {
            return Ok(());
        }

        let (claims, removed) = users_and_removals(&self.txn, device.id)?;
        if claims.users.is_unset() {
            let domains = setting_from(&self.txn, "user.domains")?;
            device.users.clone_from(&escrow.users);
            device.users.retain(|user| removed.index_of(user, &domains).is_none());
        }
        Ok(())
    }

    /// Remembers the domains of these accounts, which decide whether a name without a domain is
    /// ambiguous. An account whose domain is the name of `host_name` is a local account.
    pub(in crate::apply) fn observe_domains<'u>(
        &mut self,
        users: impl IntoIterator<Item = &'u User>,
        host_name: &Text,
    ) -> Result<(), StoreError> {
        let short = host_name.as_str().split('.').next().unwrap_or_default();
        let computer = [".", short, short.get(..NETBIOS_NAME_BYTES).unwrap_or(short)];

        let old = observed_domains_from(&self.txn)?;
        let mut new = old.clone();
        for domain in users.into_iter().map(User::domain_text).filter(|domain| !domain.is_empty()) {
            let is_domain = |name: &str| name.eq_ignore_ascii_case(domain.as_str());
            if computer.into_iter().any(is_domain) {
                new.has_local_accounts = true;
            } else if new.domains.len() < MAX_OBSERVED_DOMAINS
                && !new.domains.iter().any(|known| is_domain(known.as_str()))
            {
                new.domains.push(domain.clone());
            }
        }

        if new == old {
            return Ok(());
        }
        self.txn.put(Table::Controls, &keys::OBSERVED_DOMAINS.into(), codec::encode(&new))
    }
}
