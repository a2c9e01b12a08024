//! Tests of who the users of an imported key are, and of the inventory that keeps them current.

use holdfast_core::domain::*;

use super::imported_keys::{
    assign, gets, import, key_of, mark, plan, propose, record, remove, report_key, row,
};
use crate::query::AssignmentProblem;
use crate::testing::*;
use crate::*;

const JOB: &str = "inventory-job";

fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(JOB, Role::Inventory));
    rig
}

/// Lets two days pass, and returns a key of `pc-1` that is created then.
fn later_key(rig: &mut Rig, key_number: u8, volume_number: u8) -> ImportedKey {
    rig.now += 2 * DAY_MS;
    ImportedKey { created: at(rig.now), ..key_of(1, key_number, volume_number) }
}

fn add_key(rig: &mut Rig, key_number: u8, volume_number: u8) {
    let key = later_key(rig, key_number, volume_number);
    import(rig, vec![key]);
}

fn listing(users: Vec<Account>, exported_at: Option<Timestamp>) -> CommandBody {
    let computers = vec![ListedComputer { device: record(1), users }];
    CommandBody::SyncInventory(InventorySync { computers, exported_at, is_last: true })
}

fn sync_as_of(rig: &mut Rig, users: &[&str], exported_at: Option<Timestamp>) {
    let users = users.iter().map(|name| user(name).into()).collect();
    rig.accept(operator(JOB), listing(users, exported_at));
}

fn sync(rig: &mut Rig, users: &[&str]) {
    sync_as_of(rig, users, Some(at(rig.now)));
}

/// Returns what is proposed for each waiting user.
fn waiting(rig: &Rig) -> Vec<Result<Vec<ProtectorId>, AssignmentProblem>> {
    let computers = query::waiting_computers(rig.store(), None, 9).unwrap();
    assert_eq!(computers.len(), query::waiting_count(rig.store()).unwrap());
    computers.into_iter().flat_map(|computer| computer.users).map(|user| user.proposal).collect()
}

fn confirm(rig: &mut Rig, account: &str, key_number: u8) {
    rig.enact(CommandBody::AssignKeys(vec![row(1, account, key_number)]));
}

/// Returns a state in which the inventory lists Ann, who has key 1 of volume 1.
fn with_ann() -> Rig {
    let mut rig = rig();
    add_key(&mut rig, 1, 1);
    sync(&mut rig, &["ann"]);
    assert!(!gets(&rig, "ann", 1));
    assert_eq!(waiting(&rig), [Ok(vec![protector(1)])]);

    confirm(&mut rig, "ann", 1);
    assert!(gets(&rig, "ann", 1) && waiting(&rig).is_empty());
    rig
}

fn summary(rig: &Rig, key_number: u8) -> KeySummary {
    query::key(rig.store(), protector(key_number), KeyVersion::IMPORTED).unwrap().unwrap().summary
}

fn record_users(rig: &Rig) -> Vec<User> {
    query::device(rig.store(), record(1)).unwrap().unwrap().users
}

fn mailed(rig: &Rig, key_number: u8) -> Vec<User> {
    let notified = query::users_to_notify(rig.store(), protector(key_number), KeyVersion::IMPORTED);
    let query::UsersToNotify { own, others, .. } = notified.unwrap();
    own.into_iter().chain(others.into_iter().flat_map(|holder| holder.users)).collect()
}

#[test]
fn user_gets_a_newer_key_only_from_an_inventory_that_was_exported_after_it() {
    let mut rig = with_ann();
    let before = at(rig.now);
    add_key(&mut rig, 2, 1);

    sync_as_of(&mut rig, &["ann"], Some(before));
    assert!(!gets(&rig, "ann", 2) && waiting(&rig).is_empty());
    sync_as_of(&mut rig, &["ann"], None);
    assert!(!gets(&rig, "ann", 2));
    assert_eq!(waiting(&rig), [Ok(vec![protector(2)])]);

    sync(&mut rig, &["ann"]);
    assert!(gets(&rig, "ann", 2) && waiting(&rig).is_empty());

    sync_as_of(&mut rig, &["bob"], Some(before));
    assert!(gets(&rig, "ann", 2), "an older inventory changes nothing");
}

