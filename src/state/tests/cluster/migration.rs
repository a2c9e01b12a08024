//! Tests of migrations. An upgrade runs the stand-in's, and a restore also that of the previews.

use CommandBody::{ContinueMigration, RaiseVersion};
use holdfast_core::domain::{DeviceId, ProtectorId};
use proptest::prelude::*;

use crate::records::{Claim, keys};
use crate::testing::*;
use crate::txn::Txn;
use crate::*;

const NEXT: StateVersion = StateVersion::TEST;

fn create(name: &str) -> CommandBody {
    CommandBody::CreateGroup(group_name(name))
}

/// Returns a cluster of the oldest version with the groups `g0`, `g1` and so on, whose servers have
/// skipped a release.
fn old_cluster(groups: usize) -> Rig {
    let mut rig = Rig::ready().fork_as(StateVersion::OLDEST).supporting(NEXT);
    for number in 0..groups {
        rig.accept(operator(ROOT), create(&format!("g{number}")));
    }
    rig
}

/// Returns a cluster in which the stand-in's migration has begun, but has not converted a record.
fn migrating_cluster(groups: usize) -> Rig {
    let mut rig = old_cluster(groups);
    rig.accept(operator(ROOT), RaiseVersion(NEXT));
    while rig.machine.meta().version() < StateVersion::NEWEST {
        rig.accept(node(1), ContinueMigration);
    }
    rig
}

fn finish(rig: &mut Rig) {
    while rig.accept(node(1), ContinueMigration) == (Accepted::Done { changed: true }) {}
    assert_eq!(rig.machine.meta().versions(), NEXT.into());
}

impl Rig {
    /// Returns the rig after an upgrade to the newest version. Unlike the steps of
    /// [`Rig::migrated`], these are log entries, which the recording of a release contains.
    pub(in crate::tests) fn upgraded(mut self) -> Self {
        self.accept(operator(ROOT), RaiseVersion(StateVersion::NEWEST));
        while self.machine.meta().migration.is_some() {
            self.accept(node(1), ContinueMigration);
        }
        self
    }
}

/// Returns all records except the metadata, which has the log position.
fn records(rig: &Rig) -> Vec<(Table, Record)> {
    rig.store().records().into_iter().filter(|(table, _)| *table != Table::Meta).collect()
}

#[test]
fn steps_are_bounded_and_only_the_last_one_activates_the_version() {
    let mut rig = migrating_cluster(5);
    let audit = rig.machine.meta().audit;

    for done in [0, 2, 4] {
        let progress = rig.machine.meta().migration_progress().unwrap();
        assert_eq!((progress.target, progress.subject, progress.records), (NEXT, "groups", done));
        assert_eq!(query::state_version(rig.store()).unwrap(), StateVersion::NEWEST);
        assert_eq!(rig.accept(node(1), ContinueMigration), Accepted::Done { changed: true });
    }

    assert_eq!(query::state_version(rig.store()).unwrap(), NEXT);
    assert_eq!(rig.accept(node(2), ContinueMigration), Accepted::Done { changed: false });
    assert_eq!(rig.machine.meta().audit, audit);
}

#[test]
fn old_rule_escrow_and_disclosure_continue_until_the_last_step() {
    let mut rig = migrating_cluster(5);
    rig.accept(node(1), ContinueMigration);

    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig.accept(operator(ADA), disclose_of(1, 0, Some("eve")));
    rig.accept(operator(ROOT), create("g-0"));
    // The migration has passed this name.
    rig.accept(operator(ROOT), create("ab"));

    finish(&mut rig);
    for (new, old) in [("g-4", "g4"), ("a-b", "ab")] {
        let refused = rig.refuse(operator(ROOT), create(new));
        assert_eq!(refused, Rejection::SimilarGroup(group_name(old)));
    }
}

#[test]
fn queries_within_one_batch_see_the_version_of_their_entry() {
    let mut rig = migrating_cluster(1);
    let commands = [
        (operator(ROOT), create("g-0")),
        (node(1), ContinueMigration),
        (node(1), ContinueMigration),
        (operator(ROOT), create("g--0")),
    ];

    let first = rig.machine.meta().position.unwrap().index + 1;
    let batch = Vec::from_iter((first..).zip(commands).map(|(index, (actor, body))| {
        let mut command = codec::decode_command(&rig.encode(actor, body)).unwrap();
        command.request_id = request(index);
        (Position { term: 1, index }, Entry::Command(codec::encode_command(&command)))
    }));

    let outcomes = rig.machine.apply(batch).unwrap().into_iter().map(|applied| applied.outcome);
    assert_eq!(Vec::from_iter(outcomes.map(|outcome| outcome.is_ok())), [true, true, true, false]);
}

