//! The state's version: how it rises, and what is not written before.

use holdfast_core::domain::AuditAction;

use super::fixtures::*;
use crate::*;

const SECOND: StateVersion = StateVersion::FIRST.next();

/// A cluster whose servers know versions up to this.
fn knowing(version: StateVersion) -> Rig {
    let mut rig = Rig::ready();
    rig.machine = Machine::open(rig.machine.store().clone()).unwrap().knowing(version);
    rig
}

#[test]
fn the_version_rises_by_one_and_is_recorded_as_a_change_of_the_cluster_once() {
    let mut rig = knowing(SECOND);
    assert_eq!(rig.machine.heads().version, StateVersion::FIRST);
    rig.accept(node(1), CommandBody::RaiseVersion(SECOND));
    assert_eq!(rig.machine.heads().version, SECOND);
    let last = rig.last_audit();
    assert_eq!(last.action, AuditAction::ClusterChange);
    assert_eq!(last.detail.as_str(), "state version 2");
    // The next leader may have proposed it too.
    rig.accept(node(2), CommandBody::RaiseVersion(SECOND));
    assert_eq!(rig.last_audit(), last);
    let heads = rig.machine.heads();
    assert_eq!(Heads::decode(&heads.encode()).unwrap(), *heads);
}

#[test]
fn nobody_but_a_node_raises_the_version() {
    let mut rig = knowing(SECOND);
    let refused = rig.run(operator(ROOT), CommandBody::RaiseVersion(SECOND)).outcome;
    assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
    assert_eq!(rig.machine.heads().version, StateVersion::FIRST);
}

#[test]
fn a_server_that_does_not_know_the_next_version_stops_and_says_which_it_needs() {
    let mut rig = knowing(StateVersion::FIRST);
    let command = Command {
        address: None,
        actor: node(1),
        certificate: None,
        roles: Default::default(),
        request_id: request(1),
        time: at(rig.now),
        body: CommandBody::RaiseVersion(SECOND),
    };
    let next = rig.machine.heads().position.unwrap().index + 1;
    let entry = Entry::Command(codec::encode_command(&command));
    let stopped = rig.machine.apply([(Position { term: 1, index: next }, entry)]).unwrap_err();
    assert!(stopped.to_string().contains("has version 2"), "{stopped}");
    let reopened = Machine::open(rig.machine.store().clone()).unwrap();
    assert_eq!(reopened.heads().version, StateVersion::FIRST, "nothing of it was applied");
}

#[test]
fn what_needs_a_newer_version_than_the_state_has_is_unreadable_to_old_and_new_servers_alike() {
    let (mut old, mut new) = (knowing(StateVersion::FIRST), knowing(SECOND.next()));
    let escrow = Command {
        address: None,
        actor: agent(1),
        certificate: None,
        roles: Default::default(),
        request_id: request(1),
        time: at(old.now),
        body: CommandBody::Escrow(escrow_of(1, 1, 1, 0, 1)),
    };
    // An escrow with a field of the second version, which old servers pass over.
    let escrow = [&codec::encode_command(&escrow)[..], &[6 << 3, 2]].concat();
    let two_at_once = CommandBody::RaiseVersion(SECOND.next());
    for rig in [&mut old, &mut new] {
        let applied = rig.entry(Entry::Command(escrow.clone().into()));
        assert_eq!(applied.outcome, Err(Rejection::Unreadable));
        assert_eq!(rig.run(node(1), two_at_once.clone()).outcome, Err(Rejection::Unreadable));
    }
    assert_eq!(old.machine.heads().state_digest(), new.machine.heads().state_digest());
}
