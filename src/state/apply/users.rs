//! The users of installations: what reports change, and what administrators assign and remove.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditOutcome, Detail, DeviceId, Right, Text, User, UserDomains, limits,
};

use super::audit_fields::{AuditFields, event};
use super::{Batch, Context, RuleResult};
use crate::query::{
    SCAN_RECORDS, Source as _, enrolment_from, installation_from, installation_key,
    installation_records, observed_domains_from, removed_users_from, setting_from,
    user_domains_from, with_merged,
};
use crate::records::{
    Claim, Device, Installation, InstallationId, InstallationUsers, RemovedUser, ReportInput, keys,
};
use crate::{
    Accepted, CommandBody, Escrow, Rejection, ReportCompliance, Store, StoreError, Table,
    UserChange, UserRemoval, codec,
};

/// Maximum length of a computer's NetBIOS name, which Windows uses as the domain of local accounts.
const NETBIOS_NAME_BYTES: usize = 15;
/// Number of observed domains that is enough to show that the company has more than one.
const MAX_OBSERVED_DOMAINS: usize = 3;

impl<S: Store> Batch<'_, S> {
    /// Assigns a user to an installation. An assignment gives self-service, so it always waits for
    /// a second administrator or for the delay.
    pub(super) fn assign_user(
        &mut self,
        context: &Context<'_>,
        change: &UserChange,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }
        self.named_installation(change)?;
        let domains = user_domains_from(&self.txn)?;
        if change.user.domain().is_empty() && domains.is_bare_name_ambiguous() {
            return Err(Rejection::AmbiguousUser.into());
        }
        // The installation may have left a shared id, even while this change was pending.
        let mut edits = Vec::new();
        for (device, old) in installation_records(&self.txn, change.device, change.installation)? {
            let mut new = old.clone();
            if new.users.assign(&change.user, context.position.index) {
                if new.users.assignments() > limits::MAX_DEVICE_USERS {
                    return Err(Rejection::TooManyUserDecisions(limits::MAX_DEVICE_USERS).into());
                }
                edits.push((device, old, new));
            }
        }
        if !edits.is_empty()
            && let Some(held) = self.hold_if_required(context)?
        {
            return Ok(held);
        }
        for (device, old, new) in &edits {
            self.store_users((*device, change.installation), old, new)?;
        }
        self.finish_change(context, !edits.is_empty())
    }

    /// Removes a user at once from all present and future installations of a device, and cancels
    /// the user's pending assignments to them.
    pub(super) fn remove_user(
        &mut self,
        context: &Context<'_>,
        removal: &UserRemoval,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }
        let device = self.device(removal.device)?.ok_or(Rejection::UnknownDevice)?;
        let ids = self.ids_of_machine(&device)?;
        let (user, domains) = (&removal.user, setting_from(&self.txn, "user.domains")?);
        let mut pending = Vec::new();
        for change in self.pending_changes()? {
            if let CommandBody::AssignUser(one) = &change.command.body
                && UserDomains::may_be_same_person(&domains, user, &one.user)
                && installation_records(&self.txn, one.device, one.installation)?
                    .iter()
                    .any(|(id, _)| ids.contains(id))
            {
                pending.push(change);
            }
        }
        let mut changed = !pending.is_empty();
        for id in &ids {
            changed |= self.may_have_user(*id, user, &domains)?;
        }
        let known = removed_users_from(&self.txn, device.id)?;
        // A mistyped name must not appear to have been removed.
        if !changed && known.index_of(user, &domains).is_none() {
            return Err(Rejection::UnknownInstallationUser.into());
        }
        let is_new = known.entries.iter().all(|one| !one.user.is_same(user));
        if is_new && known.entries.len() >= limits::MAX_REMOVED_USERS {
            return Err(Rejection::TooManyRemovedUsers(limits::MAX_REMOVED_USERS).into());
        }
        let removed = [RemovedUser { user: user.clone(), index: context.position.index }];
        for id in ids {
            self.add_removed_users(id, &removed)?;
        }
        for change in &pending {
            self.void_change(context, change, AuditCode::Superseded)?;
        }
        self.finish_change(context, changed || is_new)
    }

    /// Returns the ids under which the installations of a device have keys: its own, those of the
    /// records that were merged into it, and those that its installations took when it was shared.
    /// Any token holder can make an id shared.
    fn ids_of_machine(&self, device: &Device) -> Result<BTreeSet<DeviceId>, StoreError> {
        let merged = with_merged(&self.txn, device.clone())?.into_iter().map(|record| record.id);
        let (mut ids, mut unread): (BTreeSet<_>, _) = (merged.collect(), vec![device.id]);
        while let Some(id) = unread.pop().filter(|_| ids.len() < SCAN_RECORDS) {
            let replaced = enrolment_from(&self.txn, id)?.map(|known| known.replaced);
            let taken = replaced.into_iter().flatten().filter_map(|one| one.became);
            unread.extend(taken.filter(|id| ids.insert(*id)));
        }
        Ok(ids)
    }

    /// Returns true if an installation of the device has the user, who is not removed, or if too
    /// many installations have the user's name to tell.
    fn may_have_user(
        &self,
        device: DeviceId,
        user: &User,
        domains: &UserDomains,
    ) -> Result<bool, StoreError> {
        let claim = Claim::user(user).0;
        let prefix = [claim, *device.as_bytes()].concat();
        let claims = self.txn.range(Table::Claims, &prefix, &[], SCAN_RECORDS)?;
        for (key, _) in &claims {
            let (_, id) = installation_key(key.get(claim.len()..).unwrap_or_default())?;
            let found = installation_from(&self.txn, device, id)?;
            let mut entries = found.iter().flat_map(|found| &found.users.entries);
            if entries.any(|one| !one.is_removed && domains.may_be_same_person(user, &one.user)) {
                return Ok(true);
            }
        }
        Ok(claims.len() == SCAN_RECORDS)
    }

    /// Gives an installation that leaves a shared id its users under the new id. Any token holder
    /// can force that move, which must not end an assignment or restart the count of active days.
    pub(super) fn copy_users(
        &mut self,
        id: InstallationId,
        from: DeviceId,
        to: DeviceId,
    ) -> Result<(), StoreError> {
        self.copy_removed_users(from, to)?;
        let Some(old) = installation_from(&self.txn, from, id)? else { return Ok(()) };
        // The device record of the new id does not exist yet, so no name or key id may lead to it.
        let new = Installation {
            host_name: Text::default(),
            serial_number: Text::default(),
            recovery_keys: BTreeSet::new(),
            former_claims: BTreeSet::new(),
            ..old
        };
        self.put_installation((to, id), None, &new)
    }

    /// Applies the removals of one device id to another id of the same machine.
    pub(super) fn copy_removed_users(
        &mut self,
        from: DeviceId,
        to: DeviceId,
    ) -> Result<(), StoreError> {
        let removed = removed_users_from(&self.txn, from)?.entries;
        if removed.is_empty() { Ok(()) } else { self.add_removed_users(to, &removed) }
    }

    fn add_removed_users(&mut self, id: DeviceId, added: &[RemovedUser]) -> Result<(), StoreError> {
        let mut removed = removed_users_from(&self.txn, id)?;
        added.iter().for_each(|one| removed.add(one));
        self.txn.put(Table::RemovedUsers, &keys::device(id), codec::encode(&removed))?;
        self.refresh_shown_users(id)
    }

    /// Applies the users of a report to the users of the installation `id` that sent it. Audits a
    /// change of the primary user, and orders the rotation of that installation's keys if needed.
    pub(super) fn update_users(
        &mut self,
        context: &Context<'_>,
        (device, id): (&mut Device, InstallationId),
        users: &mut InstallationUsers,
        report: &ReportCompliance,
    ) -> Result<(), StoreError> {
        let update = users.update(&ReportInput {
            configured: &report.users,
            logins: &report.logins,
            index: context.position.index,
            now: self.meta.time,
            verified_ms: self.meta.verified_ms(),
            who: setting_from(&self.txn, "self_service.users")?,
            removals: &removed_users_from(&self.txn, device.id)?,
            domains: &setting_from(&self.txn, "user.domains")?,
        });
        for (code, user) in update.events {
            let details = event(code).with(Detail::Installation, id);
            let (user, host_name) = (Some(user), Some(report.host_name.clone()));
            let fields = AuditFields { user, host_name, ..(device.id, details).into() };
            self.record(context, AuditAction::PrimaryUser, AuditOutcome::Ok, fields);
        }
        for volume in device.volumes.iter_mut().filter(|_| update.needs_rotation) {
            // A rotation that is due already keeps its deferral.
            if !volume.rotation_due && self.escrowed_newest_key(id, volume)? {
                volume.set_rotation_due(true);
            }
        }
        Ok(())
    }

    fn named_installation(&mut self, change: &UserChange) -> RuleResult<Installation> {
        self.device(change.device)?.ok_or(Rejection::UnknownDevice)?;
        let found = installation_from(&self.txn, change.device, change.installation)?;
        Ok(found.ok_or(Rejection::UnknownInstallation)?)
    }

    /// Stores an installation whose users were changed by something other than its own report.
    pub(super) fn store_users(
        &mut self,
        (device, id): (DeviceId, InstallationId),
        old: &Installation,
        new: &Installation,
    ) -> Result<(), StoreError> {
        self.put_installation((device, id), Some(old), new)?;
        self.refresh_shown_users(device)
    }

    /// Updates the users in a device's record from the installation that wrote last.
    fn refresh_shown_users(&mut self, id: DeviceId) -> Result<(), StoreError> {
        let Some(device) = self.device(id)? else { return Ok(()) };
        let shown = device.installation.map(|shown| installation_from(&self.txn, id, shown));
        if let Some(shown) = shown.transpose()?.flatten() {
            let mut device = self.take_device(device);
            self.show_users(&mut device, &shown)?;
            self.put_device(device);
        }
        Ok(())
    }

    /// Copies the users of an installation to the device record, from which reports read them.
    pub(super) fn show_users(
        &self,
        device: &mut Device,
        installation: &Installation,
    ) -> Result<(), StoreError> {
        let domains = user_domains_from(&self.txn)?;
        (device.users, device.occasional_users) = installation.users.listed(&domains);
        Ok(())
    }

    /// Shows the users that an escrow names, unless the installation has reported. From then on,
    /// its record decides, so that an escrow cannot bring back a removed or erased user.
    pub(super) fn update_users_before_first_report(
        &self,
        device: &mut Device,
        escrow: &Escrow,
        own: bool,
    ) -> Result<(), StoreError> {
        if escrow.users.is_empty() || !(own || device.users.is_empty()) {
            return Ok(());
        }
        let reported = device.installation.map(|id| installation_from(&self.txn, device.id, id));
        if reported.transpose()?.flatten().is_none() {
            device.users.clone_from(&escrow.users);
        }
        Ok(())
    }

    /// Remembers the domains of these accounts, which decide whether a name without a domain is
    /// ambiguous. An account whose domain is the name of `host_name` is a local account.
    pub(super) fn observe_domains<'u>(
        &mut self,
        users: impl IntoIterator<Item = &'u User>,
        host_name: &Text,
    ) -> Result<(), StoreError> {
        let short = host_name.as_str().split('.').next().unwrap_or_default();
        let computer = [".", short, short.get(..NETBIOS_NAME_BYTES).unwrap_or(short)];
        let old = observed_domains_from(&self.txn)?;
        let mut new = old.clone();
        for domain in users.into_iter().map(User::domain_text).filter(|one| !one.is_empty()) {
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
