//! Tests of portal sessions.

use holdfast_core::domain::{Actor, AuditAction, DenialSubject, LoginClaims, Role, limits};

use super::oidc::{person, send_with_roles};
use crate::testing::*;
use crate::{Accepted, CommandBody, KeepSession, LoginAttempt, Rejection, Session, Table, query};

const DESK: &[Role] = &[Role::HelpDesk];

fn keep(number: u64, secret: u8) -> CommandBody {
    CommandBody::KeepSession(KeepSession { number, digest: [secret; 32], accounts: Vec::new() })
}

pub(in crate::tests) fn account(rid: u32) -> Actor {
    format!("ad/S-1-5-21-1-2-3-{rid}").parse().unwrap()
}

/// Returns an attempt at the internal port, for an account that is allowed two attempts a minute.
pub(in crate::tests) fn attempt(rid: u32) -> CommandBody {
    CommandBody::CountLoginAttempt(LoginAttempt {
        login: account(rid),
        is_self_service: false,
        limit: 2,
        domain_count: 0,
        domain_limit: u32::MAX,
        reserve: 0,
        window_ms: 60_000,
    })
}

/// The domain's view of the wrong passwords of an account.
#[derive(Debug, Clone, Copy)]
struct Domain {
    /// The controller's count.
    count: u32,
    limit: u32,
    reserve: u32,
}

/// Returns how many of ten attempts at one port are admitted.
fn admitted(rig: &mut Rig, is_self_service: bool, domain: Domain) -> usize {
    let CommandBody::CountLoginAttempt(base) = attempt(1) else { unreachable!() };
    let Domain { count: domain_count, limit: domain_limit, reserve } = domain;
    let attempt =
        LoginAttempt { is_self_service, limit: 5, domain_count, domain_limit, reserve, ..base };

    let results =
        (0..10).map(|_| rig.accept(node(1), CommandBody::CountLoginAttempt(attempt.clone())));
    results.filter(|result| *result == Accepted::Done { changed: true }).count()
}

#[test]
fn each_port_has_its_own_attempts_and_both_stay_below_the_domains_threshold() {
    let unlimited = Domain { count: 0, limit: u32::MAX, reserve: 5 };
    let threshold_of_10 = Domain { count: 0, limit: 9, reserve: 5 };

    for (domain, ports, expected) in [
        (unlimited, [true, false], [5, 5]),
        (unlimited, [false, true], [5, 5]),
        (threshold_of_10, [true, false], [4, 5]),
        (Domain { count: 0, limit: 2, reserve: 1 }, [true, false], [1, 1]),
        // Wrong passwords elsewhere reduce the share of the self-service port first.
        (Domain { count: 3, limit: 9, reserve: 5 }, [true, false], [1, 5]),
    ] {
        let mut rig = Rig::ready();
        assert_eq!(ports.map(|port| admitted(&mut rig, port, domain)), expected, "{domain:?}");
    }
}

#[test]
fn self_service_port_gets_no_new_attempts_while_the_domain_still_counts_its_old_ones() {
    let mut rig = Rig::ready();
    let domain = Domain { count: 0, limit: 9, reserve: 5 };
    assert_eq!(admitted(&mut rig, true, domain), 4);

    rig.now += 59_000;
    rig.accept(node(1), attempt(1));
    rig.now += 59_000;
    assert_eq!([true, false].map(|port| admitted(&mut rig, port, domain)), [0, 4]);
}

#[test]
fn unlock_ends_a_pause_and_leaves_one_attempt_to_the_internal_port() {
    let mut rig = Rig::ready();
    let domain = Domain { count: 0, limit: 5, reserve: 3 };
    assert_eq!(admitted(&mut rig, true, domain), 2);

    let unlock = || CommandBody::UnlockLogin(account(1));
    assert!(matches!(rig.refuse(operator(HUGO), unlock()), Rejection::NotGranted { .. }));

    rig.accept(operator(ROOT), unlock());
    assert_eq!(rig.last_audit().action, AuditAction::LoginUnlock);
    let counted = Domain { count: 2, ..domain };
    assert_eq!([true, false].map(|port| admitted(&mut rig, port, counted)), [2, 1]);

    rig.now += 3_600_000;
    assert_eq!(admitted(&mut rig, true, domain), 2);
}

