//! Tests of the active days, and of the change of the primary user.

use std::collections::BTreeMap;

use AuditCode::{
    PrimaryUserAnnounced, PrimaryUserBegan, PrimaryUserEnded, PrimaryUserEnding, PrimaryUserNotice,
    PrimaryUserWithdrawn,
};

use super::*;

const IVAN: &str = "CORP\\ivan";
const EVE: &str = "CORP\\eve";

/// Device 1 with key 1, in a cluster whose leader adds clock readings.
struct Laptop {
    rig: Rig,
    /// The agent's counters of active days.
    counters: BTreeMap<&'static str, u32>,
    /// The last audit record that [`Self::events`] has returned.
    audited: u64,
}

impl Laptop {
    fn new() -> Self {
        let mut rig = Rig::ready();
        rig.elapsed_ms = Some(0);
        rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
        rig.accept(agent(1), report(1, &[], &[]));
        rig.escrow(Escrow { users: Vec::new(), ..escrow_of(1, 1, 1, 0, 1) });
        Self { rig, counters: BTreeMap::new(), audited: 0 }
    }

    /// Returns a laptop whose primary user has been active for 20 days.
    fn of_ivan() -> Self {
        let mut laptop = Self::new();
        laptop.work(20, &[IVAN]);
        laptop.events();
        laptop
    }

    fn pass(&mut self, ms: u64) {
        self.rig.now += ms;
        self.rig.elapsed_ms = self.rig.elapsed_ms.map(|elapsed| elapsed + ms);
    }

    /// Adds days to a user's counter, and reports.
    fn claim(&mut self, account: &'static str, days: u32) -> Accepted {
        *self.counters.entry(account).or_default() += days;
        let logins = self.counters.iter().map(|(account, days)| login(account, 1, *days));
        self.rig.accept(agent(1), report_with(1, &[], logins.collect()))
    }

