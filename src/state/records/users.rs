//! The users of a device: console logins, configured users and administrators' decisions.
//!
//! An entry is stored for each spelling of a name. Which spellings are one person is decided when
//! the entries are read, so that a change of `user.domains` rewrites nothing.

use std::cmp::Reverse;

use holdfast_core::domain::{
    AuditCode, DAY_MS, Login, ProtectorId, SelfServiceUsers, Text, Timestamp, User, UserDomains,
    limits,
};

use super::Claim;
use super::primary_user::{ActiveDays, PrimaryUserEvent, delay_ms, qualifies};
use super::removed_users::RemovedUsers;

/// The domains of the accounts that devices have reported or that have logged in to the portal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedDomains {
    /// The first three domains. One domain has at most two names, so three are always ambiguous.
    pub(crate) domains: Vec<Text>,
    /// Whether a device has reported an account whose domain is the device's own name.
    pub(crate) has_local_accounts: bool,
}

/// An imported key that an administrator has assigned to a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AssignedKey {
    pub(crate) protector: ProtectorId,
    /// The log index of the assignment. A later removal of the user ends the assignment.
    pub(crate) index: u64,
}

/// One user of a device, with the reasons why the device has this user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceUser {
    /// The account, as the device or the administrator spelled it.
    pub user: User,
    /// Whether the agent's configuration lists the user.
    pub is_configured: bool,
    /// The log index at which an administrator last assigned the user.
    pub(crate) assigned_index: Option<u64>,
    /// Whether one of the device's removals covers the user. It is derived whenever the
    /// device is read.
    pub is_removed: bool,
    /// The user's last console login, never later than the report that contained it.
    pub last_login: Option<Timestamp>,
    /// The last login by the device's clock. Only a change of this value is a new login.
    pub(crate) reported_login: Option<Timestamp>,
    pub(crate) active_days: ActiveDays,
    /// The value of the device's counter of active days that has been accounted for.
    pub(crate) reported_days: u32,
    /// When the user's last active day was counted.
    pub(crate) last_active: Option<Timestamp>,
    /// Whether the user is the primary user. That lasts until another user replaces this one.
    pub is_primary: bool,
    /// The verified time from which the user is due to be the primary user, in milliseconds.
    pub(crate) primary_due_ms: Option<u64>,
    /// The user's self-service covers only the keys that were escrowed after this log index.
    pub(crate) keys_after_index: u64,
    /// The imported keys of the device that the user gets. They give no right to any other key.
    pub(crate) assigned_keys: Vec<AssignedKey>,
}

impl DeviceUser {
    pub(crate) fn new(user: User) -> Self {
        Self {
            user,
            is_configured: false,
            assigned_index: None,
            is_removed: false,
            last_login: None,
            reported_login: None,
            active_days: ActiveDays::default(),
            reported_days: 0,
            last_active: None,
            is_primary: false,
            primary_due_ms: None,
            keys_after_index: 0,
            assigned_keys: Vec::new(),
        }
    }

    /// Returns true if an administrator has assigned the user, and has not removed the user since.
    pub const fn is_assigned(&self) -> bool {
        self.assigned_index.is_some() && !self.is_removed
    }

    /// Returns true unless the user is removed and has not been assigned an imported key since.
    pub const fn is_current(&self) -> bool {
        !self.is_removed || !self.assigned_keys.is_empty()
    }

    /// Returns the number of assignments that the entry counts as. An entry that no report has
    /// caused counts even after its keys have moved, so that the number of entries stays bounded.
    fn assignments(&self) -> usize {
        let count = usize::from(self.assigned_index.is_some()) + self.assigned_keys.len();
        let is_reported = self.is_configured || self.last_login.is_some();
        count.max(usize::from(!is_reported))
    }

    /// Returns true if an administrator who types `named` means this entry.
    fn is_named(&self, named: &User, domains: &UserDomains) -> bool {
        self.user.is_same(named) || domains.is_same_person(named, &self.user)
    }

