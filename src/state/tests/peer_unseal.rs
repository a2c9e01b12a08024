//! One node gives the root key to another one: what is recorded before, and when it may not.

use holdfast_core::domain::*;

use super::fixtures::*;
use crate::*;

const PERMITTED: Accepted = Accepted::Done { changed: false };

/// With three members.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.entry(membership(b"three", &[1, 2, 3]));
    rig
}

#[test]
fn the_record_says_who_asked_and_who_gives() {
    let mut rig = rig();
    let sealed = rig.machine.heads().sealed;
    assert_eq!(rig.accept(node(2), unseal_by_peer(0, 2, 1)), PERMITTED);
    let record = rig.last_audit();
    assert_eq!((record.action, record.actor), (AuditAction::Unseal, Some(node(2))));
    assert_eq!(record.detail, name("node 2 by the root key that node 1 gives it"));
    assert_eq!(rig.machine.heads().sealed, sealed);
}

#[test]
fn a_member_asks_for_itself_and_another_member_gives() {
    let mut rig = rig();
    for (who, body) in [
        (node(1), unseal_by_peer(0, 2, 1)),
        (node(2), unseal_by_peer(0, 2, 2)),
        (node(4), unseal_by_peer(0, 4, 1)),
        (node(2), unseal_by_peer(0, 2, 4)),
        (operator(ROOT), unseal_by_peer(0, 2, 1)),
        (agent(1), unseal_by_peer(0, 2, 1)),
    ] {
        let refused = rig.refuse(who.clone(), body);
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{who}: {refused}");
    }
    rig.entry(membership(b"without the second", &[1, 3]));
    let removed = rig.refuse(node(2), unseal_by_peer(0, 2, 1));
    assert!(matches!(removed, Rejection::NotGranted { .. }), "{removed}");
}

#[test]
fn who_is_denied_neither_gets_nor_gives_it() {
    let mut rig = rig();
    rig.accept(operator(ROOT), deny("node/2"));
    let denied = Rejection::CertificateDenied(node(2));
    assert_eq!(rig.refuse(node(2), unseal_by_peer(0, 2, 1)), denied);
    assert_eq!(rig.refuse(node(1), unseal_by_peer(0, 1, 2)), denied);
    rig.accept(operator(ROOT), allow("node/2"));
    rig.accept(node(2), unseal_by_peer(0, 2, 1));
}

#[test]
fn a_sealed_cluster_gives_nothing_not_even_once_more_and_no_seal_ends_by_this() {
    let mut rig = rig();
    assert!(rig.send(node(2), 7, unseal_by_peer(0, 2, 1)).outcome.is_ok());
    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(rig.refuse(node(2), unseal_by_peer(1, 2, 1)), Rejection::Sealed);
    assert_eq!(rig.refuse_as(node(2), 7, unseal_by_peer(0, 2, 1)), Rejection::Sealed);
    assert!(rig.machine.heads().sealed);
    rig.accept(operator(ROOT), unseal(1));
    // What was asked for before the seal is over.
    assert_eq!(rig.refuse(node(2), unseal_by_peer(0, 2, 1)), Rejection::SealedAgain);
    rig.accept(node(2), unseal_by_peer(1, 2, 1));
}
