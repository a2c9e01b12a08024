//! The imported keys that the users of a device have and had, and the accounts of those users.

use holdfast_core::domain::{ProtectorId, UserDomains, limits};

use super::{DeviceUser, DeviceUsers, RemovedUsers};
use crate::Account;

/// An imported key that is assigned to a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AssignedKey {
    pub(crate) protector: ProtectorId,
    /// The log index at which an administrator proposed this assignment, or the one that it
    /// continues. A later removal of the user ends the assignment.
    pub(crate) index: u64,
}

impl DeviceUser {
    pub(crate) fn account(&self) -> Account {
        Account { user: self.user.clone(), sid: self.sid.clone() }
    }

    /// Returns true if the entry is this account. The names decide only if a SID is unknown.
    pub(crate) fn is_account(&self, account: &Account, domains: &UserDomains) -> bool {
        if self.sid.is_empty() || account.sid.is_empty() {
            self.is_named(&account.user, domains)
        } else {
            self.sid == account.sid
        }
    }

    /// Returns the log index of the last removal that covers the user.
    pub(super) fn removal_index(
        &self,
        removals: &RemovedUsers,
        domains: &UserDomains,
    ) -> Option<u64> {
        removals.index_of_account(&self.user, &self.sid, domains)
    }

    pub(crate) fn has_key(&self, protector: ProtectorId) -> bool {
        self.assigned_keys.iter().any(|key| key.protector == protector)
    }

    pub(crate) fn has_or_had_key(&self, protector: ProtectorId) -> bool {
        self.has_key(protector) || self.former_keys.contains(&protector)
    }

    /// Returns true if the entry exists only because the user once had imported keys.
    pub(crate) const fn is_former(&self) -> bool {
        !self.former_keys.is_empty()
            && self.assigned_keys.is_empty()
            && self.assigned_index.is_none()
            && !self.is_configured
            && self.last_login.is_none()
    }

    /// Returns the log index of the first assignment that is in force, if there is one.
    pub(crate) fn first_assignment(&self) -> Option<u64> {
        let of_device = self.assigned_index.filter(|_| self.is_assigned());
        self.assigned_keys.iter().map(|key| key.index).chain(of_device).min()
    }

    pub(crate) fn assign_key(&mut self, key: AssignedKey) {
        self.assigned_keys.retain(|other| other.protector != key.protector);
        self.former_keys.retain(|other| *other != key.protector);
        self.assigned_keys.push(key);
    }

    /// Ends the selected assignments, and remembers their keys.
    pub(crate) fn end_keys(&mut self, is_ended: impl Fn(&AssignedKey) -> bool) {
        let ended = self.assigned_keys.extract_if(.., |key| is_ended(key));
        self.former_keys.extend(ended.map(|key| key.protector));

        let excess = self.former_keys.len().saturating_sub(limits::MAX_FORMER_ASSIGNMENTS);
        self.former_keys.drain(..excess);
    }
}

impl DeviceUsers {
    /// Assigns an imported key to an account at the log index `index`.
    pub(crate) fn assign_key(&mut self, account: &Account, protector: ProtectorId, index: u64) {
        self.bind(account);
        self.update_entry(&account.user, |entry| {
            entry.assign_key(AssignedKey { protector, index })
        });
        self.forget_oldest_former_users();
    }

    /// Makes sure that the entry with the account's name is that account's. An entry follows a
    /// renamed account, and an earlier account with the name loses all that was assigned to it.
    pub(crate) fn bind(&mut self, account: &Account) {
        if !account.sid.is_empty() {
            let has_name = |entry: &DeviceUser| entry.user.is_same(&account.user);
            self.entries.retain(|entry| {
                !has_name(entry) || entry.sid.is_empty() || entry.sid == account.sid
            });

            if !self.entries.iter().any(has_name)
                && let Some(entry) = self.entries.iter_mut().find(|entry| entry.sid == account.sid)
            {
                entry.user = account.user.clone();
            }
        }

        self.add_if_missing(&account.user);
        if !account.sid.is_empty() {
            self.update_entry(&account.user, |entry| entry.sid = account.sid.clone());
        }
    }

    /// Ends the assignments that were proposed before a removal of their user.
    pub(crate) fn end_removed_keys(&mut self, removals: &RemovedUsers, domains: &UserDomains) {
        for entry in &mut self.entries {
            if let Some(removal_index) = entry.removal_index(removals, domains) {
                entry.end_keys(|key| key.index <= removal_index);
            }
        }
    }

    /// Keeps a computer that is handed over again and again below the limit of assignments.
    fn forget_oldest_former_users(&mut self) {
        let count = self.entries.iter().filter(|entry| entry.is_former()).count();
        for _ in limits::MAX_FORMER_ASSIGNMENTS..count {
            if let Some(oldest) = self.entries.iter().position(DeviceUser::is_former) {
                self.entries.remove(oldest);
            }
        }
    }

    /// Returns the entries of the users to whom an imported key is assigned.
    pub(crate) fn with_key(&self, protector: ProtectorId) -> impl Iterator<Item = &DeviceUser> {
        self.entries.iter().filter(move |entry| entry.has_key(protector))
    }

    /// Returns the accounts to which an imported key is assigned.
    pub(crate) fn accounts_with_key(&self, protector: ProtectorId) -> Vec<Account> {
        self.with_key(protector).map(DeviceUser::account).collect()
    }

    /// Ends the access of every user who was not assigned after the log index `index`.
    pub(crate) fn remove_until(&mut self, index: u64) {
        for entry in &mut self.entries {
            entry.is_removed |= entry.assigned_index <= Some(index);
            entry.assigned_keys.retain(|key| key.index > index);
        }
    }

    /// Returns true if the inventory states the device's users, and this one is not among them.
    pub(crate) fn is_unlisted(&self, account: &Account, domains: &UserDomains) -> bool {
        let may_be_account = |listed: &Account| {
            if listed.has_sid() && account.has_sid() {
                listed.sid == account.sid
            } else {
                domains.may_be_same_person(&listed.user, &account.user)
            }
        };
        self.was_listed && !self.listed.iter().any(may_be_account)
    }
}
