//! Tests of device groups: who assigns them, membership through enrolment, and the group limit.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

const CHANGED: Outcome = Ok(Accepted::Done { changed: true });
const UNCHANGED: Outcome = Ok(Accepted::Done { changed: false });

fn groups(rig: &Rig, device_number: u8) -> Vec<String> {
    let groups = query::groups_of(rig.store(), device(device_number)).unwrap();
    groups.iter().map(ToString::to_string).collect()
}

/// Returns a state machine with an agent CA, group tokens and a device token.
fn enrolling() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 0xca));
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 9)));
    rig
}

#[test]
fn only_administrators_add_and_remove_devices_in_groups() {
    for body in [add_to_group(1, "vip"), remove_from_group(1, "berlin")] {
        let mut rig = Rig::ready();
        rig.accept(operator(ROOT), register(1, "berlin"));

        for actor in [operator(HUGO), operator(ADA), operator(ODO), agent(1), node(1)] {
            let refused = rig.refuse(actor, body.clone());
            assert!(matches!(refused, Rejection::NotGranted { .. }), "{refused:?}");
        }

        assert_eq!(rig.run(operator(ROOT), body).outcome, CHANGED);
    }
}

#[test]
fn registered_device_has_groups_before_its_first_contact() {
    let mut rig = Rig::ready();
    assert!(groups(&rig, 1).is_empty());

    assert_eq!(rig.run(operator(ROOT), register(1, "vip")).outcome, CHANGED);
    let record = rig.last_audit();
    assert_eq!((record.action, record.device), (AuditAction::DeviceRegister, Some(device(1))));
    assert_eq!(record.details.to_string(), "group vip");

    rig.accept(operator(ROOT), add_to_group(1, "berlin"));
    assert_eq!(groups(&rig, 1), ["berlin", "vip"]);
    assert_eq!(
        query::device(rig.store(), device(1)).unwrap().unwrap().state(),
        DeviceState::Unmanaged
    );

    assert_eq!(rig.run(operator(ROOT), remove_from_group(1, "vip")).outcome, CHANGED);
    assert_eq!(rig.last_audit().action, AuditAction::GroupRemove);
    assert_eq!(groups(&rig, 1), ["berlin"]);
    assert!(groups(&rig, 2).is_empty());

    // Removing the last group deletes the record.
    rig.accept(operator(ROOT), remove_from_group(1, "berlin"));
    assert_eq!(rig.store().scan(Table::DeviceGroups, &[], &[], 9).unwrap(), []);
}

#[test]
fn group_changes_are_idempotent_and_retries_get_the_first_response() {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    assert_eq!(rig.run(operator(ROOT), remove_from_group(1, "berlin")).outcome, UNCHANGED);

    assert_eq!(rig.send(operator(ROOT), 7, add_to_group(1, "berlin")).outcome, CHANGED);
    assert_eq!(rig.run(operator(ROOT), add_to_group(1, "berlin")).outcome, UNCHANGED);

    rig.accept(operator(ROOT), remove_from_group(1, "berlin"));
    assert_eq!(rig.send(operator(ROOT), 7, add_to_group(1, "berlin")).outcome, CHANGED);
    assert!(groups(&rig, 1).is_empty(), "a late retry does not undo what came after");

    let other = rig.refuse_as(operator(ROOT), 7, add_to_group(1, "munich"));
    assert_eq!(other, Rejection::RequestIdReused);
}

#[test]
fn a_device_that_enrols_with_a_token_for_a_group_is_in_it() {
    let mut rig = enrolling();
    rig.accept(node(1), enrol_of(1, 1, 1, 0x11));

    let begin = 1_700_000_000_000;
    rig.now = begin + 61 * 86_400_000;
    rig.accept(agent(1), renew_of(1, 2, 0x22, begin));

    assert_eq!(groups(&rig, 1), ["berlin"]);
}

