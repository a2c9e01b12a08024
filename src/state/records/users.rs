//! The users of an installation: console logins, configured users and administrators' decisions.
//!
//! An entry is stored for each spelling of a name. Which spellings are one person is decided when
//! the entries are read, so that a change of `user.domains` rewrites nothing.

use std::cmp::Reverse;

use holdfast_core::domain::{
    DAY_MS, Login, SelfServiceUsers, Text, Timestamp, User, UserDomains, limits,
};

use super::Claim;

/// The domains of the accounts that devices have reported or that have logged in to the portal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedDomains {
    /// The first three domains. One domain has at most two names, so three are always ambiguous.
    pub(crate) domains: Vec<Text>,
    /// Whether a device has reported an account whose domain is the device's own name.
    pub(crate) has_local_accounts: bool,
}

/// One user of an installation, with the reasons why the installation has this user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallationUser {
    /// The account, as the device or the administrator spelled it.
    pub user: User,
    /// Whether the agent's configuration lists the user.
    pub is_configured: bool,
    /// Whether an administrator assigned the user.
    pub is_assigned: bool,
    /// Whether an administrator removed the user. The device's reports do not undo this.
    pub is_removed: bool,
    /// The user's last console login, never later than the report that contained it.
    pub last_login: Option<Timestamp>,
    /// The last login by the device's clock. Only a change of this value is a new login.
    pub reported_login: Option<Timestamp>,
    /// The number of days (UTC) on which the user has logged in.
    pub login_days: u32,
}

impl InstallationUser {
    const fn new(user: User) -> Self {
        Self {
            user,
            is_configured: false,
            is_assigned: false,
            is_removed: false,
            last_login: None,
            reported_login: None,
            login_days: 0,
        }
    }

    const fn is_decided(&self) -> bool {
        self.is_assigned || self.is_removed
    }

    /// Returns true if an administrator who types `named` means this entry. The exact spelling
    /// always does, so that an ambiguous name can be removed.
    fn is_named(&self, named: &User, domains: &UserDomains) -> bool {
        self.user.is_same(named) || domains.is_same_person(named, &self.user)
    }

    fn note_login(&mut self, reported: Timestamp, now: Timestamp) {
        if self.reported_login.replace(reported) == Some(reported) {
            return;
        }
        let at = reported.min(now);
        let day = |time: Timestamp| time.as_millis() / DAY_MS;
        if self.last_login.is_none_or(|last| day(last) < day(at)) {
            self.login_days = self.login_days.saturating_add(1);
        }
        // A login that was recorded while the clocks were ahead must not stay the newest.
        self.last_login = self.last_login.filter(|last| *last <= now).max(Some(at));
    }
}

/// The users of one installation: at most [`limits::MAX_DEVICE_USERS`] each that are configured,
/// that an administrator decided on, and that have only logged in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct InstallationUsers {
    pub(crate) entries: Vec<InstallationUser>,
    /// Whether only assigned users are main users. This is set by the first assignment, and when
    /// the last main user is removed or erased, so that nobody takes their place unnoticed.
    pub(crate) requires_assignment: bool,
    /// The time up to which logins of unknown users are ignored, because a user was erased.
    pub(crate) erased_until: Option<Timestamp>,
    /// The hashes of erased names, for as long as the agent's configuration still lists them.
    pub(crate) erased_names: Vec<Claim>,
}

impl InstallationUsers {
    /// Merges the configured users and the console logins of a report.
    pub(crate) fn update(&mut self, configured: &[User], logins: &[Login], now: Timestamp) {
        self.erased_names.retain(|name| configured.iter().any(|user| Claim::user(user) == *name));
        self.entries.iter_mut().for_each(|entry| entry.is_configured = false);
        for user in configured {
            let may_add = !self.erased_names.contains(&Claim::user(user));
            self.change(user, may_add, |entry| entry.is_configured = true);
        }
        for (position, login) in logins.iter().enumerate() {
            // A second login of one account would count as a new login in every report.
            if logins.iter().take(position).all(|newer| !newer.user.is_same(&login.user)) {
                let may_add = self.erased_until.is_none_or(|until| login.last_login > until);
                self.change(&login.user, may_add, |entry| entry.note_login(login.last_login, now));
            }
        }
        self.evict();
    }