#[test]
fn scan_of_the_listed_devices_stops_at_its_limit_and_continues() {
    let mut rig = with_ann();
    import(&mut rig, vec![key_of(2, 2, 2), key_of(3, 3, 3)]);

    let (mut listed, mut after, mut pages) = (Vec::new(), None, 0);
    while pages == 0 || after.is_some() {
        let (devices, last_scanned) = query::inventory_devices(rig.store(), after, 9, 1).unwrap();
        listed.extend(devices.iter().map(|device| device.id));
        (after, pages) = (last_scanned, pages + 1);
    }
    let stored = rig.store().scan(Table::DeviceClaims, b"", b"", 9).unwrap();
    assert_eq!((listed, pages), (vec![record(1)], stored.len() + 1));
}

#[test]
fn years_of_rotations_and_handovers_stay_within_the_limits() {
    let mut rig = with_ann();
    for key_number in 2..=40 {
        add_key(&mut rig, key_number, 1);
        sync(&mut rig, &["ann"]);
    }
    let keys: Vec<_> = (1..=40).filter(|number| gets(&rig, "ann", *number)).collect();
    assert_eq!(keys, [38, 39, 40]);

    for owner in (0..40).map(|number| format!("user{number}")) {
        sync(&mut rig, &[&owner]);
        confirm(&mut rig, &owner, 40);
        assert!(gets(&rig, &owner, 40), "{owner}");
    }
}

#[test]
fn handover_ends_the_former_users_keys_and_gives_none_without_a_confirmation() {
    let mut rig = with_ann();
    add_key(&mut rig, 2, 1);
    sync(&mut rig, &["bob"]);
    assert!([1, 2].iter().all(|key| !gets(&rig, "ann", *key) && !gets(&rig, "bob", *key)));
    assert!(summary(&rig, 2).users.is_empty() && summary(&rig, 2).has_other_users);
    assert_eq!((mailed(&rig, 1), mailed(&rig, 2)), (vec![user("ann")], Vec::new()));

    confirm(&mut rig, "ann", 2);
    assert!(!gets(&rig, "ann", 2), "an old plan does not undo the handover");

    assert_eq!(waiting(&rig), [Ok(vec![protector(2), protector(1)])]);
    confirm(&mut rig, "bob", 2);
    assert_eq!(
        (summary(&rig, 1).users, record_users(&rig)),
        (vec![user("bob")], vec![user("bob")])
    );
    assert!(waiting(&rig).is_empty(), "key 1 was left out on purpose");

    sync(&mut rig, &["ann"]);
    assert_eq!(waiting(&rig), [Err(AssignmentProblem::FormerUser)]);
}

#[test]
fn late_approval_gives_no_key_to_a_user_whom_the_inventory_has_replaced_or_dropped() {
    for successors in [vec![user("bob").into()], Vec::new(), vec![account("ann", "S-1-5-21-2")]] {
        let mut rig = rig();
        add_key(&mut rig, 1, 1);
        rig.enter_two_person_mode();
        sync(&mut rig, &["ann"]);

        let proposal = propose(&mut rig, confirmation("ann", "S-1-5-21-1"));
        rig.accept(operator(JOB), listing(successors.clone(), None));
        rig.accept(operator(RUTH), CommandBody::ApproveChange(proposal));
        assert!(!gets(&rig, "ann", 1), "{successors:?}");
    }
}

#[test]
fn lost_computer_keeps_its_user_until_it_is_found() {
    for (listed, keeps_key) in [(&[][..], false), (&["bob"], false), (&["ann"], true)] {
        let mut rig = with_ann();
        rig.enact(mark(record(1), Transition::MarkLost));
        sync(&mut rig, listed);
        assert_eq!(record_users(&rig), [user("ann")], "{listed:?}");
        assert!(waiting(&rig).is_empty());

        rig.enact(mark(record(1), Transition::MarkFound));
        assert_eq!((gets(&rig, "ann", 1), gets(&rig, "bob", 1)), (keeps_key, false));
        assert_eq!(record_users(&rig).is_empty(), !keeps_key);

        let records = query::audit_records(rig.store(), 1, u64::MAX, 99).unwrap();
        let is_audited = records.iter().any(|record| record.action == AuditAction::UserRemove);
        assert_eq!(is_audited, !keeps_key);
    }
}

