//! Tests of the deletion of a device.

use RetentionStep::{AdvanceDeletion, CountDay};
use holdfast_proto::store::v1 as pb;
use prost::Message as _;

use super::*;
use crate::records::keys;
use crate::txn::Txn;

fn schedule(rig: &mut Rig, device_number: u8) {
    rig.accept(operator(ROOT), mark(device_number, Transition::Retire));
    rig.enact(delete(device_number));
}

fn wait(rig: &mut Rig, days: u32) {
    for _ in 0..days {
        rig.now += DAY_MS;
        assert_eq!(step(rig, CountDay), CHANGED);
    }
}

fn has_key(rig: &Rig, key_number: u8) -> bool {
    query::key(rig.store(), protector(key_number), KeyVersion::NONE).unwrap().is_some()
}

fn is_scheduled(rig: &Rig, device_number: u8) -> bool {
    query::deletion(rig.store(), device(device_number)).unwrap().is_some()
}

/// Returns the tables, other than the logs and the keyring, in which a record contains the id of a
/// device.
fn traces_of(rig: &Rig, device_number: u8) -> Vec<Table> {
    let has_id = |bytes: &[u8]| bytes.windows(16).any(|id| id == device(device_number).as_bytes());
    let mut records = rig.store().records();
    records.retain(|(table, (key, value))| {
        !matches!(table, Table::Audit | Table::Requests | Table::Keyring)
            && (has_id(key) || has_id(value))
    });
    records.into_iter().map(|(table, _)| table).collect()
}

#[test]
fn a_deletion_removes_every_record_in_steps_and_names_each_key() {
    let mut rig = rig_with_keys();
    rig.accept(operator(ROOT), add_to_group(1, "berlin"));

    // Re-imaging moves the oldest volumes to the archive.
    let mut versions = 1;
    for number in 100..170 {
        for expected in 0..3 {
            rig.escrow(escrow_of(1, number, number, expected, 1));
            versions += 1;
        }
        let report = report_of(1, vec![compliance(number, EncryptionState::Encrypted)]);
        rig.accept(agent(1), CommandBody::ReportCompliance(report));
    }

    rig.accept(operator(HUGO), request_approval(2));
    assert!(
        versions > limits::MAX_DELETED_RECORDS
            && traces_of(&rig, 1).contains(&Table::ArchivedVolumes)
    );

    schedule(&mut rig, 1);
    wait(&mut rig, 30);

    let before = rig.machine.meta().audit.sequence;
    assert_eq!(step(&mut rig, AdvanceDeletion(device(1))), CHANGED);
    let left = query::key_history(rig.store(), device(1), None, None, 999, &DeviceScope::ALL);
    assert_eq!(left.unwrap().len(), versions - limits::MAX_DELETED_RECORDS);

    assert_eq!(step(&mut rig, AdvanceDeletion(device(1))), CHANGED);
    assert_eq!(step(&mut rig, AdvanceDeletion(device(1))), UNCHANGED);

    assert_eq!(traces_of(&rig, 1), []);
    assert!(query::package(rig.store(), protector(2), version(1)).unwrap().is_none());
    assert!(has_key(&rig, 4));

    let meta = rig.machine.meta().clone();
    assert_eq!((meta.deletions, meta.approvals_kept, meta.keys_deleted), (0, 0, versions as u64));
    assert_eq!(Digest::recount(rig.store().records()), meta.record_totals());

    let records = query::audit_records(rig.store(), before + 1, u64::MAX, 999).unwrap();
    let named = records.iter().filter(|record| record.action == AuditAction::KeyDelete);
    let named: std::collections::BTreeSet<_> =
        named.map(|record| (record.protector, record.version)).collect();
    assert_eq!((named.len(), rig.last_audit().action), (versions, AuditAction::DeviceDelete));
}

#[test]
fn a_deletion_includes_the_foreign_keys() {
    let mut rig = rig_with_keys();
    let expected = holdfast_core::domain::KeyVersion::before_foreign(0).get();
    for key_number in [8, 9] {
        rig.escrow(escrow_of(1, 1, key_number, expected, key_number));
        assert!(has_key(&rig, key_number));
    }

    schedule(&mut rig, 1);
    wait(&mut rig, 30);
    step(&mut rig, AdvanceDeletion(device(1)));

    assert!(!has_key(&rig, 8) && !has_key(&rig, 9));
}