    /// Merges a reported login, whose new active days must lie between the day `since` and today.
    /// Returns true if a day was counted.
    fn note_login(&mut self, login: &Login, since: u64, input: &ReportInput<'_>) -> bool {
        let now = input.now;
        if self.reported_login.replace(login.last_login) != Some(login.last_login) {
            // A login that was recorded while the clocks were ahead must not stay the newest.
            let at = login.last_login.min(now);
            self.last_login = self.last_login.filter(|last| *last <= now).max(Some(at));
        }

        let claimed = login.active_days.saturating_sub(self.reported_days);
        let counted = self.active_days.add(claimed, since, input.today());

        // Two days of the device can be reported on one day of the cluster, so one day that does
        // not fit is kept for the next report. Any others are dropped.
        self.reported_days = login.active_days.saturating_sub(u32::from(counted < claimed));
        self.last_active = if counted > 0 { Some(now) } else { self.last_active.min(Some(now)) };

        counted > 0
    }
}

/// The users in a report, and the state in which the report is applied.
pub(crate) struct ReportInput<'a> {
    pub(crate) configured: &'a [User],
    pub(crate) logins: &'a [Login],
    /// The log index of the report.
    pub(crate) index: u64,
    pub(crate) now: Timestamp,
    /// The verified time, in milliseconds.
    pub(crate) verified_ms: u64,
    /// The setting `self_service.users`.
    pub(crate) selection: SelfServiceUsers,
    pub(crate) removals: &'a RemovedUsers,
    /// The setting `user.domains`.
    pub(crate) domains: &'a UserDomains,
}

impl ReportInput<'_> {
    const fn today(&self) -> u64 {
        self.verified_ms / DAY_MS
    }
}

/// The consequences of a report's users outside the device's record.
pub(crate) struct UsersUpdate {
    /// The events to audit.
    pub(crate) events: Vec<PrimaryUserEvent>,
    /// Whether the device's keys must be rotated.
    pub(crate) needs_rotation: bool,
}

/// The users of one device: at most [`limits::MAX_DEVICE_USERS`] each that are configured,
/// that an administrator assigned, and that have only logged in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceUsers {
    pub(crate) entries: Vec<DeviceUser>,
    /// Whether only assigned users are main users. This is set by the first assignment, and when
    /// the last main user is erased, because that user could not be notified of a successor.
    pub(crate) requires_assignment: bool,
    /// Whether a device whose restrictions this one has requires an assignment. It is derived
    /// whenever the users are read.
    pub(crate) inherits_assignment: bool,
    /// Whether too many devices are linked to read all their removals. It is derived likewise.
    pub(crate) may_lack_removals: bool,
    /// The time up to which logins of unknown users are ignored, because a user was erased.
    pub(crate) erased_until: Option<Timestamp>,
    /// The hashes of erased names, for as long as the agent's configuration still lists them.
    pub(crate) erased_names: Vec<Claim>,
    /// The day of verified time of the first report, or of the last one that added an active day.
    /// No later report can add an earlier day.
    pub(crate) counted_until_day: Option<u64>,
    /// Whether a report has ever left a user with self-service.
    pub(crate) has_had_self_service: bool,
}

impl DeviceUsers {
    /// Applies the users of a report.
    ///
    /// A user who gains self-service by a report gets only the keys that are escrowed afterwards.
    /// The exceptions are the users of the first report, and a primary user who is the only person
    /// that the device knows: no key can then belong to another user.
    pub(crate) fn update(&mut self, input: &ReportInput<'_>) -> UsersUpdate {
        let is_first_report = self.counted_until_day.is_none();
        let entitled = |users: &Self| -> Vec<User> {
            users
                .with_self_service(input.selection, input.now)
                .map(|entry| entry.user.clone())
                .collect()
        };

        let entitled_before = entitled(self);
        let had_others = self.has_others(input);

        let active = self.merge(input);
        let has_others = self.has_others(input);
        self.mark_removed(input.removals, input.domains);

        let mut events = Vec::new();
        // An announcement under the shorter rule has notified nobody.
        for entry in self.entries.iter_mut().filter(|_| has_others && !had_others) {
            if entry.primary_due_ms.take().is_some() {
                events.push((AuditCode::PrimaryUserWithdrawn, entry.user.clone()));
            }
        }
        events.extend(self.advance_primary_user(&active, has_others, input));
        self.evict(input.today());

        let has_event = |code: AuditCode| events.iter().any(|(event, _)| *event == code);
        let gets_existing_keys =
            is_first_report || !has_others && has_event(AuditCode::PrimaryUserBegan);
        let mut needs_rotation = has_event(AuditCode::PrimaryUserEnded);
        for user in entitled(self) {
            self.has_had_self_service = true;
            if !gets_existing_keys && !entitled_before.contains(&user) {
                self.change(&user, false, |entry| entry.keys_after_index = input.index);
                needs_rotation = true;
            }
        }

        UsersUpdate { events, needs_rotation }
    }