#[test]
fn session_of_the_self_service_port_has_no_roles_and_cannot_change_its_port() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant_to_group(Role::HelpDesk));
    let claims = LoginClaims { is_self_service_only: true, ..in_groups(DESK.iter().copied()) };
    let mut send =
        |actor, body| super::login_link::send_with_claims(&mut rig, actor, &claims, body);

    for actor in [person("alice"), operator(HUGO)] {
        let refused = send(actor, CommandBody::FindKeys(crate::FindQuery::Device(device(1))));
        assert!(matches!(refused.outcome, Err(Rejection::NotGranted { .. })), "{refused:?}");
    }

    let number = send(person("alice"), keep(0, 7)).position.index;
    let renewed = send_with_roles(&mut rig, person("alice"), DESK, 2, keep(number, 7));
    assert_eq!(renewed, Ok(Accepted::Done { changed: false }));
}

#[test]
fn login_attempts_are_counted_per_account_across_nodes_until_the_window_has_passed() {
    let mut rig = Rig::ready();
    let allowed = |rig: &mut Rig, node_id: u8, rid| {
        send_with_roles(rig, node(node_id.into()), &[], 1, attempt(rid)).unwrap()
            == Accepted::Done { changed: true }
    };

    assert_eq!([1, 2, 3].map(|node_id| allowed(&mut rig, node_id, 1)), [true, true, false]);
    assert!(allowed(&mut rig, 1, 2), "another account has its own count");

    rig.now += 59_000;
    assert!(!allowed(&mut rig, 1, 1));

    rig.now += 1_000;
    assert_eq!([1, 2, 3].map(|node_id| allowed(&mut rig, node_id, 1)), [true, true, false]);

    let clear = || CommandBody::ClearLoginAttempts(account(1));
    for body in [clear(), attempt(3)] {
        let refused = send_with_roles(&mut rig, account(1), &[Role::Administrator], 2, body);
        assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
    }

    send_with_roles(&mut rig, node(2), &[], 3, clear()).unwrap();
    assert!(allowed(&mut rig, 1, 1));
}

fn begun(rig: &mut Rig, actor: &Actor, secret: u8) -> Session {
    let done = send_with_roles(rig, actor.clone(), DESK, 1, keep(0, secret));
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
        (AuditAction::Login, "as help desk")
    );

    rig.now += 1000;
    let number = session.number;
    let renewed = send_with_roles(&mut rig, alice.clone(), DESK, 2, keep(number, 7));
    assert_eq!(renewed, Ok(Accepted::Done { changed: true }));
    assert_eq!(rig.last_audit().sequence, record.sequence);
    let stored = query::session(rig.store(), number).unwrap().unwrap();
    assert!(stored.renewed_at > session.renewed_at && stored.begun_at == session.begun_at);

    let other = send_with_roles(&mut rig, alice, &[Role::Auditor], 3, keep(number, 7));
    assert_eq!(other, Ok(Accepted::Done { changed: true }));
    assert_eq!(rig.last_audit().details.to_string(), "as auditor");
}

#[test]
fn foreign_or_ended_session_cannot_be_renewed() {
    let mut rig = Rig::ready();
    let alice = person("alice");
    let unchanged = Ok(Accepted::Done { changed: false });
    let number = begun(&mut rig, &alice, 7).number;

    assert_eq!(send_with_roles(&mut rig, person("eve"), DESK, 2, keep(number, 7)), unchanged);
    assert_eq!(send_with_roles(&mut rig, alice.clone(), DESK, 3, keep(number, 8)), unchanged);
    assert_eq!(
        send_with_roles(&mut rig, person("eve"), DESK, 4, CommandBody::EndSession(number)),
        unchanged
    );

    let ended = send_with_roles(&mut rig, alice.clone(), DESK, 5, CommandBody::EndSession(number));
    assert_eq!(ended, Ok(Accepted::Done { changed: true }));
    assert_eq!(rig.last_audit().action, AuditAction::Logout);
    assert_eq!(send_with_roles(&mut rig, alice.clone(), DESK, 6, keep(number, 7)), unchanged);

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
    let alice = person("alice");
    let bea = person("bea");
    let ended = begun(&mut rig, &alice, 7).number;
    let kept = begun(&mut rig, &bea, 8).number;

    let subject = DenialSubject::Identity(alice);
    let deny = CommandBody::Deny { subject: subject.clone(), reason: name("left") };
    rig.run(operator(ROOT), deny).outcome.unwrap();
    rig.run(operator(ROOT), CommandBody::Allow { subject }).outcome.unwrap();

    assert_eq!(query::session(rig.store(), ended).unwrap(), None);
    assert!(query::session(rig.store(), kept).unwrap().is_some());
}