    fn change(&mut self, user: &User, may_add: bool, change: impl FnOnce(&mut InstallationUser)) {
        if may_add && !self.entries.iter().any(|entry| entry.user.is_same(user)) {
            self.entries.push(InstallationUser::new(user.clone()));
        }
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.user.is_same(user)) {
            change(entry);
        }
    }

    /// Forgets entries without a source, and the oldest logins beyond the limit. The primary user
    /// is never forgotten.
    fn evict(&mut self) {
        let is_kept = |entry: &InstallationUser| entry.is_configured || entry.is_decided();
        self.entries.retain(|entry| is_kept(entry) || entry.last_login.is_some());
        let candidates = self.entries.iter().filter(|entry| !entry.is_removed);
        let primary = most_frequent(candidates).map(|entry| entry.user.clone());
        let mut others: Vec<_> = self.entries.iter().filter(|entry| !is_kept(entry)).collect();
        others.sort_by_key(|one| Reverse((Some(&one.user) == primary.as_ref(), one.last_login)));
        let evicted = others.iter().skip(limits::MAX_DEVICE_USERS);
        let evicted: Vec<_> = evicted.map(|entry| entry.user.clone()).collect();
        self.entries.retain(|entry| !evicted.contains(&entry.user));
    }

    /// Returns the primary user: the most frequent user of those who were not removed.
    pub(crate) fn primary(&self, domains: &UserDomains) -> Option<&InstallationUser> {
        most_frequent(self.current(domains))
    }

    /// Returns true if an administrator removed this person, under any spelling.
    pub(crate) fn is_removed(&self, entry: &InstallationUser, domains: &UserDomains) -> bool {
        let mut removed = self.entries.iter().filter(|other| other.is_removed);
        !entry.is_assigned && removed.any(|other| entry.is_named(&other.user, domains))
    }

    fn current(&self, domains: &UserDomains) -> Vec<&InstallationUser> {
        self.entries.iter().filter(|entry| !self.is_removed(entry, domains)).collect()
    }

    /// Returns the main users: the assigned users if an assignment is required, otherwise the
    /// configured users, otherwise the primary user.
    fn main(&self, domains: &UserDomains) -> Vec<&InstallationUser> {
        let mut users = self.current(domains);
        if self.requires_assignment {
            users.retain(|entry| entry.is_assigned);
        } else if users.iter().any(|entry| entry.is_configured) {
            users.retain(|entry| entry.is_configured);
        } else {
            let primary = self.primary(domains);
            users.retain(|entry| Some(*entry) == primary);
        }
        users
    }

    /// Returns the users who may obtain the installation's keys through self-service.
    pub(crate) fn with_self_service(
        &self,
        who: SelfServiceUsers,
        domains: &UserDomains,
        now: Timestamp,
    ) -> Vec<&InstallationUser> {
        if who == SelfServiceUsers::Primary {
            return self.main(domains);
        }
        let since = now.as_millis().saturating_sub(u64::from(limits::RECENT_LOGIN_DAYS) * DAY_MS);
        let mut users = self.current(domains);
        users.retain(|entry| {
            let is_recent = entry.last_login.is_some_and(|at| at.as_millis() >= since);
            entry.is_assigned || entry.is_configured || is_recent
        });
        users
    }

    /// Returns the users to show, each person once and the main users first, and the number of
    /// users after the main users.
    pub(crate) fn listed(&self, domains: &UserDomains) -> (Vec<User>, u32) {
        let mut others = self.current(domains);
        others.sort_by_key(|entry| Reverse(entry.last_login));
        let main = self.main(domains).into_iter().map(|entry| (entry, 0));
        let (mut users, mut occasional) = (Vec::<User>::new(), 0);
        for (entry, count) in main.chain(others.into_iter().map(|entry| (entry, 1))) {
            let is_listed = |user: &User| {
                entry.is_named(user, domains) && domains.is_same_person(&entry.user, user)
            };
            let is_listed = users.iter().any(|user| *user == entry.user || is_listed(user));
            if !is_listed && users.len() < limits::MAX_DEVICE_USERS {
                users.push(entry.user.clone());
                occasional += count;
            }
        }
        (users, occasional)
    }

    /// Returns the number of users that administrators have assigned or removed.
    pub(crate) fn decisions(&self) -> usize {
        self.entries.iter().filter(|entry| entry.is_decided()).count()
    }

    /// Assigns a user, which also undoes a removal.
    pub(crate) fn assign(&mut self, user: &User, domains: &UserDomains) {
        for entry in self.entries.iter_mut().filter(|entry| entry.is_named(user, domains)) {
            entry.is_removed = false;
        }
        self.change(user, true, |entry| entry.is_assigned = true);
        self.requires_assignment = true;
        self.evict();
    }

    /// Removes a user under every spelling. Returns false if the installation has no such user.
    pub(crate) fn remove(&mut self, user: &User, domains: &UserDomains) -> bool {
        let is_named = |entry: &InstallationUser| entry.is_named(user, domains);
        // Self-service may take more spellings for one person than `domains` does, so every entry
        // with a removed account name counts as leaving.
        let removed = self.entries.iter().filter(|entry| entry.is_removed).map(|entry| &entry.user);
        let names: Vec<_> = removed.chain([user]).map(Claim::user).collect();
        self.require_assignment_if_last(|entry| names.contains(&Claim::user(&entry.user)), domains);
        let mut is_known = false;
        for entry in self.entries.iter_mut().filter(|entry| is_named(entry)) {
            (entry.is_assigned, entry.is_removed, is_known) = (false, true, true);
        }
        is_known
    }

    /// Forgets a person, and ensures that what the device still reports does not add them again.
    pub(crate) fn erase(&mut self, user: &User, domains: &UserDomains, now: Timestamp) {
        let is_erased = |entry: &InstallationUser| domains.is_same_person(user, &entry.user);
        self.require_assignment_if_last(is_erased, domains);
        for entry in self.entries.iter().filter(|entry| is_erased(entry)) {
            self.erased_until = self.erased_until.max(Some(now)).max(entry.reported_login);
            if entry.is_configured {
                self.erased_names.push(Claim::user(&entry.user));
            }
        }
        self.entries.retain(|entry| !is_erased(entry));
    }

    fn require_assignment_if_last(
        &mut self,
        is_leaving: impl Fn(&InstallationUser) -> bool,
        domains: &UserDomains,
    ) {
        let main = self.main(domains);
        let is_last = !main.is_empty() && main.into_iter().all(is_leaving);
        self.requires_assignment |= is_last;
    }
}

/// Returns the user who has logged in on the most days, and of several the most recent.
fn most_frequent<'a>(
    users: impl IntoIterator<Item = &'a InstallationUser>,
) -> Option<&'a InstallationUser> {
    let candidates = users.into_iter().filter(|entry| entry.login_days > 0);
    candidates.min_by_key(|entry| Reverse((entry.login_days, entry.last_login)))
}
