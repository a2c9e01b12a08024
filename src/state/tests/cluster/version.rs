//! Tests of the state version: how it is raised, and what cannot be written before then.

use holdfast_core::domain::{AuditAction, Role};

use crate::testing::*;
use crate::*;

const NEXT: StateVersion = StateVersion::TEST;
const OBSOLETE: StateVersion = StateVersion::new(StateVersion::OLDEST.get() - 1);

/// Returns a cluster whose servers support versions up to `version`.
fn rig_supporting(version: StateVersion) -> Rig {
    let mut rig = Rig::ready();
    rig.machine =
        Machine::open(rig.machine.store().clone()).unwrap().with_supported_version(version);
    rig
}

#[test]
fn one_administrator_raises_the_version_even_when_sealed_and_in_two_person_mode() {
    let mut rig = rig_supporting(NEXT);
    rig.enter_two_person_mode();
    rig.accept(operator(ROOT), revoke(RUTH, Role::Administrator));
    rig.accept(operator(ROOT), seal("maintenance"));

    for (to, changed) in [(NEXT, true), (StateVersion::NEWEST, false), (NEXT, false)] {
        let accepted = rig.accept(operator(ROOT), CommandBody::RaiseVersion(to));
        assert_eq!((accepted, rig.machine.meta().version), (Accepted::Done { changed }, NEXT));
        let last = rig.last_audit();
        assert_eq!(last.action, AuditAction::ClusterChange);
        assert!(last.details.to_string().ends_with(&format!("state version {to}")), "{last:?}");
    }

    let meta = rig.machine.meta();
    assert_eq!(StateMeta::decode(&meta.encode()).unwrap(), *meta);
}

#[test]
fn raising_to_the_active_version_changes_nothing() {
    let mut rig = Rig::ready();
    let raise = CommandBody::RaiseVersion(rig.machine.meta().version);
    assert_eq!(rig.accept(operator(ROOT), raise), Accepted::Done { changed: false });
}

#[test]
fn new_cluster_starts_at_the_version_given_at_bootstrap() {
    let mut rig = Rig::empty();
    rig.machine = rig.machine.with_supported_version(NEXT);
    let CommandBody::Bootstrap(first) = bootstrap() else { unreachable!() };

    rig.accept(operator(ROOT), CommandBody::Bootstrap(Bootstrap { version: NEXT, ..first }));
    assert_eq!(rig.machine.meta().version, NEXT);
}

#[test]
fn only_administrators_raise_the_version() {
    let mut rig = rig_supporting(NEXT);

    for actor in [node(1), operator(HUGO)] {
        let refused = rig.run(actor, CommandBody::RaiseVersion(NEXT)).outcome;
        assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
    }

    assert_eq!(rig.machine.meta().version, StateVersion::NEWEST);
}

#[test]
fn server_stops_at_an_unsupported_version_and_names_it() {
    let mut rig = rig_supporting(StateVersion::NEWEST);
    let command = Command {
        salt: Default::default(),
        address: None,
        actor: operator(ROOT),
        certificate: None,
        claims: Default::default(),
        request_id: request(u64::MAX),
        time: at(rig.now),
        body: CommandBody::RaiseVersion(NEXT),
    };
    let next = rig.machine.meta().position.unwrap().index + 1;
    let entry = Entry::Command(codec::encode_command(&command));

    let stopped = rig.machine.apply([(Position { term: 1, index: next }, entry)]).unwrap_err();
    assert!(stopped.to_string().contains(&format!("has version {NEXT}")), "{stopped}");

    let reopened = Machine::open(rig.machine.store().clone()).unwrap();
    assert_eq!(reopened.meta().version, StateVersion::NEWEST, "nothing of it was applied");
}

#[test]
fn changed_rule_applies_only_once_its_version_is_active() {
    let create = |name| CommandBody::CreateGroup(group_name(name));
    let mut rig = rig_supporting(NEXT);
    for name in ["ab", "a-b", "cd"] {
        rig.accept(operator(ROOT), create(name));
    }

    rig.accept(operator(ROOT), CommandBody::RaiseVersion(NEXT));
    let refused = rig.refuse(operator(ROOT), create("c-d"));
    assert_eq!(refused, Rejection::SimilarGroup(group_name("cd")));
}

#[track_caller]
fn assert_lacks_rules(rig: &mut Rig, body: CommandBody) {
    let index = rig.machine.meta().position.map_or(1, |last| last.index + 1);
    let entry = Entry::Command(rig.encode(operator(ROOT), body));

    let stopped = rig.machine.apply([(Position { term: 1, index }, entry)]).unwrap_err();
    assert!(matches!(stopped, StoreError::OlderState { version: OBSOLETE }), "{stopped}");
}

#[test]
fn log_that_begins_at_an_obsolete_version_is_neither_proposed_nor_replayed() {
    let CommandBody::Bootstrap(first) = bootstrap() else { unreachable!() };
    let body = CommandBody::Bootstrap(Bootstrap { version: OBSOLETE, ..first });
    let mut rig = Rig::empty();

    codec::check_entry(&rig.encode(operator(ROOT), body.clone()), StateVersion::FIRST).unwrap_err();
    assert_lacks_rules(&mut rig, body);
}

#[test]
fn state_of_an_obsolete_version_continues_only_through_a_restore() {
    let mut rig = Rig::ready();
    let store = rig.machine.store().clone();
    let old = StateMeta { version: OBSOLETE, ..rig.machine.meta().clone() };
    let (table, key) = StateMeta::record_key();
    store.commit(WriteSet([((table, key.into()), Some(old.encode()))].into())).unwrap();

    rig.machine = Machine::open(store.clone()).unwrap();
    assert_lacks_rules(&mut rig, seal("maintenance"));

    rig.machine = Machine::open_for_restore(store.clone()).unwrap();
    rig.accept(operator(ROOT), seal("maintenance"));
    assert_eq!(StateMeta::load(&*store).unwrap().version, StateVersion::NEWEST);
}
