//! Tests of bootstrap, grants, audited actions and reported refusals.

mod denial;
mod key_access;
pub(super) mod login_link;
pub(super) mod oidc;
mod operator_renewal;
mod orphaned_tokens;
mod people;
mod scope;
pub(super) mod session;

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

#[test]
fn bootstrap_creates_keyring_and_first_administrator_once() {
    let mut rig = Rig::empty();

    assert_eq!(rig.send(operator("any"), 1, bootstrap()).outcome, Ok(Accepted::Bootstrapped));

    let keyring = query::keyring(rig.store()).unwrap().unwrap();
    assert_eq!(keyring.cluster, CLUSTER);
    assert_eq!(keyring.epochs.len(), 1);
    assert_eq!(rig.machine.meta().cluster, Some(CLUSTER));
    let roles = query::roles_of(rig.store(), &ROOT.parse().unwrap()).unwrap();
    assert_eq!(roles.into_iter().collect::<Vec<_>>(), [Role::Administrator]);

    assert_eq!(rig.send(operator("any"), 1, bootstrap()).outcome, Ok(Accepted::Bootstrapped));
    assert_eq!(rig.refuse(operator("any"), bootstrap()), Rejection::AlreadyBootstrapped);
}

#[test]
fn no_agent_and_no_node_may_bootstrap() {
    let mut rig = Rig::empty();
    for actor in [agent(1), node(1)] {
        assert!(matches!(rig.refuse(actor, bootstrap()), Rejection::NotGranted { .. }));
    }

    assert_eq!(query::keyring(rig.store()).unwrap(), None);
}

#[test]
fn only_administrators_grant_revoke_and_change_the_cluster() {
    let change = CommandBody::ClusterChange { details: note("add node/4") };
    for body in [grant("x", Role::HelpDesk), revoke(HUGO, Role::HelpDesk), change] {
        let mut rig = Rig::ready();

        for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
            let refused = rig.refuse(actor, body.clone());
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
        }

        rig.accept(operator(ROOT), body);
    }
}

#[test]
fn administrator_role_can_only_be_revoked_by_another_administrator() {
    let mut rig = Rig::ready();
    let body = revoke(ROOT, Role::Administrator);
    assert_eq!(rig.refuse(operator(ROOT), body.clone()), Rejection::LastAdministrator);

    rig.accept(operator(ROOT), grant("second", Role::Administrator));

    // The second administrator may be a name that no person holds, so it must perform the
    // revocation itself.
    assert_eq!(rig.refuse(operator(ROOT), body.clone()), Rejection::SecondPersonRequired);
    assert_eq!(rig.accept(operator("second"), body), Accepted::Done { changed: true });

    let last = revoke("second", Role::Administrator);
    assert_eq!(rig.refuse(operator("second"), last), Rejection::LastAdministrator);
}

#[test]
fn repeated_grant_returns_first_response_and_keeps_a_revocation() {
    let mut rig = Rig::ready();
    let body = grant("x", Role::Auditor);
    let first = rig.send(operator(ROOT), 7, body.clone()).outcome;
    assert_eq!(first, Ok(Accepted::Done { changed: true }));

    rig.accept(operator(ROOT), revoke("x", Role::Auditor));

    assert_eq!(rig.send(operator(ROOT), 7, body).outcome, first);
    assert!(query::roles_of(rig.store(), &"x".parse().unwrap()).unwrap().is_empty());
}

#[test]
fn role_lookup_does_not_match_operator_names_by_prefix() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant("bob", Role::Auditor));
    rig.accept(operator(ROOT), grant("bobby", Role::HelpDesk));

    let roles = query::roles_of(rig.store(), &"bob".parse().unwrap()).unwrap();
    assert_eq!(roles.into_iter().collect::<Vec<_>>(), [Role::Auditor]);
}

#[test]
fn only_auditors_read_the_audit_log_and_reads_are_audited() {
    let body = CommandBody::AuditRead { details: note("1 to 9") };
    let mut rig = Rig::ready();

    for actor in [operator(ROOT), operator(HUGO), operator(ADA), agent(1), node(1)] {
        let refused = rig.refuse(actor, body.clone());
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
    }

    assert_eq!(rig.accept(operator(ODO), body), Accepted::Recorded);
    assert_eq!(rig.last_audit().action, AuditAction::AuditRead);
    assert_eq!(rig.last_audit().details.to_string(), "1 to 9");
}

#[test]
fn the_first_administrator_can_appoint_an_auditor() {
    let mut rig = Rig::empty();
    rig.accept(operator(ROOT), bootstrap());
    let body = CommandBody::AuditRead { details: note("all") };
    assert!(matches!(rig.refuse(operator(ROOT), body.clone()), Rejection::NotGranted { .. }));

    rig.accept(operator(ROOT), grant(ODO, Role::Auditor));
    assert_eq!(rig.accept(operator(ODO), body), Accepted::Recorded);
}

#[test]
fn each_reported_refusal_is_audited_once_despite_retries() {
    let refusal = |n, count| RefusalCount {
        actor_name: Default::default(),
        address: None,
        actor: agent(n),
        action: name("EscrowRecoveryKey"),
        reason: name("FOREIGN_DEVICE"),
        count,
        device: None,
    };
    let body = CommandBody::Refusals(vec![refusal(1, 3), refusal(2, 40)]);
    let mut rig = Rig::ready();

    let head = rig.machine.meta().audit.sequence;
    for _ in 0..2 {
        assert_eq!(rig.send(node(2), 7, body.clone()).outcome, Ok(Accepted::Recorded));
        assert_eq!(rig.machine.meta().audit.sequence, head + 2);
    }

    let last = rig.last_audit();
    assert_eq!((last.actor, last.count), (Some(agent(2)), 40));
    assert_eq!(last.outcome.as_str(), "FOREIGN_DEVICE");
    assert_eq!(last.details.to_string(), "tried to escrow recovery key on server 2");

    assert!(matches!(rig.refuse(operator(ROOT), body), Rejection::NotGranted { .. }));
}

#[test]
fn repeated_request_is_answered_after_the_actor_lost_the_role() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant("second", Role::Administrator));
    let body = grant("x", Role::Auditor);
    let first = rig.send(operator(ROOT), 7, body.clone()).outcome;
    assert_eq!(first, Ok(Accepted::Done { changed: true }));

    rig.accept(operator("second"), revoke(ROOT, Role::Administrator));

    assert_eq!(rig.send(operator(ROOT), 7, body.clone()).outcome, first);

    // This permits neither another command with that request id nor the same command with another
    // id.
    let refused = rig.refuse_as(operator(ROOT), 7, grant("y", Role::Auditor));
    assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
    assert!(matches!(rig.refuse(operator(ROOT), body), Rejection::NotGranted { .. }));
}
