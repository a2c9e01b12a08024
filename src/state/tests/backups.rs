//! Scheduled backups: who may make one, and how old the newest is.

use holdfast_core::domain::limits;

use super::fixtures::*;
use crate::*;

const SECOND: StateVersion = StateVersion::FIRST.next();

fn begin(rig: &mut Rig, by: u64) -> bool {
    let accepted = rig.accept(node(by), CommandBody::BeginBackup);
    let Accepted::Done { changed } = accepted else { panic!("{accepted:?}") };
    changed
}

fn stored(ms: u64) -> StoredBackup {
    StoredBackup { taken_at: at(ms), name: name(&format!("backup of {ms}")) }
}

fn newest(rig: &Rig) -> Option<StoredBackup> {
    query::backups(rig.store()).unwrap().unwrap().stored
}

/// A cluster whose state has scheduled backups.
fn ready() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(node(1), CommandBody::RaiseVersion(SECOND));
    rig
}

#[test]
fn one_node_makes_a_backup_at_a_time_until_it_is_stored_or_takes_too_long() {
    let mut rig = ready();
    assert!(begin(&mut rig, 2));
    assert!(!begin(&mut rig, 3));
    assert!(begin(&mut rig, 2), "whoever has begun it may try again");
    rig.accept(node(2), CommandBody::FinishBackup(stored(5)));
    assert_eq!(rig.last_audit().detail.as_str(), "a scheduled backup was stored as backup of 5");
    assert!(begin(&mut rig, 3));
    rig.now += limits::BACKUP_MS - 1;
    assert!(!begin(&mut rig, 1));
    rig.now += limits::BACKUP_MS;
    assert!(begin(&mut rig, 1));
    // The slow one comes to its end all the same, and leaves the other one at work.
    rig.accept(node(3), CommandBody::FinishBackup(stored(7)));
    assert_eq!(newest(&rig), Some(stored(7)));
    assert!(!begin(&mut rig, 3));
    rig.accept(node(1), CommandBody::FinishBackup(stored(6)));
    assert_eq!(newest(&rig), Some(stored(7)), "an older one is not the newest");
}

#[test]
fn nobody_but_a_node_says_that_there_is_a_backup() {
    let mut rig = ready();
    for body in [CommandBody::BeginBackup, CommandBody::FinishBackup(stored(5))] {
        let refused = rig.run(operator(ROOT), body).outcome;
        assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
    }
    assert_eq!(query::backups(rig.store()).unwrap(), None);
}

#[test]
fn a_new_cluster_begins_with_the_version_that_its_first_server_knows() {
    let mut rig = Rig::empty();
    let CommandBody::Bootstrap(made) = bootstrap() else { unreachable!() };
    rig.accept(operator(ROOT), CommandBody::Bootstrap(Bootstrap { version: SECOND, ..made }));
    assert_eq!(rig.machine.heads().version, SECOND);
    assert!(begin(&mut rig, 1));
}

#[test]
fn a_restored_state_is_unsealed_only_after_an_administrator_has_confirmed_it_and_counts_newer_keys()
{
    let mut rig = ready();
    rig.accept(agent(1), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 1)));
    rig.accept(agent(2), CommandBody::Escrow(escrow_of(2, 1, 2, 0, 2)));
    let state_time = rig.machine.heads().time;
    rig.now += 1000;
    let restore = CommandBody::Restore { detail: name("from a backup"), state_time, devices: 2 };
    assert!(matches!(
        rig.run(agent(1), restore.clone()).outcome,
        Err(Rejection::NotGranted { .. })
    ));
    rig.accept(operator(ROOT), restore);
    assert_eq!(rig.last_audit().detail.as_str(), "from a backup");
    rig.accept(operator(ROOT), seal("restored"));
    let seals = rig.machine.heads().seals;
    for unseal in [unseal(seals), unseal_by_shares(seals)] {
        assert_eq!(rig.refuse(operator(ROOT), unseal), Rejection::RestoreUnconfirmed(state_time));
    }
    // A device counts once, and a new one not at all.
    let counts = |rig: &Rig| {
        let restored = rig.machine.heads().restored.unwrap();
        (restored.called, restored.newer)
    };
    assert_eq!(counts(&rig), (0, 0));
    for _ in 0..2 {
        rig.accept(agent(2), CommandBody::ReportCompliance(report_of(2, Vec::new())));
    }
    assert_eq!(counts(&rig), (1, 0));
    rig.accept(agent(1), CommandBody::Escrow(escrow_of(1, 1, 3, 1, 3)));
    rig.accept(agent(1), CommandBody::Escrow(escrow_of(1, 1, 4, 2, 4)));
    rig.accept(agent(3), CommandBody::Escrow(escrow_of(3, 1, 5, 0, 5)));
    assert_eq!(counts(&rig), (2, 1));
    let changed = |rig: &mut Rig| rig.accept(operator(ROOT), CommandBody::ConfirmRestore);
    assert_eq!(changed(&mut rig), Accepted::Done { changed: true });
    assert_eq!(changed(&mut rig), Accepted::Done { changed: false });
    assert_eq!(rig.accept(operator(ROOT), unseal(seals)), Accepted::Done { changed: true });
}

#[test]
fn a_node_that_fails_again_and_again_leaves_the_backup_to_another_one() {
    let mut rig = ready();
    let begun = rig.now;
    while rig.now < begun + limits::BACKUP_MS {
        assert!(begin(&mut rig, 2));
        assert!(!begin(&mut rig, 3));
        rig.now += limits::BACKUP_MS / 6;
    }
    assert!(begin(&mut rig, 2) && begin(&mut rig, 3));
    assert!(!begin(&mut rig, 2));
}
