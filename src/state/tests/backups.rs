//! Tests of scheduled backups: which node may create one, and the age of the newest.

use holdfast_core::domain::limits;

use crate::testing::*;
use crate::*;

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

#[test]
fn only_one_backup_runs_until_it_is_stored_or_times_out() {
    let mut rig = Rig::ready();
    assert!(begin(&mut rig, 2));
    assert!(!begin(&mut rig, 3));
    assert!(begin(&mut rig, 2), "whoever has begun it may try again");
    rig.accept(node(2), CommandBody::FinishBackup(stored(5)));
    assert_eq!(rig.last_audit().detail.as_str(), "a scheduled backup was stored as backup of 5");
    assert!(begin(&mut rig, 3));
    rig.now += limits::BACKUP_TIMEOUT_MS - 1;
    assert!(!begin(&mut rig, 1));
    rig.now += limits::BACKUP_TIMEOUT_MS;
    assert!(begin(&mut rig, 1));
    // The slow node still finishes, and the other node's backup keeps running.
    rig.accept(node(3), CommandBody::FinishBackup(stored(7)));
    assert_eq!(newest(&rig), Some(stored(7)));
    assert!(!begin(&mut rig, 3));
    rig.accept(node(1), CommandBody::FinishBackup(stored(6)));
    assert_eq!(newest(&rig), Some(stored(7)), "an older one is not the newest");
}

#[test]
fn only_nodes_may_begin_or_finish_a_backup() {
    let mut rig = Rig::ready();
    for body in [CommandBody::BeginBackup, CommandBody::FinishBackup(stored(5))] {
        let refused = rig.run(operator(ROOT), body).outcome;
        assert!(matches!(refused, Err(Rejection::NotGranted { .. })), "{refused:?}");
    }
    assert_eq!(query::backups(rig.store()).unwrap(), None);
}

#[test]
fn restore_needs_confirmation_before_unseal_and_counts_new_keys() {
    let mut rig = Rig::ready();
    rig.accept(agent(1), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 1)));
    rig.accept(agent(2), CommandBody::Escrow(escrow_of(2, 1, 2, 0, 2)));
    let state_time = rig.machine.meta().time;
    rig.now += 1000;
    let restore = CommandBody::Restore { detail: name("from a backup"), state_time, devices: 2 };
    assert!(matches!(
        rig.run(agent(1), restore.clone()).outcome,
        Err(Rejection::NotGranted { .. })
    ));
    rig.accept(operator(ROOT), restore);
    assert_eq!(rig.last_audit().detail.as_str(), "from a backup");
    rig.accept(operator(ROOT), seal("restored"));
    let seals = rig.machine.meta().seals;
    for unseal in [unseal(seals), unseal_by_shares(seals)] {
        assert_eq!(rig.refuse(operator(ROOT), unseal), Rejection::RestoreUnconfirmed(state_time));
    }
    // Each device counts once, and a new device does not count.
    let counts = |rig: &Rig| {
        let restored = rig.machine.meta().restored.unwrap();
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
fn repeatedly_failing_node_yields_the_backup_to_another_node() {
    let mut rig = Rig::ready();
    let begun = rig.now;
    while rig.now < begun + limits::BACKUP_TIMEOUT_MS {
        assert!(begin(&mut rig, 2));
        assert!(!begin(&mut rig, 3));
        rig.now += limits::BACKUP_TIMEOUT_MS / 6;
    }
    assert!(begin(&mut rig, 2) && begin(&mut rig, 3));
    assert!(!begin(&mut rig, 2));
}