#[test]
fn a_device_is_taken_out_of_the_group_that_it_enrolled_into() {
    let mut rig = enrolling();
    rig.accept(node(1), enrol_of(1, 1, 1, 0x11));
    rig.accept(operator(ROOT), add_to_group(1, "munich"));

    for group in ["munich", "berlin"] {
        assert_eq!(rig.run(operator(ROOT), remove_from_group(1, group)).outcome, CHANGED);
    }

    assert!(groups(&rig, 1).is_empty());
    let known = query::enrolment(rig.store(), device(1)).unwrap().unwrap();
    assert_eq!(known.token, Some(token_id(1)), "the rest of it stays");
}

#[test]
fn a_device_is_in_at_most_16_groups() {
    let mut rig = enrolling();
    rig.accept(node(1), enrol_of(1, 1, 1, 0x11));
    for n in 0..15 {
        rig.accept(operator(ROOT), add_to_group(1, &format!("g{n}")));
    }
    assert_eq!(groups(&rig, 1).len(), limits::MAX_DEVICE_GROUPS);

    let full = Rejection::TooManyGroups(16);
    assert_eq!(rig.refuse(operator(ROOT), add_to_group(1, "more")), full);
    assert_eq!(rig.refuse(operator(ROOT), register(1, "more")), full);

    // The device is already in this group.
    rig.accept(operator(ROOT), add_to_group(1, "berlin"));
    assert_eq!(groups(&rig, 1).len(), 16);

    rig.accept(operator(ROOT), remove_from_group(1, "g0"));
    rig.accept(operator(ROOT), add_to_group(1, "more"));
    assert_eq!(groups(&rig, 1).len(), 16);
}

#[test]
fn group_search_stops_at_the_scan_limit_and_returns_a_cursor() {
    let mut rig = Rig::ready();
    for device_number in 1..=9 {
        rig.escrow(escrow_of(device_number, 1, device_number, 0, device_number));
    }
    for device_number in [2, 3, 8] {
        rig.accept(operator(ROOT), add_to_group(device_number, "berlin"));
    }

    let berlin = group_name("berlin");
    let search = |after: Option<u8>, limit, most| {
        let in_berlin = |groups: &std::collections::BTreeSet<GroupName>| groups.contains(&berlin);
        let page =
            query::devices_in(rig.store(), after.map(device), limit, most, None, None, in_berlin);
        let query::ScannedDevices { devices, last_scanned } = page.unwrap();
        (devices.into_iter().map(|(device, _)| device.id).collect::<Vec<_>>(), last_scanned)
    };

    assert_eq!(search(None, 9, 100), (vec![device(2), device(3), device(8)], None));
    assert_eq!(search(None, 2, 100), (vec![device(2), device(3)], None));
    assert_eq!(search(None, 9, 5), (vec![device(2), device(3)], Some(device(5))));
    assert_eq!(search(Some(3), 9, 4), (vec![], Some(device(7))), "there may be more");
    assert_eq!(search(Some(5), 9, 4), (vec![device(8)], Some(device(9))));
    assert_eq!(search(Some(5), 9, 5), (vec![device(8)], None));
}

#[test]
fn a_device_is_found_by_its_host_name_whatever_its_case_and_without_its_domain() {
    let mut rig = Rig::ready();
    for (device_number, host_name) in
        [(1, "PC-123"), (2, "pc-123.corp.example"), (3, "pc-1234"), (4, "")]
    {
        let report = report_of(device_number, vec![]);
        let host_name = Text::name("host_name", host_name).unwrap();
        let report = ReportCompliance { host_name, ..report };
        rig.accept(agent(device_number), CommandBody::ReportCompliance(report));
    }

    let called = |name| {
        let page = query::devices_in(rig.store(), None, 9, 100, Some(&term(name)), None, |_| true);
        page.unwrap().devices.into_iter().map(|(device, _)| device.id).collect::<Vec<_>>()
    };

    assert_eq!(called("pc-123"), [device(1), device(2)]);
    assert_eq!(called("PC-123.corp.example"), [device(1), device(2)]);
    assert_eq!(called("PC-123.other.example"), [device(1)]);
    assert_eq!(called("PC-1234"), [device(3)]);
    assert!(called("pc").is_empty() && called("corp.example").is_empty());
}