#[test]
fn evidence_names_the_users_who_lost_a_key_before_the_computer_was_marked() {
    let users = |rig: &Rig| {
        let evidence = query::device_evidence(rig.store(), record(1)).unwrap().unwrap();
        let [key] = evidence.stored_keys.try_into().unwrap();
        (key.users, key.former_users)
    };
    let mut removed = rig();
    import(&mut removed, vec![ImportedKey { user: Some(user("ann")), ..key_of(1, 1, 1) }]);
    sync(&mut removed, &["ann"]);
    confirm(&mut removed, "ann", 1);
    assert_eq!(users(&removed), (vec![user("ann")], Vec::new()));

    let mut dropped = removed.fork();
    sync(&mut dropped, &[]);
    removed.enact(remove(record(1), "ann"));
    for mut rig in [dropped, removed] {
        rig.enact(mark(record(1), Transition::MarkLost));
        assert_eq!(users(&rig), (Vec::new(), vec![user("ann")]));
    }
}

#[test]
fn evidence_states_an_imported_user_as_former_after_a_removal_from_another_holder() {
    let mut rig = rig();
    import(&mut rig, vec![ImportedKey { user: Some(user("ann")), ..key_of(1, 1, 1) }]);
    report_key(&mut rig, 7, 1);
    rig.enact(remove(device(7), "ann"));

    let evidence = query::device_evidence(rig.store(), record(1)).unwrap().unwrap();
    let [key] = evidence.stored_keys.try_into().unwrap();
    assert_eq!((key.users, key.former_users), (Vec::new(), vec![user("ann")]));
}

#[test]
fn no_row_changes_the_users_of_a_lost_computer() {
    let mut rig = rig();
    add_key(&mut rig, 1, 1);
    confirm(&mut rig, "ann", 1);
    rig.enact(mark(record(1), Transition::MarkLost));

    let held_back = plan(&rig, "pc-1", "bob");
    assert_eq!((held_back.keys, held_back.former_users), (Vec::new(), Vec::new()));

    confirm(&mut rig, "bob", 1);
    rig.enact(mark(record(1), Transition::MarkFound));
    assert!(gets(&rig, "ann", 1) && !gets(&rig, "bob", 1));
}

#[test]
fn undated_key_is_not_taken_for_the_newest_installation() {
    use VolumeKind::{FixedData, OperatingSystem};
    let doubt = Some(AssignmentProblem::SeveralVolumes);

    // Each key is imported two days after the one before. The flag is set if it has a date.
    for (keys, problem) in [
        ([(OperatingSystem, true), (OperatingSystem, false)], doubt),
        ([(OperatingSystem, false), (OperatingSystem, false)], doubt),
        ([(OperatingSystem, true), (FixedData, false)], doubt),
        ([(OperatingSystem, false), (FixedData, false)], None),
        ([(OperatingSystem, false), (OperatingSystem, true)], None),
    ] {
        let mut rig = rig();
        for (number, (volume_kind, is_dated)) in (1..).zip(keys) {
            let key = later_key(&mut rig, number, number);
            let created = if is_dated { key.created } else { at(0) };
            import(&mut rig, vec![ImportedKey { volume_kind, created, ..key }]);
        }
        assert_eq!(plan(&rig, "pc-1", "ann").problem, problem, "{keys:?}");

        sync(&mut rig, &["ann"]);
        assert_eq!(waiting(&rig)[0].clone().err(), problem, "{keys:?}");
    }
}

#[test]
fn key_of_a_new_volume_is_never_proposed_to_the_former_user() {
    let mut rig = with_ann();
    add_key(&mut rig, 2, 2);
    sync(&mut rig, &["ann"]);
    assert!(!gets(&rig, "ann", 2));
    assert_eq!(waiting(&rig), [Err(AssignmentProblem::FormerUser)]);

    sync(&mut rig, &["bob"]);
    assert_eq!(waiting(&rig), [Ok(vec![protector(2)])]);

    add_key(&mut rig, 3, 3);
    assert_eq!(waiting(&rig), [Err(AssignmentProblem::NewerKey)]);
}

#[test]
fn drive_letter_and_moved_key_continue_no_assignment() {
    let letter = Some(VolumeId::new(DeviceId::of_name("pc-1/C:").uuid()));
    let mut lettered = rig();
    for key_number in [1, 2] {
        let key = ImportedKey { source_volume: letter, ..later_key(&mut lettered, key_number, 0) };
        import(&mut lettered, vec![key]);
        sync(&mut lettered, &["ann"]);
        confirm(&mut lettered, "ann", 1);
    }
    assert!(!gets(&lettered, "ann", 2));

    let mut moved = with_ann();
    let forged = later_key(&mut moved, 2, 1);
    import(&mut moved, vec![key_of(2, 2, 2)]);
    let keys = vec![forged.amendment(protector(2), record(2))];
    moved.enact(CommandBody::AmendImports { keys, correct: true });
    sync(&mut moved, &["ann"]);
    assert_eq!(summary(&moved, 2).device, record(1));
    assert!(!gets(&moved, "ann", 2));
}