#[test]
fn only_a_server_runs_a_step_and_only_after_an_administrator_has_begun() {
    let old = old_cluster(0);
    let error = old.assert_stops_at(old.encode(node(1), ContinueMigration));
    assert!(error.is_newer(), "{error}");

    let mut rig = migrating_cluster(5);
    let before = rig.machine.meta().migration.clone();
    let refused = rig.refuse(operator(ROOT), ContinueMigration);
    assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
    assert_eq!(rig.machine.meta().migration, before);
}

#[test]
fn repeated_finish_does_not_restart_the_migration() {
    let mut rig = migrating_cluster(5);
    rig.accept(node(1), ContinueMigration);
    let before = rig.machine.meta().migration.clone();

    assert_eq!(rig.accept(operator(ROOT), RaiseVersion(NEXT)), Accepted::Done { changed: false });
    assert_eq!(rig.machine.meta().migration, before);
}

#[test]
fn older_program_refuses_a_state_whose_migration_has_begun() {
    let older = migrating_cluster(5).fork().supporting(StateVersion::NEWEST);
    let refused = older.machine.migrate(&mut drop).map(drop).unwrap_err();
    assert!(matches!(refused, StoreError::NewerState { needs: NEXT, .. }), "{refused}");
}

#[test]
fn previews_migration_takes_several_steps_and_rebuilds_the_index() {
    let imports = Vec::from_iter((0..2500).map(|number| {
        let host = format!("pc-{number}");
        let protector = ProtectorId::new(uuid::Uuid::from_u128(number + 1));
        ImportedKey {
            protector,
            host_name: name(&host),
            ..imported(DeviceId::of_name(&host), 0, 1)
        }
    }));
    let mut rig = Rig::ready();
    for batch in imports.chunks(50) {
        rig.accept(operator(MIA), CommandBody::ImportKeys(batch.to_vec()));
    }

    let preview = rig.fork();
    let mut txn = Txn::new(preview.store(), StateVersion::NEWEST);
    for key in &imports {
        let origin = Claim::import_of_name(&key.host_name).unwrap();
        txn.remove(Table::Claims, &keys::claim(origin, key.device)).unwrap();
        txn.remove(Table::DeviceClaims, &keys::device(key.device)).unwrap();
    }
    txn.commit(&mut preview.machine.meta().clone()).unwrap();
    assert_ne!(records(&preview), records(&rig));

    let mut seen = Vec::new();
    let backup = preview.fork().fork_as(StateVersion::FIRST);
    let restored = backup.machine.migrate(&mut |progress| seen.push(progress)).unwrap();

    assert_eq!(restored.meta(), rig.machine.meta());
    let steps = seen.iter().filter(|progress| progress.subject == "imported keys");
    assert_eq!(Vec::from_iter(steps.map(|progress| progress.records).take(3)), [0, 1000, 2000]);
}

proptest! {
    /// A restart reopens the stored records, and so does a restore.
    #[test]
    fn upgrade_and_restore_agree_wherever_the_migration_is_interrupted(
        groups in 0..8_usize,
        actions in prop::collection::vec((0..4_u8, 0..12_u8), 0..24),
    ) {
        let mut rig = old_cluster(groups);
        rig.accept(operator(ROOT), RaiseVersion(NEXT));
        for (action, number) in actions {
            let group = group_name(&format!("g{number}"));
            match action {
                0 => drop(rig.accept(operator(ROOT), CommandBody::CreateGroup(group))),
                1 => drop(rig.accept(operator(ROOT), CommandBody::DeleteGroup(group))),
                2 => drop(rig.accept(node(1), ContinueMigration)),
                _ => rig = rig.fork().supporting(NEXT),
            }
        }

        let restored = rig.fork().supporting(NEXT).migrated();
        finish(&mut rig);
        prop_assert_eq!(records(&restored), records(&rig));

        let groups = query::created_groups(rig.store()).unwrap();
        for number in 0..12 {
            let outcome = rig.run(operator(ROOT), create(&format!("g-{number}"))).outcome;
            prop_assert_eq!(outcome.is_err(), groups.contains(&group_name(&format!("g{number}"))));
        }
    }
}