#[test]
fn administrators_create_a_limited_number_of_groups_and_deletion_keeps_the_members() {
    let mut rig = Rig::ready();
    let create = |n: usize| CommandBody::CreateGroup(group_name(&format!("g{n}")));
    let delete = || CommandBody::DeleteGroup(group_name("g0"));

    for body in [create(0), delete()] {
        assert!(matches!(rig.refuse(operator(HUGO), body), Rejection::NotGranted { .. }));
    }

    let max = limits::MAX_CREATED_GROUPS;
    for n in 0..max {
        assert_eq!(rig.run(operator(ROOT), create(n)).outcome, CHANGED);
    }
    assert_eq!(rig.run(operator(ROOT), create(0)).outcome, UNCHANGED);
    assert_eq!(rig.refuse(operator(ROOT), create(max)), Rejection::TooManyCreatedGroups(max));

    rig.accept(operator(ROOT), register(1, "g0"));
    assert_eq!(rig.run(operator(ROOT), delete()).outcome, CHANGED);
    assert_eq!(rig.last_audit().action, AuditAction::GroupDelete);
    assert_eq!(query::created_groups(rig.store()).unwrap().len(), max - 1);
    assert_eq!(groups(&rig, 1), ["g0"]);
}

#[test]
fn every_command_refuses_a_group_that_was_not_created() {
    let mut rig = Rig::ready();
    rig.creates_groups = false;
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    let [known, mistyped] = ["finance", "Finance"].map(group_name);
    rig.accept(operator(ROOT), CommandBody::CreateGroup(known.clone()));
    let text = PolicyText::new("[groups.finance]\n[groups.Finance]".to_owned()).unwrap();

    for body in [
        add_to_group(1, "Finance"),
        remove_from_group(1, "Finance"),
        issue_for(1, group("Finance", 1)),
        grant_for("bea", Role::HelpDesk, &["finance", "Finance"]),
        set_policy(0, |parts| parts.dual_control = [mistyped.clone()].into()),
        CommandBody::SetCompliancePolicy(SetCompliancePolicy::new(0, text).unwrap()),
        crate::tests::cluster::settings::edit("self_service.without=finance,Finance"),
    ] {
        let unauthorised = rig.refuse(operator(HUGO), body.clone());
        assert!(matches!(unauthorised, Rejection::NotGranted { .. }), "{unauthorised}");
        assert_eq!(rig.refuse(operator(ROOT), body), Rejection::UnknownGroup(mistyped.clone()));
    }

    let similar = rig.refuse(operator(ROOT), CommandBody::CreateGroup(mistyped));
    assert_eq!(similar, Rejection::SimilarGroup(known));
    assert_eq!(rig.run(operator(ROOT), add_to_group(1, "finance")).outcome, CHANGED);
}

#[test]
fn applying_a_policy_does_not_parse_its_text() {
    let mut rig = Rig::ready();
    rig.creates_groups = false;
    let text = PolicyText::new("a syntax of a later library".to_owned()).unwrap();
    let set = SetCompliancePolicy { replaces: 0, text, groups: [group_name("lab")].into() };

    let refused = rig.refuse(operator(ROOT), CommandBody::SetCompliancePolicy(set));
    assert_eq!(refused, Rejection::UnknownGroup(group_name("lab")));
}

#[test]
fn deleting_a_group_again_changes_nothing() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), CommandBody::CreateGroup(group_name("lab")));

    for changed in [true, false] {
        let delete = CommandBody::DeleteGroup(group_name("lab"));
        assert_eq!(rig.accept(operator(ROOT), delete), Accepted::Done { changed });
    }
}