    /// Returns true if a new primary user would not be the only person that the device knows. A
    /// user who was removed or erased, or who has had self-service, still counts.
    fn has_others(&self, input: &ReportInput<'_>) -> bool {
        let mut entries = self.entries.iter();
        let first = entries.next().map(|entry| &entry.user);
        first.is_some_and(|first| entries.any(|entry| !entry.is_named(first, input.domains)))
            || self.has_had_self_service
            || self.erased_until.is_some()
            || !input.removals.entries.is_empty()
    }

    /// Merges the configured users and the logins, and returns the users with a new active day.
    fn merge(&mut self, input: &ReportInput<'_>) -> Vec<User> {
        let ReportInput { configured, logins, .. } = *input;

        self.erased_names.retain(|name| configured.iter().any(|user| Claim::user(user) == *name));
        self.entries.iter_mut().for_each(|entry| entry.is_configured = false);
        for user in configured {
            let may_add = !self.erased_names.contains(&Claim::user(user));
            self.change(user, may_add, |entry| entry.is_configured = true);
        }

        let since = *self.counted_until_day.get_or_insert(input.today());
        let mut active = vec![];
        for (position, login) in logins.iter().enumerate() {
            // A second login of one account would count as a new login in every report.
            if logins.iter().take(position).all(|newer| !newer.user.is_same(&login.user)) {
                let may_add = self.erased_until.is_none_or(|until| login.last_login > until);
                self.change(&login.user, may_add, |entry| {
                    if entry.note_login(login, since, input) {
                        active.push(entry.user.clone());
                    }
                });
            }
        }

        if !active.is_empty() {
            self.counted_until_day = Some(input.today());
        }
        active
    }