#[test]
fn system_and_data_drive_are_proposed_together_without_earlier_and_removable_drives() {
    let mut rig = rig();
    add_key(&mut rig, 1, 1);
    let system = later_key(&mut rig, 2, 2);
    let created = system.created;
    let unknown_kind = ImportedKey { created, ..key_of(1, 3, 3) };
    let data = ImportedKey { volume_kind: VolumeKind::FixedData, ..later_key(&mut rig, 4, 4) };
    let stick = ImportedKey { volume_kind: VolumeKind::RemovableData, ..later_key(&mut rig, 5, 5) };
    import(&mut rig, vec![system, unknown_kind, data, stick]);

    let plan = plan(&rig, "pc-1", "ann");
    assert_eq!(plan.keys, [4, 2, 3].map(protector));
    assert_eq!(plan.other_keys, [5, 1].map(protector));
}

#[test]
fn job_can_only_state_users_and_a_second_user_needs_a_decision() {
    let mut rig = with_ann();
    let refusal = rig.refuse(operator(JOB), CommandBody::AssignKeys(vec![row(1, "eve", 1)]));
    assert!(matches!(refusal, Rejection::NotGranted { .. }));
    assert!(matches!(
        rig.refuse(operator(MIA), listing(vec![], None)),
        Rejection::NotGranted { .. }
    ));

    sync(&mut rig, &["ann", "eve"]);
    assert!(gets(&rig, "ann", 1) && !gets(&rig, "eve", 1));
    assert_eq!(waiting(&rig), [Err(AssignmentProblem::SeveralUsers)]);
    assert_eq!((summary(&rig, 1).users, mailed(&rig, 1)), (vec![user("ann")], vec![user("ann")]));

    let users = |count| vec![user("eve").into(); count];
    rig.accept(operator(JOB), listing(users(limits::MAX_INVENTORY_USERS), None));
    rig.assert_undecodable(operator(JOB), listing(users(limits::MAX_INVENTORY_USERS + 1), None));
}

#[test]
fn inventory_does_not_undo_a_removal() {
    let mut rig = with_ann();
    rig.enact(remove(record(1), "ann"));
    add_key(&mut rig, 2, 1);
    sync(&mut rig, &["ann"]);
    assert!(!gets(&rig, "ann", 1) && !gets(&rig, "ann", 2) && waiting(&rig).is_empty());
}

#[test]
fn assignment_replaces_the_imported_user_only_for_its_volume_and_only_while_it_lasts() {
    for version in [StateVersion::THIRD, StateVersion::NEWEST] {
        let mut rig = Rig::ready().fork_as(version);
        let owned = |number| ImportedKey { user: Some(user("olga")), ..key_of(1, number, number) };
        import(&mut rig, vec![owned(1), owned(2)]);
        rig.enact(assign(record(1), "ann", 2));

        let mut rig = rig.upgraded();
        assert_eq!([1, 2].map(|key| summary(&rig, key).users), [[user("olga")], [user("ann")]]);
        assert_eq!(record_users(&rig), [user("ann"), user("olga")]);

        rig.enact(remove(record(1), "ann"));
        assert_eq!(
            (summary(&rig, 2).users, record_users(&rig)),
            (vec![user("olga")], vec![user("olga")])
        );

        rig.enact(remove(record(1), "olga"));
        assert!(summary(&rig, 2).users.is_empty() && summary(&rig, 2).has_other_users);
    }
}

fn account(account: &str, sid: &str) -> Account {
    Account { user: user(account), sid: name(sid) }
}

/// Returns the command that gives key 1 to an account.
fn confirmation(account: &str, sid: &str) -> CommandBody {
    CommandBody::AssignKeys(vec![KeyAssignment { sid: name(sid), ..row(1, account, 1) }])
}

fn keys_of_login(rig: &Rig, account: &str, sid: &str) -> usize {
    query::self_service_keys(rig.store(), &[user(account)], &[], &[], Some(sid)).unwrap().len()
}

