//! Tests of the root key transfer between nodes: its prior audit record, and when it is rejected.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

const PERMITTED: Accepted = Accepted::Done { changed: false };

/// Returns a state machine with three members.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.entry(membership(b"three", &[1, 2, 3]));
    rig
}

#[test]
fn audit_record_names_the_receiving_and_the_sending_node() {
    let mut rig = rig();
    let sealed = rig.machine.meta().sealed;

    assert_eq!(rig.accept(node(2), unseal_by_peer(0, 2, 1)), PERMITTED);

    let record = rig.last_audit();
    assert_eq!((record.action, record.actor), (AuditAction::Unseal, Some(node(2))));
    assert_eq!(record.details.to_string(), "server 2 with the root key from server 1");
    assert_eq!(rig.machine.meta().sealed, sealed);
}

#[test]
fn transfer_needs_two_members_and_the_receiver_as_actor() {
    let mut rig = rig();
    for (actor, body) in [
        (node(1), unseal_by_peer(0, 2, 1)),
        (node(2), unseal_by_peer(0, 2, 2)),
        (node(4), unseal_by_peer(0, 4, 1)),
        (node(2), unseal_by_peer(0, 2, 4)),
        (operator(ROOT), unseal_by_peer(0, 2, 1)),
        (agent(1), unseal_by_peer(0, 2, 1)),
    ] {
        let refused = rig.refuse(actor.clone(), body);
        assert!(matches!(refused, Rejection::NotGranted { .. }), "{actor}: {refused}");
    }

    rig.entry(membership(b"without the second", &[1, 3]));
    let removed = rig.refuse(node(2), unseal_by_peer(0, 2, 1));
    assert!(matches!(removed, Rejection::NotGranted { .. }), "{removed}");
}

#[test]
fn denied_node_neither_receives_nor_sends_the_root_key() {
    let mut rig = rig();
    rig.accept(operator(ROOT), deny("node/2"));

    let denied = Rejection::CertificateDenied(node(2));
    assert_eq!(rig.refuse(node(2), unseal_by_peer(0, 2, 1)), denied);
    assert_eq!(rig.refuse(node(1), unseal_by_peer(0, 1, 2)), denied);

    rig.accept(operator(ROOT), allow("node/2"));
    rig.accept(node(2), unseal_by_peer(0, 2, 1));
}

#[test]
fn sealed_cluster_rejects_transfers_and_their_retries() {
    let mut rig = rig();
    assert!(rig.send(node(2), 7, unseal_by_peer(0, 2, 1)).outcome.is_ok());

    rig.accept(operator(ROOT), seal("incident"));
    assert_eq!(rig.refuse(node(2), unseal_by_peer(1, 2, 1)), Rejection::Sealed);
    assert_eq!(rig.refuse_as(node(2), 7, unseal_by_peer(0, 2, 1)), Rejection::Sealed);
    assert!(rig.machine.meta().sealed);

    rig.accept(operator(ROOT), unseal(1));
    // A request from before the seal is no longer valid.
    assert_eq!(rig.refuse(node(2), unseal_by_peer(0, 2, 1)), Rejection::SealedAgain);
    rig.accept(node(2), unseal_by_peer(1, 2, 1));
}