#[test]
fn a_deleted_key_is_neither_a_fault_nor_unknown() {
    let mut rig = rig_with_keys();
    let escrow = || CommandBody::Escrow(escrow_of(3, 3, 6, 0, 1));
    rig.send(agent(3), 77, escrow()).outcome.unwrap();
    let stale =
        query::sealed_key(rig.store(), KeyRef { protector: protector(6), version: version(1) });

    schedule(&mut rig, 3);
    wait(&mut rig, 30);
    step(&mut rig, AdvanceDeletion(device(3)));

    let deleted = Rejection::KeyDeleted(rig.machine.meta().audit.sequence - 1);
    assert_eq!(rig.refuse_as(agent(3), 77, escrow()), deleted);
    assert_eq!(rig.refuse(operator(ADA), disclose_of(6, 0, None)), deleted);

    let deleted_keys =
        |scope| query::deleted_keys(rig.store(), protector(6).as_bytes(), scope).unwrap();
    let berlin = DeviceScope::of([group_name("berlin")]).unwrap();
    assert_eq!((deleted_keys(&DeviceScope::ALL).len(), deleted_keys(&berlin).len()), (1, 0));

    let missing = query::missing_imports(rig.store(), &[protector(6)], &[]).unwrap();
    assert_eq!((missing.deleted, missing.unknown), (vec![protector(6)], Vec::new()));

    let overtaken = query::covers_key(rig.store(), &berlin, stale.unwrap().unwrap().at);
    assert!(matches!(overtaken, Err(StoreError::Deleted)), "{overtaken:?}");
}

#[test]
fn a_deletion_needs_a_retired_device_and_in_two_person_mode_two_administrators() {
    let mut rig = rig_with_keys();
    assert_eq!(rig.refuse(operator(ROOT), delete(9)), Rejection::UnknownDevice);
    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionNotRetired);

    rig.accept(operator(ROOT), mark(1, Transition::Retire));
    assert!(matches!(rig.refuse(operator(ADA), delete(1)), Rejection::NotGranted { .. }));

    rig.accept(operator(ROOT), grant("puppet", Role::Administrator));
    rig.enter_two_person_mode();
    let id = held(&mut rig, delete(1)).id;
    assert_eq!(rig.refuse(operator(ROOT), ApproveChange(id)), Rejection::SecondPersonRequired);

    rig.now += 7 * DAY_MS;
    rig.accept(node(1), ApplyDueChanges);
    assert!(!is_scheduled(&rig, 1), "the delay alone schedules nothing");

    let id = held(&mut rig, delete(1)).id;
    rig.accept(operator("puppet"), ApproveChange(id));
    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionScheduled);

    rig.accept(operator(RUTH), revoke("puppet", Role::Administrator));
    wait(&mut rig, 30);
    step(&mut rig, AdvanceDeletion(device(1)));

    assert_eq!(
        rig.last_audit().details.to_string(),
        "operator/puppet: the administrator was revoked or denied"
    );
    assert!(has_key(&rig, 2));

    let cancel = CommandBody::CancelDeletion(device(1));
    assert_eq!(rig.refuse(operator(ROOT), cancel), Rejection::NoDeletion);
}

#[test]
fn one_administrator_cancels_a_deletion() {
    let mut rig = rig_with_keys();
    rig.enter_two_person_mode();
    schedule(&mut rig, 1);

    rig.accept(operator(ROOT), CommandBody::CancelDeletion(device(1)));

    assert!(!is_scheduled(&rig, 1));
    assert!(has_key(&rig, 2));
}