#[test]
fn sid_decides_for_a_renamed_and_for_a_recreated_account() {
    let mut rig = rig();
    add_key(&mut rig, 1, 1);
    rig.enact(confirmation("ann", "S-1-5-21-1"));
    assert_eq!(keys_of_login(&rig, "ann", "S-1-5-21-2"), 0);
    assert_eq!(keys_of_login(&rig, "anna", "S-1-5-21-1"), 1);

    let mut renamed = rig.fork();
    renamed.accept(operator(JOB), listing(vec![account("anna", "S-1-5-21-1")], None));
    assert_eq!(summary(&renamed, 1).users, [user("anna")]);

    rig.accept(operator(JOB), listing(vec![account("ann", "S-1-5-21-2")], None));
    assert_eq!(keys_of_login(&rig, "ann", "S-1-5-21-1"), 0);
    assert_eq!(waiting(&rig), [Err(AssignmentProblem::EarlierAccount)]);

    rig.enact(confirmation("ann", "S-1-5-21-2"));
    assert_eq!(["S-1-5-21-1", "S-1-5-21-2"].map(|sid| keys_of_login(&rig, "ann", sid)), [0, 1]);
}

#[test]
fn renaming_an_account_does_not_undo_its_removal_from_any_holder() {
    const SID: &str = "S-1-5-21-1";
    let resolved = UserChange { device: record(1), user: user("ann"), sid: name(SID), key: None };

    // The SID is known from the assignment, or is looked up only after the removal.
    for (holder, sid) in [(record(1), SID), (device(7), SID), (record(1), ""), (device(7), "")] {
        let mut rig = rig();
        add_key(&mut rig, 1, 1);
        rig.enact(confirmation("ann", sid));
        report_key(&mut rig, 7, 1);
        rig.enact(remove(holder, "ann"));
        rig.accept(node(1), CommandBody::ResolveUsers { users: vec![resolved.clone()] });

        rig.accept(operator(JOB), listing(vec![account("anna", SID)], None));
        assert!(waiting(&rig).is_empty(), "{holder} {sid}");
        rig.enact(confirmation("anna", SID));
        assert_eq!(keys_of_login(&rig, "anna", SID), 0, "{holder} {sid}");

        let undo = UserChange { user: user("anna"), key: Some(protector(1)), ..resolved.clone() };
        rig.enact(CommandBody::AssignUser(undo));
        assert_eq!(keys_of_login(&rig, "anna", SID), 1, "{holder} {sid}");
    }
}

#[test]
fn removal_by_a_new_name_holds_although_the_directory_gave_no_sid() {
    const SID: &str = "S-1-5-21-1";
    let mut rig = rig();
    add_key(&mut rig, 1, 1);
    rig.enact(confirmation("ann", SID));
    rig.enact(remove(record(1), "bob"));
    assert_eq!(keys_of_login(&rig, "anna", SID), 1);

    rig.enact(remove(record(1), "anna"));
    assert_eq!(keys_of_login(&rig, "anna", SID), 0);

    let key = Some(protector(1));
    let undo = UserChange { device: record(1), user: user("anna"), sid: name(SID), key };
    rig.enact(CommandBody::AssignUser(undo));
    assert_eq!(keys_of_login(&rig, "anna", SID), 1);
}

#[test]
fn only_a_node_resolves_an_assigned_name_and_only_once() {
    for (sid, keys) in [("S-1-5-21-1", 1), (Account::NOBODY, 0)] {
        let mut rig = with_ann();
        let assigned_at = rig.last_audit().time;
        add_key(&mut rig, 2, 2);
        let unresolved =
            query::UnresolvedUser { device: record(1), user: user("ann"), assigned_at };
        assert_eq!(query::unresolved_users(rig.store()).unwrap(), [unresolved]);

        let resolve = |sid| CommandBody::ResolveUsers {
            users: vec![UserChange {
                device: record(1),
                user: user("ann"),
                sid: name(sid),
                key: None,
            }],
        };
        rig.refuse(operator(ROOT), resolve(sid));
        rig.accept(node(1), resolve(sid));
        rig.accept(node(1), resolve("S-1-5-21-2"));

        assert_eq!(
            ["S-1-5-21-1", "S-1-5-21-2"].map(|sid| keys_of_login(&rig, "ann", sid)),
            [keys, 0]
        );
        assert_eq!(query::unresolved_users(rig.store()).unwrap(), []);
    }
}

#[test]
fn erasure_covers_a_user_who_is_only_listed() {
    let mut rig = rig();
    add_key(&mut rig, 1, 1);
    sync(&mut rig, &["ann"]);

    let person = DataSubject::new(user("ann"), [].into());
    rig.enact(CommandBody::EraseUser(EraseUser { person, reason: name("has left") }));
    rig.accept(node(1), CommandBody::ContinueErasure { feeds: [].into() });
    assert!(waiting(&rig).is_empty());
}
