//! Tests of renewing the escrow signer's certificate, which keeps its key and its signatures.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn signer(rig: &Rig) -> Signer {
    query::keyring(rig.store()).unwrap().unwrap().signer
}

#[test]
fn a_renewal_replaces_the_certificate_and_keeps_the_key_and_every_epoch() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), rotate(2));
    let before = query::keyring(rig.store()).unwrap().unwrap();

    let changed = rig.accept(operator(ROOT), renew_signer("leaf", "next"));
    assert_eq!(changed, Accepted::Done { changed: true });

    let after = query::keyring(rig.store()).unwrap().unwrap();
    let chain = vec!["next".into()];
    assert_eq!(after, Keyring { signer: Signer { chain, ..before.signer }, ..before });

    let record = rig.last_audit();
    assert_eq!(record.action, AuditAction::SignerRenew);
    assert_eq!(record.details, AuditDetails::of(Detail::Certificate, Fingerprint::of(b"next")));

    let meta = rig.machine.meta();
    assert_eq!(Digest::recount(rig.store().records()), meta.record_totals());
}

#[test]
fn repeated_renewal_is_idempotent_and_a_stale_one_is_rejected() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), renew_signer("leaf", "next"));

    let again = rig.accept(operator(ROOT), renew_signer("leaf", "next"));
    assert_eq!(again, Accepted::Done { changed: false });

    let late = rig.refuse(operator(ROOT), renew_signer("leaf", "late"));
    assert_eq!(late, Rejection::KeyringChanged);
    assert_eq!(signer(&rig).chain, ["next"]);
}

#[test]
fn neither_a_renewal_nor_a_new_root_key_undoes_the_other() {
    let mut rig = Rig::ready();

    // Both commands were prepared from the initial keyring.
    rig.accept(operator(ROOT), renew_signer("leaf", "next"));
    rig.accept(operator(ROOT), rekey(1, 7, 1));
    let rekeyed = Wrapped(vec![7; 9].into());
    assert_eq!(signer(&rig), Signer { chain: vec!["next".into()], private_key: rekeyed });

    rig.accept(operator(ROOT), rekey(7, 8, 1));
    rig.accept(operator(ROOT), renew_signer("next", "third"));
    let rekeyed = Wrapped(vec![8; 9].into());
    assert_eq!(signer(&rig), Signer { chain: vec!["third".into()], private_key: rekeyed });
}

#[test]
fn only_administrators_renew_the_signer_even_while_sealed() {
    let mut rig = Rig::ready();
    for actor in [operator(HUGO), operator(ODO), agent(1), node(1)] {
        let refused = rig.refuse(actor, renew_signer("leaf", "next"));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused}");
    }

    rig.accept(operator(ROOT), seal("incident"));
    rig.accept(operator(ROOT), renew_signer("leaf", "next"));
    assert_eq!(signer(&rig).chain, ["next"]);
}

#[test]
fn a_renewal_without_a_certificate_can_not_be_read() {
    let CommandBody::RenewSigner(renew) = renew_signer("leaf", "next") else { unreachable!() };
    let empty = CommandBody::RenewSigner(RenewSigner { chain: Vec::new(), ..renew });
    Rig::ready().assert_undecodable(operator(ROOT), empty);
}