#[test]
fn merged_records_are_deleted_together_and_share_a_hold() {
    let mut rig = rig_with_keys();
    let merge = CommandBody::MergeDevice { old: device(1), new: device(2), automatic: false };
    rig.accept(operator(ROOT), merge);
    rig.accept(operator(ROOT), mark(2, Transition::Retire));
    rig.accept(operator(ROOT), mark(1, Transition::PlaceHold));

    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionMerged(device(2)));
    assert_eq!(rig.refuse(operator(ROOT), delete(2)), Rejection::DeletionHeld);

    rig.enact(mark(1, Transition::LiftHold));
    rig.enact(delete(2));
    rig.disclose(2, 0);
    assert!(!is_scheduled(&rig, 2), "a key of the merged record was disclosed");

    rig.enact(delete(2));
    wait(&mut rig, 30);
    step(&mut rig, AdvanceDeletion(device(2)));
    assert!(!has_key(&rig, 2) && !has_key(&rig, 4));
    assert!(query::devices(rig.store(), None, 9).unwrap().is_empty());
}

#[test]
fn deleting_a_lost_device_frees_neither_it_nor_its_disk() {
    let mut rig = rig_with_keys();
    let moved = report_of(3, vec![compliance(1, EncryptionState::Encrypted)]);
    rig.accept(agent(3), CommandBody::ReportCompliance(moved));

    for device_number in [1, 2] {
        rig.accept(operator(ROOT), mark(device_number, Transition::MarkLost));
    }
    rig.accept(operator(ROOT), mark(1, Transition::Retire));
    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionInherited(device(3)));

    schedule(&mut rig, 2);
    wait(&mut rig, 30);
    step(&mut rig, AdvanceDeletion(device(2)));

    assert!(!has_key(&rig, 4) && !traces_of(&rig, 2).contains(&Table::MarkedDevices));
    assert_eq!(rig.refuse_escrow(escrow_of(2, 2, 8, 0, 1)), Rejection::CertificateDenied(agent(2)));
}

#[test]
fn many_holders_of_a_volume_do_not_hide_the_one_under_a_hold() {
    let mut rig = rig_with_keys();
    for device_number in std::iter::once(200).chain(10..80) {
        let moved = report_of(device_number, vec![compliance(1, EncryptionState::Encrypted)]);
        rig.accept(agent(device_number), CommandBody::ReportCompliance(moved));
    }

    rig.accept(operator(ROOT), mark(200, Transition::PlaceHold));
    rig.accept(operator(ROOT), mark(1, Transition::Retire));

    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionHeld);
}

#[test]
fn a_device_without_an_enrolment_is_unplaced_even_if_an_import_has_created_its_record() {
    let mut rig = rig_with_keys();
    rig.accept(operator(ROOT), CommandBody::Escrow(escrow_of(9, 9, 9, 0, 1)));

    let certificate = crate::tests::enrolment::issued_certificate(9);
    let report = CommandBody::ReportCompliance(report_of(9, vec![]));
    rig.send_with(agent(9), certificate, 999_998, report).outcome.unwrap();

    assert!(query::is_device_unplaced(rig.store(), device(9)).unwrap());
}

#[test]
fn a_restore_cancels_deletions_and_suspends_retention() {
    let mut rig = rig_with_keys();
    schedule(&mut rig, 1);

    let restore = CommandBody::Restore { details: note("backup"), state_time: at(1), devices: 2 };
    rig.accept(operator(ROOT), restore);

    assert!(!is_scheduled(&rig, 1));
    let refused = rig.refuse(node(1), CommandBody::Retention(CountDay));
    assert_eq!(refused, Rejection::RestoreUnconfirmed(at(1)));
}

