//! Tests of sealing: no later log entry discloses a key, and only permitted actors can unseal.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn changed(accepted: Accepted) -> bool {
    match accepted {
        Accepted::Done { changed } => changed,
        other => panic!("{other:?}"),
    }
}

fn sealed() -> Rig {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    assert!(changed(rig.accept(operator(ROOT), seal("incident 7"))));
    rig
}

#[test]
fn sealed_cluster_rejects_disclosures_but_accepts_escrows_and_searches() {
    let mut rig = sealed();
    for operator_name in [HUGO, ADA] {
        let refused = rig.refuse(operator(operator_name), disclose_of(1, 0, Some("eve")));
        assert_eq!(refused, Rejection::Sealed);
    }

    rig.escrow(escrow_of(1, 1, 2, 1, 2));
    let report = report_of(1, vec![compliance(1, EncryptionState::Encrypted)]);
    rig.accept(agent(1), CommandBody::ReportCompliance(report));
    assert_eq!(rig.find(FindQuery::Device(device(1))).0.len(), 2);
    rig.accept(operator(ODO), CommandBody::AuditRead { details: note("all") });

    assert!(changed(rig.accept(operator(ROOT), unseal(1))));
    rig.disclose(2, 0);
}

#[test]
fn sealed_cluster_rejects_the_retry_of_an_earlier_disclosure() {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    let body = || disclose_of(1, 0, Some("eve"));
    rig.send(operator(HUGO), 7, body()).outcome.unwrap();

    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(rig.refuse_as(operator(HUGO), 7, body()), Rejection::Sealed);
}

#[test]
fn only_administrators_seal_and_unseal_but_any_role_gives_shares() {
    let mut rig = sealed();
    for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
        for body in [seal("x"), unseal(1)] {
            let refused = rig.refuse(actor.clone(), body);
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{actor}: {refused}");
        }
    }

    for actor in [operator("nobody"), agent(1), node(2)] {
        let refused = rig.refuse(actor, unseal_by_shares(1));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused}");
    }

    assert!(changed(rig.accept(operator(ODO), unseal_by_shares(1))));
}

#[test]
fn first_seal_record_is_kept_until_the_unseal() {
    let mut rig = sealed();
    let at_first = rig.now;

    rig.now += 60_000;
    assert!(!changed(rig.accept(operator(ROOT), seal("again"))));

    let seal = query::seal(rig.store()).unwrap().unwrap();
    assert_eq!((seal.sealed_by, seal.reason), (operator(ROOT), name("incident 7")));
    assert_eq!(seal.sealed_at.as_millis(), at_first);

    rig.accept(operator(ROOT), unseal(2));
    assert_eq!(query::seal(rig.store()).unwrap(), None);
    let meta = rig.machine.meta();
    assert_eq!(Digest::recount(rig.store().records()), meta.record_totals());
    assert_eq!((meta.seals, meta.sealed), (2, false));
}

#[test]
fn a_seal_that_came_in_between_is_not_undone() {
    let mut rig = sealed();
    rig.accept(operator(ROOT), seal("once more"));

    for body in [unseal(1), unseal_by_shares(1), unseal(3)] {
        assert_eq!(rig.refuse(operator(ROOT), body), Rejection::SealedAgain);
    }

    assert!(changed(rig.accept(operator(ROOT), unseal_by_shares(2))));
    // A node that receives key shares later also writes an audit record.
    assert!(!changed(rig.accept(operator(ROOT), unseal_by_shares(2))));
}

#[test]
fn audit_records_name_the_seal_reason_and_the_unseal_shares() {
    let mut rig = sealed();
    let record = rig.last_audit();
    assert_eq!((record.action, record.details), (AuditAction::Seal, note("incident 7")));

    rig.accept(operator(ODO), unseal_by_shares(1));
    let record = rig.last_audit();
    assert_eq!(record.action, AuditAction::Unseal);
    assert_eq!(record.actor, Some(operator(ODO)));
    assert_eq!(record.details.to_string(), "server 2 by shares 1, 3, 5");

    rig.accept(operator(ROOT), unseal(1));
    assert_eq!(rig.last_audit().details.to_string(), "servers may read the root key again");
}

#[test]
fn keyring_stores_the_share_set_of_a_split_root_key() {
    let mut rig = Rig::empty();
    rig.accept(operator(ROOT), bootstrap_with_shares());

    let keyring = query::keyring(rig.store()).unwrap().unwrap();
    assert_eq!(keyring.shares, Some(share_set()));
    assert_eq!(keyring.epochs.len(), 1);

    let plain = Rig::ready();
    assert_eq!(query::keyring(plain.store()).unwrap().unwrap().shares, None);
}

#[test]
fn reason_of_a_restore_is_rendered_and_not_stored() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), seal(""));
    assert_eq!(query::seal(rig.store()).unwrap().unwrap().shown_reason(), "restored from a backup");
}
