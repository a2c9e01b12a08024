//! Tests of root key replacement, which rewraps the whole keyring or nothing.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn keyring(rig: &Rig) -> Keyring {
    query::keyring(rig.store()).unwrap().unwrap()
}

#[test]
fn rekey_rewraps_all_private_keys_and_changes_nothing_else() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), rotate(2));
    let before = keyring(&rig);

    rig.accept(operator(ROOT), rekey(1, 7, 2));

    let after = keyring(&rig);
    assert_eq!((after.root_check, after.shares), ([7; 32], Some(share_set())));
    assert_eq!(after.signer.private_key.0, vec![7; 9]);
    assert_eq!(after.signer.chain, before.signer.chain);
    for (old, new) in before.epochs.iter().zip(&after.epochs) {
        assert_eq!(new.private_key.0, vec![7; 8]);
        assert_eq!((new.epoch, &new.public_key), (old.epoch, &old.public_key));
        assert_eq!(new.signature, old.signature);
    }

    let record = rig.last_audit();
    assert_eq!(record.action, AuditAction::Rekey);
    assert_eq!(record.details.to_string(), "3 of 5 shares, set 5555555555555555");

    let meta = rig.machine.meta();
    assert_eq!(Digest::recount(rig.store().records()), meta.record_totals());
}

#[test]
fn rekey_to_a_file_removes_the_share_set() {
    let mut rig = Rig::empty();
    rig.accept(operator(ROOT), bootstrap_with_shares());

    let CommandBody::Rekey(to_file) = rekey(1, 7, 1) else { unreachable!() };
    rig.accept(operator(ROOT), CommandBody::Rekey(Rekey { shares: None, ..to_file }));

    assert_eq!(keyring(&rig).shares, None);
    assert_eq!(rig.last_audit().details.to_string(), "root key in a file");
}

#[test]
fn command_prepared_for_an_outdated_keyring_is_rejected() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), rotate(2));

    for body in [rekey(1, 7, 1), rekey(1, 7, 3), rekey(9, 7, 2)] {
        assert_eq!(rig.refuse(operator(ROOT), body), Rejection::KeyringChanged);
    }

    rig.accept(operator(ROOT), rekey(1, 7, 2));
    assert_eq!(rig.refuse(operator(ROOT), rekey(1, 8, 2)), Rejection::KeyringChanged);

    // An epoch or an agent CA that is wrapped with the old root key is rejected.
    assert_eq!(rig.refuse(operator(ROOT), rotate(3)), Rejection::KeyringChanged);
    assert_eq!(rig.refuse(operator(ROOT), agent_ca_by(1, 1, 3)), Rejection::KeyringChanged);

    rig.accept(operator(ROOT), agent_ca_by(7, 1, 3));
    // A rekey that was prepared before the CA was created would omit the CA.
    assert_eq!(rig.refuse(operator(ROOT), rekey(7, 8, 2)), Rejection::KeyringChanged);

    let CommandBody::Rekey(whole) = rekey(7, 8, 2) else { unreachable!() };
    let agent_cas = vec![Wrapped(vec![8; 7].into())];
    rig.accept(operator(ROOT), CommandBody::Rekey(Rekey { agent_cas: agent_cas.clone(), ..whole }));

    let ca = keyring(&rig).agent_cas.remove(0);
    assert_eq!((ca.number, ca.private_key), (1, agent_cas[0].clone()));
}

#[test]
fn agent_ca_cannot_be_created_while_sealed() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(rig.refuse(operator(ROOT), agent_ca(1, 3)), Rejection::Sealed);
}

#[test]
fn only_administrators_rekey_and_not_while_sealed() {
    let mut rig = Rig::ready();
    for actor in [operator(HUGO), operator(ODO), agent(1), node(1)] {
        let refused = rig.refuse(actor, rekey(1, 7, 1));
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused}");
    }

    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(rig.refuse(operator(ROOT), rekey(1, 7, 1)), Rejection::Sealed);
}