/// Returns a preview's state in which automatic deletion is on, has scheduled device 1, has
/// postponed device 2, and is about to be shortened.
fn preview_with_automatic_deletion() -> Rig {
    let mut rig = rig_with_keys();
    schedule(&mut rig, 1);
    rig.accept(operator(ROOT), mark(2, Transition::Retire));
    let change_key = keys::pending_change(held(&mut rig, set("retention.audit_days", "90")).id);
    let setting = |key: &str, value: &str| pb::Setting { key: key.into(), value: value.into() };
    let mut txn = Txn::new(rig.store(), StateVersion::NEWEST);

    let values = vec![setting("retention.audit_days", "400"), setting(REMOVED_SETTING, "60")];
    let settings = pb::Settings { values }.encode_to_vec();
    txn.put(Table::Controls, &keys::settings(SettingGroup::Retention), settings.into()).unwrap();

    let mut deletion = query::deletion(rig.store(), device(1)).unwrap().unwrap();
    deletion.administrators.clear();
    txn.put(Table::Deletions, &keys::deletion(device(1)), codec::encode(&deletion)).unwrap();
    let postponed = [keys::PREVIEW_RETENTION_PREFIX, device(2).as_bytes()].concat();
    txn.put(Table::Deletions, &postponed.into(), Default::default()).unwrap();

    let stored = txn.get(Table::Controls, &change_key).unwrap().unwrap();
    let mut change = pb::PendingChange::decode(stored).unwrap();
    let mut command = pb::Command::decode(change.command).unwrap();
    let edits =
        pb::EditSettings { values: vec![setting(REMOVED_SETTING, "30")], ..Default::default() };
    let body = pb::CommandBody { body: Some(pb::command_body::Body::EditSettings(edits)) };
    command.body = body.encode_to_vec().into();
    change.command = command.encode_to_vec().into();
    txn.put(Table::Controls, &change_key, change.encode_to_vec().into()).unwrap();

    txn.commit(&mut rig.machine.meta().clone()).unwrap();
    rig.fork().fork_as(StateVersion::new(2))
}

#[test]
fn a_restore_leaves_nothing_of_a_previews_automatic_deletion() {
    let backup = preview_with_automatic_deletion();
    assert!(query::has_removed_setting(backup.store()).unwrap());

    let mut rig = backup.migrated();
    rig.now += 100 * DAY_MS;
    let restore = CommandBody::Restore { details: note("backup"), state_time: at(1), devices: 2 };
    rig.accept(operator(ROOT), restore);

    assert!(!query::has_removed_setting(rig.store()).unwrap());
    assert_eq!(settings(&rig).days("retention.audit_days"), Some(400));
    assert_eq!(query::pending_changes(rig.store(), 0, 9).unwrap(), []);
    assert!(rig.store().scan(Table::Deletions, &[], &[], 9).unwrap().is_empty());
    assert!(has_key(&rig, 2) && has_key(&rig, 4));
}

#[test]
fn no_deletion_is_scheduled_beyond_the_limit() {
    let mut rig = rig_with_keys();
    rig.accept(operator(ROOT), mark(1, Transition::Retire));

    let full =
        StateMeta { deletions: limits::MAX_SCHEDULED_DELETIONS, ..rig.machine.meta().clone() };
    let (table, key) = StateMeta::record_key();
    let store = std::sync::Arc::new(MemoryStore::default());
    let records = rig.store().records().into_iter();
    let mut records =
        WriteSet(records.map(|(table, (key, value))| ((table, key), Some(value))).collect());
    records.0.insert((table, key.into()), Some(full.encode()));
    store.commit(records).unwrap();
    rig.machine = Machine::open(store).unwrap();

    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::TooManyDeletions(full.deletions));
}

fn merge(rig: &mut Rig, old: u8, new: u8) {
    let merge = CommandBody::MergeDevice { old: device(old), new: device(new), automatic: false };
    assert_eq!(rig.accept(operator(ROOT), merge), CHANGED);
}

#[test]
fn a_report_after_an_unmerge_cancels_no_deletion_however_the_log_is_batched() {
    for batch_size in [1, 2] {
        let mut rig = rig_with_keys();
        rig.escrow(escrow_of(3, 3, 6, 0, 1));
        merge(&mut rig, 1, 2);
        merge(&mut rig, 2, 3);
        schedule(&mut rig, 3);

        let unmerge = CommandBody::UnmergeDevice { old: device(2) };
        let report = CommandBody::ReportCompliance(report_of(1, Vec::new()));
        let commands = [(operator(RUTH), unmerge), (agent(1), report)];
        for batch in commands.chunks(batch_size) {
            assert!(rig.batch(batch.to_vec()).iter().all(Result::is_ok));
        }

        assert!(is_scheduled(&rig, 3), "in batches of {batch_size}");
    }
}

