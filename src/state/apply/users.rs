//! Administrators assign users to an installation and remove them.

use holdfast_core::domain::{DeviceId, Right, Text, User, limits};

use super::{Batch, Context, RuleResult};
use crate::query::{installation_from, observed_domains_from, user_domains_from};
use crate::records::{Device, Installation, InstallationId, keys};
use crate::{Accepted, Escrow, Rejection, Store, StoreError, Table, UserChange, codec};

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
        let old = self.named_installation(change)?;
        let domains = user_domains_from(&self.txn)?;
        if change.user.domain().is_empty() && domains.is_bare_name_ambiguous() {
            return Err(Rejection::AmbiguousUser.into());
        }
        let mut new = old.clone();
        new.users.assign(&change.user, &domains);
        let changed = new != old;
        if changed {
            check_decisions(&new)?;
            if let Some(held) = self.hold_if_loosening(context)? {
                return Ok(held);
            }
            self.store_users((change.device, change.installation), &old, &new)?;
        }
        self.finish_change(context, changed)
    }

    /// Removes a user from an installation at once, even if the device keeps reporting the user.
    pub(super) fn remove_user(
        &mut self,
        context: &Context<'_>,
        change: &UserChange,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ManageDevices)? {
            return Ok(accepted);
        }
        let old = self.named_installation(change)?;
        let mut new = old.clone();
        if !new.users.remove(&change.user, &user_domains_from(&self.txn)?) {
            return Err(Rejection::UnknownInstallationUser.into());
        }
        let changed = new != old;
        if changed {
            check_decisions(&new)?;
            self.store_users((change.device, change.installation), &old, &new)?;
        }
        self.finish_change(context, changed)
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
        if let Some(device) = self.device(device)?.filter(|one| one.installation == Some(id)) {
            let mut device = self.take_device(device);
            self.show_users(&mut device, new)?;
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

fn check_decisions(installation: &Installation) -> Result<(), Rejection> {
    if installation.users.decisions() > limits::MAX_DEVICE_USERS {
        return Err(Rejection::TooManyUserDecisions(limits::MAX_DEVICE_USERS));
    }
    Ok(())
}

/// Returns the description of an assignment for the administrators who decide on it.
pub(super) fn assignment_summary(change: &UserChange) -> String {
    let UserChange { device, installation, user } = change;
    format!("assign user {user} to device {device}, installation {installation}")
}