    /// Lets days pass, on each of which these users are active.
    fn work(&mut self, days: u32, accounts: &[&'static str]) {
        for _ in 0..days {
            self.pass(DAY_MS);
            for account in accounts {
                self.claim(account, 1);
            }
        }
    }

    /// Returns the events of the primary user since the last call.
    fn events(&mut self) -> Vec<(AuditCode, String)> {
        let records =
            query::audit_records(self.rig.store(), self.audited + 1, u64::MAX, 999).unwrap();
        self.audited = self.rig.last_audit().sequence;

        let events = records.into_iter().filter(|record| record.action == AuditAction::PrimaryUser);
        events
            .map(|record| {
                (record.details.code(Detail::Event).unwrap(), record.user.unwrap().to_string())
            })
            .collect()
    }

    #[track_caller]
    fn expect(&mut self, events: &[(AuditCode, &str)]) {
        let events: Vec<_> =
            events.iter().map(|(code, account)| (*code, (*account).to_owned())).collect();
        assert_eq!(self.events(), events);
    }

    fn days(&self, account: &str) -> u32 {
        let listed = query::device_users(self.rig.store(), device(1), &[], &[], at(self.rig.now));
        let mut users = listed.unwrap().unwrap().into_iter();
        users.find(|user| user.entry.user.to_string() == account).unwrap().active_days
    }

    fn pending(&self) -> Vec<query::PrimaryUserChange> {
        Vec::from_iter(query::primary_user_change(self.rig.store(), device(1)).unwrap())
    }

    fn is_rotation_due(&self) -> bool {
        !query::device(self.rig.store(), device(1)).unwrap().unwrap().rotation_due().is_empty()
    }

    fn keys(&self, account: &str) -> Vec<ProtectorId> {
        own_keys(&self.rig, account, &["CORP"])
    }
}

#[test]
fn only_user_needs_three_days_and_one_of_delay_and_gets_the_existing_key() {
    let mut laptop = Laptop::new();
    laptop.work(2, &[IVAN]);
    laptop.expect(&[]);

    laptop.work(1, &[IVAN]);
    laptop.expect(&[(PrimaryUserAnnounced, IVAN)]);

    laptop.pass(DAY_MS - 1);
    let waiting = laptop.claim(IVAN, 0);
    assert!(matches!(waiting, Accepted::Reported { digest: None, .. }), "no check-in may follow");
    assert_eq!(laptop.keys(IVAN), []);

    laptop.pass(1);
    assert!(matches!(laptop.claim(IVAN, 0), Accepted::Reported { digest: Some(_), .. }));
    laptop.expect(&[(PrimaryUserBegan, IVAN)]);
    assert_eq!(laptop.keys(IVAN), [protector(1)]);
    assert!(!laptop.is_rotation_due());
}

#[test]
fn shared_device_without_a_clear_lead_has_no_primary_user() {
    let mut laptop = Laptop::new();
    laptop.work(10, &[IVAN, EVE]);
    laptop.work(9, &[EVE]);
    laptop.expect(&[]);

    laptop.work(1, &[EVE]);
    laptop.expect(&[(PrimaryUserAnnounced, EVE), (PrimaryUserNotice, IVAN)]);
}

#[test]
fn first_primary_user_gets_the_longer_rule_if_the_device_knows_another_user() {
    let mut laptop = Laptop::new();
    laptop.claim(IVAN, 0);
    laptop.work(9, &[EVE]);
    laptop.expect(&[]);

    laptop.work(7, &[EVE]);
    laptop.expect(&[(PrimaryUserAnnounced, EVE), (PrimaryUserNotice, IVAN)]);

    laptop.work(1, &[EVE]);
    laptop.expect(&[(PrimaryUserBegan, EVE)]);
    assert!(laptop.is_rotation_due() && laptop.keys(EVE).is_empty());

    laptop.rig.escrow(escrow_of(1, 1, 2, 1, 2));
    assert_eq!(laptop.keys(EVE), [protector(2)]);
}

#[test]
fn login_of_another_user_withdraws_an_announcement_under_the_shorter_rule() {
    let mut laptop = Laptop::new();
    laptop.pass(12 * DAY_MS);
    laptop.claim(EVE, 12);
    laptop.claim(IVAN, 0);
    laptop.expect(&[(PrimaryUserAnnounced, EVE), (PrimaryUserWithdrawn, EVE)]);

    laptop.work(7, &[EVE]);
    laptop.expect(&[(PrimaryUserAnnounced, EVE), (PrimaryUserNotice, IVAN)]);
}

#[test]
fn owner_keeps_self_service_during_a_long_absence_and_occasional_use_by_a_colleague() {
    let mut laptop = Laptop::of_ivan();
    assert_eq!(laptop.days(IVAN), 20);

    laptop.claim(EVE, 0);
    laptop.pass(200 * DAY_MS);
    laptop.work(9, &[EVE]);

    laptop.expect(&[]);
    assert_eq!([laptop.days(IVAN), laptop.days(EVE)], [0, 9]);
    assert_eq!([laptop.keys(IVAN), laptop.keys(EVE)], [vec![protector(1)], vec![]]);
}

#[test]
fn replacement_is_announced_and_delayed_and_gives_only_the_rotated_key() {
    let mut laptop = Laptop::of_ivan();
    laptop.work(19, &[EVE]);
    laptop.expect(&[]);

    laptop.work(1, &[EVE]);
    laptop.expect(&[(PrimaryUserAnnounced, EVE), (PrimaryUserEnding, IVAN)]);

    let replaced = Some(user("ivan"));
    let user = user("eve");
    let due_at = at(laptop.rig.now + 7 * DAY_MS);
    assert_eq!(laptop.pending(), [query::PrimaryUserChange { user, replaced, due_at }]);

    laptop.work(6, &[EVE]);
    assert_eq!([laptop.keys(IVAN), laptop.keys(EVE)], [vec![protector(1)], vec![]]);
    assert!(!laptop.is_rotation_due());

    laptop.work(1, &[EVE]);
    laptop.expect(&[(PrimaryUserBegan, EVE), (PrimaryUserEnded, IVAN)]);
    assert!(laptop.is_rotation_due() && laptop.pending().is_empty());
    assert_eq!(laptop.keys(EVE), []);

    laptop.rig.escrow(escrow_of(1, 1, 2, 1, 2));
    assert_eq!([laptop.keys(IVAN), laptop.keys(EVE)], [vec![], vec![protector(2)]]);

    let old = crate::tests::recovery::self_service::self_service_request(1, "eve", &[]);
    let refused = send_with_roles(&mut laptop.rig, person("eve"), &[], 1, old);
    assert_eq!(refused, Err(Rejection::UnknownKey));
}

#[test]
fn announced_change_ends_if_the_owner_returns_or_an_administrator_intervenes() {
    let interventions: [fn(&mut Laptop); 3] = [
        |laptop| laptop.work(6, &[IVAN]),
        |laptop| drop(laptop.rig.accept(operator(ROOT), remove(EVE))),
        |laptop| approve(&mut laptop.rig, assign(IVAN)),
    ];

    for intervene in interventions {
        let mut laptop = Laptop::of_ivan();
        laptop.pass(40 * DAY_MS);
        laptop.work(10, &[EVE]);
        laptop.expect(&[(PrimaryUserAnnounced, EVE), (PrimaryUserEnding, IVAN)]);

        intervene(&mut laptop);
        assert_eq!(laptop.pending(), []);

        laptop.work(10, &[IVAN]);
        laptop.expect(&[(PrimaryUserWithdrawn, EVE)]);
        assert_eq!([laptop.keys(IVAN), laptop.keys(EVE)], [vec![protector(1)], vec![]]);
    }
}

#[test]
fn device_gains_no_more_days_than_have_passed_but_keeps_those_that_it_was_offline() {
    let mut laptop = Laptop::of_ivan();
    for _ in 0..40 {
        laptop.claim(EVE, 1000);
    }
    assert_eq!(laptop.days(EVE), 1);

    laptop.pass(21 * DAY_MS);
    laptop.claim(IVAN, 15);
    assert_eq!([laptop.days(IVAN), laptop.days(EVE)], [9 + 15, 2]);
    laptop.expect(&[]);
}

#[test]
fn wrong_clock_of_the_servers_adds_no_day_and_shortens_no_delay() {
    let mut laptop = Laptop::new();
    laptop.work(3, &[IVAN]);

    for _ in 0..40 {
        laptop.rig.now += DAY_MS;
        laptop.claim(IVAN, 1);
    }

    laptop.expect(&[(PrimaryUserAnnounced, IVAN)]);
    assert_eq!((laptop.days(IVAN), laptop.keys(IVAN)), (3, vec![]));
}

#[test]
fn recent_or_configured_user_whom_the_device_adds_gets_only_the_rotated_key() {
    for is_configured in [false, true] {
        let mut laptop = Laptop::of_ivan();
        if is_configured {
            laptop.rig.accept(agent(1), report(1, &[IVAN, EVE], &[]));
        } else {
            approve(
                &mut laptop.rig,
                crate::tests::cluster::settings::edit("self_service.users=recent"),
            );
            laptop.claim(EVE, 0);
            assert!(!laptop.is_rotation_due(), "a login without an active day changes nothing");
            laptop.claim(EVE, 1);
        }

        assert!(laptop.is_rotation_due() && laptop.keys(EVE).is_empty());

        laptop.rig.escrow(escrow_of(1, 1, 2, 1, 2));
        assert_eq!(laptop.keys(EVE), [protector(2)]);
        assert_eq!(laptop.keys(IVAN), [protector(2), protector(1)]);

        approve(&mut laptop.rig, assign(EVE));
        assert_eq!(laptop.keys(EVE), [protector(2), protector(1)]);
    }
}