#[test]
fn a_disclosure_voids_a_proposed_deletion() {
    let mut rig = rig_with_keys();
    rig.accept(operator(ROOT), mark(1, Transition::Retire));
    rig.enter_two_person_mode();
    let id = held(&mut rig, delete(1)).id;

    rig.disclose(2, 0);
    assert_eq!(rig.refuse(operator(RUTH), ApproveChange(id)), Rejection::UnknownChange(id));
}

#[test]
fn proposed_deletions_leave_room_for_other_proposals() {
    let mut rig = rig_with_keys();
    rig.enter_two_person_mode();
    for device_number in [1, 2] {
        rig.accept(operator(ROOT), mark(device_number, Transition::Retire));
    }
    let limit = limits::MAX_PENDING_CHANGES_FOR_DELETION;
    for n in 1..limit {
        held(&mut rig, grant(&format!("user{n}"), Role::Auditor));
    }

    held(&mut rig, delete(1));
    assert_eq!(rig.refuse(operator(ROOT), delete(2)), Rejection::TooManyChanges(limit));
    held(&mut rig, grant("urgent", Role::HelpDesk));
}

#[test]
fn a_merge_adds_no_keys_to_a_proposed_deletion() {
    let mut rig = rig_with_keys();
    rig.accept(operator(ROOT), mark(2, Transition::Retire));
    rig.enter_two_person_mode();
    let id = held(&mut rig, delete(2)).id;

    merge(&mut rig, 1, 2);
    assert_eq!(rig.refuse(operator(RUTH), ApproveChange(id)), Rejection::UnknownChange(id));
}

#[test]
fn a_hold_on_any_record_of_the_machine_that_has_the_disk_prevents_a_deletion() {
    let mut rig = rig_with_keys();
    let moved = report_of(3, vec![compliance(1, EncryptionState::Encrypted)]);
    rig.accept(agent(3), CommandBody::ReportCompliance(moved));
    merge(&mut rig, 3, 2);
    rig.accept(operator(ROOT), mark(2, Transition::PlaceHold));
    rig.accept(operator(ROOT), mark(1, Transition::Retire));

    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionHeld);
}

#[test]
fn deletion_keeps_a_key_that_an_active_device_reports_and_ends_no_removal() {
    let mut rig = rig_with_keys();
    let report = |rig: &mut Rig, key_number: u8| {
        let disk = VolumeCompliance {
            recovery_keys: [protector(key_number)].into(),
            ..compliance(1, EncryptionState::Encrypted)
        };
        rig.accept(agent(3), CommandBody::ReportCompliance(report_of(3, vec![disk])));
    };

    rig.accept(operator(ROOT), add_to_group(1, "lab"));
    rig.enact(set("self_service.without", "lab"));
    report(&mut rig, 2);
    rig.accept(
        operator(ROOT),
        CommandBody::RemoveUser(UserRemoval {
            device: device(1),
            user: user("eve"),
            sid: Default::default(),
        }),
    );

    rig.accept(operator(ROOT), mark(1, Transition::Retire));
    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionKeyInUse(device(3)));

    // The key returns during the first waiting period, and not during the second.
    for listed in [2, 9] {
        report(&mut rig, 9);
        assert_eq!(rig.accept(operator(ROOT), delete(1)), CHANGED);

        report(&mut rig, listed);
        wait(&mut rig, 30);
        step(&mut rig, AdvanceDeletion(device(1)));
        assert_eq!(has_key(&rig, 2), listed == 2);
    }

    let users =
        query::device_users(rig.store(), device(3), &[], &[], at(rig.now)).unwrap().unwrap();
    assert!(users[0].entry.is_removed);
    assert!(
        query::device_restrictions(rig.store(), device(3))
            .unwrap()
            .groups
            .contains(&group_name("lab"))
    );
}

