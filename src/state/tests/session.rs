//! Tests of portal sessions.

use holdfast_core::domain::{Actor, AuditAction, DenialSubject, Role, limits};

use super::oidc::{person, send_with_roles};
use crate::testing::*;
use crate::{Accepted, CommandBody, KeepSession, LoginAttempt, Rejection, Session, Table, query};

const DESK: &[Role] = &[Role::HelpDesk];

fn keep(number: u64, secret: u8) -> CommandBody {
    CommandBody::KeepSession(KeepSession { number, digest: [secret; 32], accounts: Vec::new() })
}

pub(super) fn account(rid: u32) -> Actor {
    format!("ad/S-1-5-21-1-2-3-{rid}").parse().unwrap()
}

/// Returns a login attempt for an account that is allowed two attempts a minute.
pub(super) fn attempt(rid: u32) -> CommandBody {
    CommandBody::CountLoginAttempt(LoginAttempt {
        login: account(rid),
        limit: 2,
        window_ms: 60_000,
    })
}

#[test]
fn login_attempts_are_counted_per_account_across_nodes_until_the_window_has_passed() {
    let mut rig = Rig::ready();
    let allowed = |rig: &mut Rig, at: u8, rid| {
        send_with_roles(rig, node(at.into()), &[], 1, attempt(rid)).unwrap()
            == Accepted::Done { changed: true }
    };
    assert_eq!([1, 2, 3].map(|at| allowed(&mut rig, at, 1)), [true, true, false]);
    assert!(allowed(&mut rig, 1, 2), "another account has its own count");
    rig.now += 59_000;
    assert!(!allowed(&mut rig, 1, 1));
    rig.now += 1_000;
    assert_eq!([1, 2, 3].map(|at| allowed(&mut rig, at, 1)), [true, true, false]);
    let clear = || CommandBody::ClearLoginAttempts(account(1));
    for body in [clear(), attempt(3)] {
        let refused = send_with_roles(&mut rig, account(1), &[Role::Administrator], 2, body);
        assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
    }
    send_with_roles(&mut rig, node(2), &[], 3, clear()).unwrap();
    assert!(allowed(&mut rig, 1, 1));
}

fn begun(rig: &mut Rig, who: &Actor, secret: u8) -> Session {
    let done = send_with_roles(rig, who.clone(), DESK, 1, keep(0, secret));
    assert_eq!(done, Ok(Accepted::Done { changed: true }));
    let number = rig.machine.meta().position.unwrap().index;
    query::session(rig.store(), number).unwrap().unwrap()
}

#[test]
fn session_has_the_latest_roles_and_only_role_changes_are_audited() {
    let mut rig = Rig::ready();
    let alice = person("alice");
    let session = begun(&mut rig, &alice, 7);
    assert_eq!((&session.person, session.claims.groups.len()), (&alice, 1));
    let record = rig.last_audit();
    assert_eq!(
        (record.action, record.details.to_string().as_str()),
        (AuditAction::Login, "as help-desk")
    );
    rig.now += 1000;
    let number = session.number;
    let renewed = send_with_roles(&mut rig, alice.clone(), DESK, 2, keep(number, 7));
    assert_eq!(renewed, Ok(Accepted::Done { changed: true }));
    assert_eq!(rig.last_audit().sequence, record.sequence);
    let now = query::session(rig.store(), number).unwrap().unwrap();
    assert!(now.renewed_at > session.renewed_at && now.begun_at == session.begun_at);
    let other = send_with_roles(&mut rig, alice, &[Role::Auditor], 3, keep(number, 7));
    assert_eq!(other, Ok(Accepted::Done { changed: true }));
    assert_eq!(rig.last_audit().details.to_string(), "as auditor");
}

#[test]
fn foreign_or_ended_session_cannot_be_renewed() {
    let mut rig = Rig::ready();
    let alice = person("alice");
    let none = Ok(Accepted::Done { changed: false });
    let number = begun(&mut rig, &alice, 7).number;
    assert_eq!(send_with_roles(&mut rig, person("eve"), DESK, 2, keep(number, 7)), none);
    assert_eq!(send_with_roles(&mut rig, alice.clone(), DESK, 3, keep(number, 8)), none);
    assert_eq!(
        send_with_roles(&mut rig, person("eve"), DESK, 4, CommandBody::EndSession(number)),
        none
    );
    let ended = send_with_roles(&mut rig, alice.clone(), DESK, 5, CommandBody::EndSession(number));
    assert_eq!(ended, Ok(Accepted::Done { changed: true }));
    assert_eq!(rig.last_audit().action, AuditAction::Logout);
    assert_eq!(send_with_roles(&mut rig, alice.clone(), DESK, 6, keep(number, 7)), none);
    // An actor with a certificate presents it on every request, and so has no session.
    let refused = send_with_roles(&mut rig, operator(HUGO), DESK, 7, keep(0, 9));
    assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
}

#[test]
fn session_expires_after_eight_hours_despite_renewals_and_is_swept() {
    let mut rig = Rig::ready();
    let alice = person("alice");
    let old = begun(&mut rig, &alice, 1);
    begun(&mut rig, &alice, 2);
    rig.now += limits::MAX_SESSION_MS - 1;
    let kept = |rig: &Rig| {
        rig.store().records().into_iter().filter(|(table, _)| *table == Table::Sessions).count()
    };
    assert_eq!(
        send_with_roles(&mut rig, alice.clone(), DESK, 3, keep(old.number, 1)),
        Ok(Accepted::Done { changed: true })
    );
    rig.now += 60_000;
    assert_eq!(
        send_with_roles(&mut rig, alice.clone(), DESK, 4, keep(old.number, 1)),
        Ok(Accepted::Done { changed: false })
    );
    assert_eq!(kept(&rig), 2);
    begun(&mut rig, &alice, 3);
    assert_eq!(kept(&rig), 1);
}

#[test]
fn denial_permanently_ends_the_sessions_of_the_denied_user() {
    let mut rig = Rig::ready();
    let (alice, bea) = (person("alice"), person("bea"));
    let (ended, kept) = (begun(&mut rig, &alice, 7).number, begun(&mut rig, &bea, 8).number);
    let subject = DenialSubject::Identity(alice);
    let deny = CommandBody::Deny { subject: subject.clone(), reason: name("left") };
    rig.run(operator(ROOT), deny).outcome.unwrap();
    rig.run(operator(ROOT), CommandBody::Allow { subject }).outcome.unwrap();
    assert_eq!(query::session(rig.store(), ended).unwrap(), None);
    assert!(query::session(rig.store(), kept).unwrap().is_some());
}