    fn change(&mut self, user: &User, may_add: bool, change: impl FnOnce(&mut DeviceUser)) {
        if may_add && !self.entries.iter().any(|entry| entry.user.is_same(user)) {
            self.entries.push(DeviceUser::new(user.clone()));
        }
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.user.is_same(user)) {
            change(entry);
        }
    }

    /// Announces, withdraws or completes a change of the primary user. Only a new active day of the
    /// successor announces a change, which limits the audit records and mails that a device causes.
    fn advance_primary_user(
        &mut self,
        active: &[User],
        has_others: bool,
        input: &ReportInput<'_>,
    ) -> Vec<PrimaryUserEvent> {
        let successor = self.successor(input.today(), has_others).map(|entry| entry.user.clone());
        let primary = self.primary().map(|entry| entry.user.clone());

        let mut events = Vec::new();
        for entry in &mut self.entries {
            let is_successor = successor.as_ref() == Some(&entry.user);
            let (event, event_of_replaced) = match entry.primary_due_ms {
                None if is_successor && active.contains(&entry.user) => {
                    let delay_ms = delay_ms(has_others);
                    entry.primary_due_ms = Some(input.verified_ms.saturating_add(delay_ms));
                    (AuditCode::PrimaryUserAnnounced, Some(AuditCode::PrimaryUserEnding))
                }
                Some(_) if !is_successor => {
                    entry.primary_due_ms = None;
                    (AuditCode::PrimaryUserWithdrawn, None)
                }
                Some(due_ms) if due_ms <= input.verified_ms => {
                    entry.primary_due_ms = None;
                    entry.is_primary = true;
                    (AuditCode::PrimaryUserBegan, Some(AuditCode::PrimaryUserEnded))
                }
                Some(_) | None => continue,
            };

            events.push((event, entry.user.clone()));
            events.extend(event_of_replaced.zip(primary.clone()));
        }

        let is_announced = events.iter().any(|(code, _)| *code == AuditCode::PrimaryUserAnnounced);
        if let Some(first) = successor.filter(|_| is_announced && primary.is_none()) {
            let others = self.entries.iter().filter(|entry| !entry.is_named(&first, input.domains));
            events.extend(others.map(|entry| (AuditCode::PrimaryUserNotice, entry.user.clone())));
        }

        for (_, user) in events.iter().filter(|(code, _)| *code == AuditCode::PrimaryUserEnded) {
            self.change(user, false, |entry| entry.is_primary = false);
        }

        events
    }

    /// Returns the user who qualifies as the next primary user. The days of removed users count
    /// against the others, so that an administrator cannot gain the lead by a removal.
    fn successor(&self, today: u64, has_others: bool) -> Option<&DeviceUser> {
        let days = |entry: &DeviceUser| entry.active_days.count(today);
        let leader = self.entries.iter().max_by_key(|entry| days(entry))?;
        let others = self.entries.iter().filter(|entry| entry.user != leader.user);
        let other_days = others.map(days).max().unwrap_or(0);
        let is_qualified = qualifies(days(leader), other_days, has_others);
        (is_qualified && self.may_become_primary(leader)).then_some(leader)
    }

    fn may_become_primary(&self, entry: &DeviceUser) -> bool {
        !(entry.is_primary || entry.is_removed || self.needs_assignment() || self.has_configured())
    }

    /// Returns true if only assigned users are main users.
    pub(crate) const fn needs_assignment(&self) -> bool {
        self.requires_assignment || self.inherits_assignment
    }

    /// Returns true if the device has not reported yet, and no user was assigned to it.
    pub(crate) const fn is_unset(&self) -> bool {
        self.counted_until_day.is_none() && self.entries.is_empty()
    }

    fn has_configured(&self) -> bool {
        self.entries.iter().any(|entry| entry.is_configured)
    }

    /// Forgets entries without a source, and the least active users beyond the limit. The primary
    /// user and an announced successor are never forgotten.
    fn evict(&mut self, today: u64) {
        let is_kept = |entry: &DeviceUser| {
            entry.is_configured || entry.assigned_index.is_some() || !entry.assigned_keys.is_empty()
        };
        self.entries.retain(|entry| is_kept(entry) || entry.last_login.is_some());

        let mut others: Vec<_> = self.entries.iter().filter(|entry| !is_kept(entry)).collect();
        others.sort_by_key(|entry| {
            let is_chosen = entry.is_primary || entry.primary_due_ms.is_some();
            Reverse((is_chosen, entry.active_days.count(today), entry.last_login))
        });

        let evicted = others.iter().skip(limits::MAX_DEVICE_USERS);
        let evicted: Vec<_> = evicted.map(|entry| entry.user.clone()).collect();
        self.entries.retain(|entry| !evicted.contains(&entry.user));
    }

    /// Returns the primary user, who may have been removed.
    pub(crate) fn primary(&self) -> Option<&DeviceUser> {
        self.entries.iter().find(|entry| entry.is_primary)
    }

    /// Returns the announced next primary user and the verified time of the change, in
    /// milliseconds, unless an administrator has prevented the change.
    pub(crate) fn announced(&self) -> Option<(&User, u64)> {
        let mut possible = self.entries.iter().filter(|entry| self.may_become_primary(entry));
        possible.find_map(|entry| Some((&entry.user, entry.primary_due_ms?)))
    }

    /// Marks the users that the device's removals cover, unless they were assigned to this
    /// device afterwards, and drops the keys that were assigned before a removal. `domains` is the
    /// setting, without the domains that devices report.
    pub(crate) fn mark_removed(&mut self, removals: &RemovedUsers, domains: &UserDomains) {
        let is_removed = |entry: &DeviceUser| {
            removals.index_of(&entry.user, domains).is_some_and(|index| {
                let mut later =
                    self.entries.iter().filter(|other| other.assigned_index > Some(index));
                !later.any(|assigned| entry.is_named(&assigned.user, domains))
            })
        };

        let marks: Vec<_> = self.entries.iter().map(is_removed).collect();
        self.entries.iter_mut().zip(marks).for_each(|(entry, mark)| entry.is_removed = mark);

        for entry in &mut self.entries {
            if let Some(removal_index) = removals.index_of(&entry.user, domains) {
                entry.assigned_keys.retain(|key| key.index > removal_index);
            }
        }
    }

    /// Returns the assigned users if an assignment is required, otherwise the configured users,
    /// otherwise the primary user. Removed users are included, so that a removal promotes nobody.
    fn main(&self) -> impl Iterator<Item = &DeviceUser> {
        self.entries.iter().filter(|entry| self.is_main(entry))
    }

    fn is_main(&self, entry: &DeviceUser) -> bool {
        if self.needs_assignment() {
            entry.assigned_index.is_some()
        } else {
            entry.is_configured || entry.is_primary && !self.has_configured()
        }
    }

    /// Returns the users who may obtain keys of the device through self-service.
    pub(crate) fn with_self_service(
        &self,
        selection: SelfServiceUsers,
        now: Timestamp,
    ) -> impl Iterator<Item = &DeviceUser> {
        let since = now.as_millis().saturating_sub(u64::from(limits::RECENT_LOGIN_DAYS) * DAY_MS);
        let current = self.entries.iter().filter(|entry| !entry.is_removed);
        current.filter(move |entry| match selection {
            SelfServiceUsers::Primary => self.is_main(entry),
            SelfServiceUsers::Recent if self.may_lack_removals => entry.is_assigned(),
            SelfServiceUsers::Recent => {
                let is_recent = entry.last_active.is_some_and(|at| at.as_millis() >= since);
                entry.is_assigned() || entry.is_configured || is_recent
            }
        })
    }

    /// Returns the users to show, each person once and the main users first, and the number of
    /// users after the main users.
    ///
    /// While the device has no main user, its most active user is shown as one, so that the
    /// user's exemption applies from the first login. That gives no self-service.
    pub(crate) fn listed(&self, domains: &UserDomains) -> (Vec<User>, u32) {
        let mut others: Vec<_> = self.entries.iter().filter(|entry| entry.is_current()).collect();
        others.sort_by_key(|entry| Reverse(entry.last_login));

        let mut main: Vec<_> = self.main().collect();
        if main.is_empty() && !self.needs_assignment() {
            let by_activity = |entry: &&DeviceUser| Reverse(entry.active_days.bits.count_ones());
            main.extend(others.iter().copied().min_by_key(by_activity));
        }
        let main = main.into_iter().filter(|entry| entry.is_current()).map(|entry| (entry, 0));

        let mut users = Vec::<User>::new();
        let mut occasional = 0;
        for (entry, count) in main.chain(others.into_iter().map(|entry| (entry, 1))) {
            let is_same_person = |user: &User| {
                entry.is_named(user, domains) && domains.is_same_person(&entry.user, user)
            };
            let is_listed = users.iter().any(|user| *user == entry.user || is_same_person(user));
            if !is_listed && users.len() < limits::MAX_DEVICE_USERS {
                users.push(entry.user.clone());
                occasional += count;
            }
        }

        (users, occasional)
    }

    /// Returns the number of users that administrators have ever assigned, and of assigned keys.
    pub(crate) fn assignments(&self) -> usize {
        self.entries.iter().map(DeviceUser::assignments).sum()
    }

    /// Assigns a user at the log index `index`, with access to all keys that the device escrows.
    /// Returns false if the user is assigned already.
    pub(crate) fn assign(&mut self, user: &User, index: u64) -> bool {
        if self.entries.iter().any(|entry| entry.user.is_same(user) && entry.is_assigned()) {
            return false;
        }

        self.change(user, true, |entry| {
            entry.assigned_index = Some(index);
            entry.keys_after_index = 0;
        });
        self.requires_assignment = true;
        true
    }

    /// Assigns an imported key to a user at the log index `index`.
    pub(crate) fn assign_key(&mut self, user: &User, protector: ProtectorId, index: u64) {
        self.change(user, true, |entry| {
            entry.assigned_keys.retain(|key| key.protector != protector);
            entry.assigned_keys.push(AssignedKey { protector, index });
        });
    }

    /// Ends all assignments of an imported key. Its users stay, so that they are still notified.
    pub(crate) fn unassign_key(&mut self, protector: ProtectorId) {
        for entry in &mut self.entries {
            entry.assigned_keys.retain(|key| key.protector != protector);
        }
    }

    /// Returns the users to whom an imported key is assigned.
    pub(crate) fn with_key(&self, protector: ProtectorId) -> impl Iterator<Item = &User> {
        let has_key = move |entry: &&DeviceUser| {
            entry.assigned_keys.iter().any(|key| key.protector == protector)
        };
        self.entries.iter().filter(has_key).map(|entry| &entry.user)
    }

    /// Forgets a person, and ensures that what the device still reports does not add them again.
    pub(crate) fn erase(&mut self, user: &User, domains: &UserDomains, now: Timestamp) {
        let is_erased = |entry: &DeviceUser| domains.is_same_person(user, &entry.user);
        let is_last = self.main().next().is_some() && self.main().all(is_erased);
        self.requires_assignment |= is_last;

        for entry in self.entries.iter().filter(|entry| is_erased(entry)) {
            self.erased_until = self.erased_until.max(Some(now)).max(entry.reported_login);
            if entry.is_configured {
                self.erased_names.push(Claim::user(&entry.user));
            }
        }

        self.entries.retain(|entry| !is_erased(entry));
    }
}