#[test]
fn a_deletion_ends_no_restriction_of_an_imported_key_of_another_record() {
    let import = DeviceId::of_name("pc-1");
    for (host_name, reported, is_withdrawn) in
        [("pc-1", 2, false), ("pc-1", 2, true), ("b", 9, false), ("b", 9, true)]
    {
        let mut rig = rig_with_keys();
        rig.accept(operator(ROOT), CommandBody::ImportKeys(vec![imported(import, 9, 1)]));

        let reports = [(host_name, reported)].into_iter().chain(is_withdrawn.then_some(("c", 2)));
        for (host_name, key_number) in reports {
            let recovery_keys = [protector(key_number)].into();
            let disk =
                VolumeCompliance { recovery_keys, ..compliance(1, EncryptionState::Encrypted) };
            let report =
                ReportCompliance { host_name: name(host_name), ..report_of(1, vec![disk]) };
            rig.accept(agent(1), CommandBody::ReportCompliance(report));
        }

        rig.accept(operator(ROOT), mark(1, Transition::Retire));
        assert_eq!(rig.fork().accept(operator(ROOT), delete(1)), CHANGED);

        rig.accept(operator(ROOT), mark(1, Transition::MarkLost));
        assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionInherited(import));

        rig.enact(CommandBody::MergeDevice { old: import, new: device(1), automatic: false });
        rig.accept(operator(ROOT), mark(1, Transition::Retire));
        assert_eq!(rig.accept(operator(ROOT), delete(1)), CHANGED);
    }
}

#[test]
fn more_than_1000_links_prevent_a_deletion_until_a_volume_is_declared_as_cloned() {
    let mut rig = rig_with_keys();
    let report = |rig: &mut Rig, number, count: u8| {
        let disks = (100..100 + count).map(|v| compliance(v, EncryptionState::Encrypted));
        rig.accept(
            agent(number),
            CommandBody::ReportCompliance(report_of(number, disks.collect())),
        );
    };

    (10..=30).for_each(|number| report(&mut rig, number, 50));
    rig.accept(operator(ROOT), mark(10, Transition::Retire));
    assert_eq!(rig.fork().accept(operator(ROOT), delete(10)), CHANGED);

    report(&mut rig, 31, 1);
    assert_eq!(rig.refuse(operator(ROOT), delete(10)), Rejection::DeletionTooManyLinks);

    rig.enact(CommandBody::EndInheritance { volume: volume(100), device: None });
    assert_eq!(rig.accept(operator(ROOT), delete(10)), CHANGED);
}

/// Returns the report of a device that has key 2 on this volume.
fn report_with_key(device: DeviceId, volume: VolumeId) -> (Actor, CommandBody) {
    let recovery_keys = [protector(2)].into();
    let disk =
        VolumeCompliance { volume, recovery_keys, ..compliance(1, EncryptionState::Encrypted) };
    // A retirement reads all records of the device's name, so a shared name would slow the test.
    let host_name = name(&format!("pc-{device}"));
    let report = ReportCompliance { device, host_name, ..report_of(3, vec![disk]) };
    (Actor::Agent(device), CommandBody::ReportCompliance(report))
}

#[test]
fn more_than_1000_claims_to_a_key_prevent_a_deletion_unless_its_volume_is_cloned() {
    let mut rig = rig_with_keys();
    let claim = |n: u128| {
        let id = uuid::Uuid::from_u128(n);
        let device = DeviceId::new(id);
        let transition = Transition::Retire;
        let retire = StateChange { device, transition, reason: name("x") };
        let volume = if n == 1 { volume(1) } else { VolumeId::new(id) };
        [report_with_key(device, volume), (operator(ROOT), CommandBody::ChangeDeviceState(retire))]
    };

    assert!(rig.batch((1..=1000).flat_map(claim)).iter().all(Result::is_ok));
    rig.accept(operator(ROOT), mark(1, Transition::Retire));
    assert_eq!(rig.fork().accept(operator(ROOT), delete(1)), CHANGED);

    rig.batch(claim(1001));
    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionTooManyLinks);

    rig.enact(CommandBody::EndInheritance { volume: volume(1), device: None });
    assert_eq!(rig.fork().accept(operator(ROOT), delete(1)), CHANGED);

    rig.batch([report_with_key(device(3), volume(3))]);
    assert_eq!(rig.refuse(operator(ROOT), delete(1)), Rejection::DeletionKeyInUse(device(3)));
}

#[test]
fn a_key_that_a_person_adds_voids_a_proposed_deletion() {
    let import = |d| CommandBody::ImportKeys(vec![imported(device(d), 9, 9)]);
    for body in [import(1), import(2), CommandBody::Escrow(escrow_of(1, 9, 9, 0, 9))] {
        let mut rig = rig_with_keys();
        merge(&mut rig, 1, 2);
        rig.accept(operator(ROOT), mark(2, Transition::Retire));
        rig.enter_two_person_mode();
        let id = held(&mut rig, delete(2)).id;

        rig.accept(operator(MIA), body.clone());
        assert_eq!(rig.refuse(operator(RUTH), ApproveChange(id)), Rejection::UnknownChange(id));

        // A repetition adds no key.
        rig.accept(operator(ROOT), mark(2, Transition::Retire));
        let id = held(&mut rig, delete(2)).id;
        rig.accept(operator(MIA), body);
        assert_eq!(rig.accept(operator(RUTH), ApproveChange(id)), CHANGED);
    }
}

#[test]
fn an_escrow_cancels_a_deletion_and_an_import_without_keys_does_not() {
    let mut rig = rig_with_keys();
    schedule(&mut rig, 1);

    rig.accept(operator(MIA), CommandBody::ImportKeys(Vec::new()));
    assert!(is_scheduled(&rig, 1));

    rig.escrow(escrow_of(1, 9, 99, 0, 1));
    assert!(!is_scheduled(&rig, 1));
}

fn is_retired(rig: &Rig, id: DeviceId) -> bool {
    query::device(rig.store(), id).unwrap().unwrap().retired.is_some()
}

/// Returns the ways in which the retired device 1 can get a key.
fn late_keys() -> [(Actor, CommandBody); 3] {
    let dated_long_ago =
        ImportedKey { created: Timestamp::from_millis(1), ..imported(device(1), 9, 9) };
    let merge = CommandBody::MergeDevice { old: device(2), new: device(1), automatic: false };
    [
        (operator(MIA), CommandBody::ImportKeys(vec![dated_long_ago])),
        (operator(MIA), CommandBody::Escrow(escrow_of(1, 9, 9, 0, 9))),
        (operator(ROOT), merge),
    ]
}

fn with_retired_devices(version: StateVersion) -> Rig {
    let mut rig = Rig::ready().fork_as(version);
    rig.accept(operator(ROOT), grant(MIA, Role::DataMigration));
    for number in [1, 2, 3] {
        rig.escrow(escrow_of(number, number, number, 0, 1));
    }
    let earlier = imported(device(3), 8, 8);
    rig.accept(operator(MIA), CommandBody::ImportKeys(vec![earlier]));

    rig.now += DAY_MS;
    for number in [1, 3] {
        rig.accept(operator(ROOT), mark(number, Transition::Retire));
    }
    rig.now += DAY_MS;
    rig
}

#[test]
fn a_new_key_ends_a_retirement_even_of_a_lost_device() {
    for (actor, command) in late_keys() {
        let mut rig = with_retired_devices(StateVersion::NEWEST);
        rig.accept(operator(ROOT), mark(1, Transition::MarkLost));

        rig.accept(actor, command);

        assert_eq!([1, 3].map(|number| is_retired(&rig, device(number))), [false, true]);
    }
}

#[test]
fn an_upgrade_cancels_only_the_deletions_that_would_remove_a_key_from_after_the_retirement() {
    for (actor, command) in late_keys() {
        let mut rig = with_retired_devices(StateVersion::THIRD);
        rig.accept(actor, command);
        for number in [1, 3] {
            rig.enact(delete(number));
        }

        let mut rig = rig.upgraded();
        wait(&mut rig, 30);
        for number in [1, 3] {
            step(&mut rig, AdvanceDeletion(device(number)));
        }

        assert!(has_key(&rig, 1) && !is_scheduled(&rig, 1));
        assert!(!has_key(&rig, 3));
    }
}
