//! Tests of grants that are limited to device groups: what they cover, and that their holders learn
//! nothing about other devices.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

/// A help-desk operator for Berlin, who must name the user.
const BEA: &str = "bea";

/// Returns a state machine in which device 1 is in Berlin and device 2 is not. Each has a key, and
/// the key ids start with the same digits.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), register(1, "berlin"));
    rig.accept(operator(ROOT), register(2, "munich"));
    rig.accept(operator(ROOT), grant_for(BEA, Role::HelpDesk, &["berlin"]));
    rig.escrow(escrow_of(1, 1, 2, 0, 1));
    rig.escrow(escrow_of(2, 1, 3, 0, 2));
    rig
}

fn found(rig: &mut Rig, query: FindQuery) -> Vec<ProtectorId> {
    match rig.accept(operator(BEA), CommandBody::FindKeys(query)) {
        Accepted::Found { keys, truncated: false, .. } => {
            keys.iter().map(|key| key.protector).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn disclosed(rig: &mut Rig, operator_name: &str, key_number: u8, named: Option<&str>) -> Outcome {
    rig.run(operator(operator_name), disclose_of(key_number, 0, named)).outcome
}

#[test]
fn key_outside_the_scope_is_rejected_and_audited_with_its_device() {
    let mut rig = rig();
    assert!(disclosed(&mut rig, BEA, 2, Some("eve")).is_ok());

    let refused = rig.refuse(operator(BEA), disclose_of(3, 0, Some("eve")));
    assert_eq!(refused, Rejection::OutsideGroups);

    let record = rig.last_audit();
    assert_eq!((record.action, record.device), (AuditAction::Disclose, Some(device(2))));
    assert_eq!(record.protector, Some(protector(3)));
    assert_eq!((record.user, record.ticket.as_str()), (Some(user("eve")), "INC-7"));
}

#[test]
fn out_of_scope_and_unknown_objects_give_the_same_error() {
    let mut rig = rig();
    let commands = [
        (disclose_of(3, 0, Some("eve")), disclose_of(9, 0, Some("eve"))),
        (
            CommandBody::FindKeys(FindQuery::Device(device(2))),
            CommandBody::FindKeys(FindQuery::Device(device(9))),
        ),
        (
            CommandBody::FindKeys(FindQuery::Volume(device(2), volume(1))),
            CommandBody::FindKeys(FindQuery::Volume(device(9), volume(1))),
        ),
    ];

    for (outside, nowhere) in commands {
        let first = rig.refuse(operator(BEA), outside);
        assert_eq!(first, Rejection::OutsideGroups);
        assert_eq!(rig.refuse(operator(BEA), nowhere), first);
    }

    // Within the group nothing is hidden.
    let unknown = CommandBody::FindKeys(FindQuery::Volume(device(1), volume(9)));
    assert_eq!(rig.refuse(operator(BEA), unknown), Rejection::UnknownVolume);

    rig.accept(operator(ROOT), register(7, "berlin"));
    let silent = FindQuery::Device(device(7));
    assert_eq!(found(&mut rig, silent), []);

    // The audit record for a key that does not exist names no device.
    rig.refuse(operator(BEA), disclose_of(9, 0, Some("eve")));
    assert_eq!(rig.last_audit().device, None);
}

#[test]
fn prefix_search_reveals_only_keys_in_scope() {
    let mut rig = rig();
    let digits = FindQuery::Prefix(protector(2).prefix());

    assert_eq!(found(&mut rig, digits.clone()), [protector(2)]);
    assert_eq!(rig.find(digits).0.len(), 2, "whoever is not limited finds both");
    assert!(found(&mut rig, FindQuery::Protector(protector(3))).is_empty());
    assert!(found(&mut rig, FindQuery::Protector(protector(9))).is_empty());
    assert_eq!(found(&mut rig, FindQuery::Device(device(1))), [protector(2)]);
}

#[test]
fn prefix_search_finds_keys_behind_many_out_of_scope_matches() {
    let mut rig = rig();
    // These keys sort before the wanted key, and are far more than one response holds.
    let expected = |n: u32| escrow_of(2, 2, 4, n, u8::try_from(n % 256).unwrap());
    for n in 0..300 {
        rig.escrow(expected(n));
    }

    rig.escrow(escrow_of(1, 2, 5, 0, 9));
    assert_eq!(found(&mut rig, FindQuery::Prefix(protector(4).prefix())), [protector(5)]);
}

#[test]
fn group_change_affects_access_to_keys_immediately() {
    let mut rig = rig();
    let first = rig.send(operator(BEA), 7, disclose_of(2, 0, Some("eve")));
    assert!(first.outcome.is_ok());

    rig.accept(operator(ROOT), remove_from_group(1, "berlin"));
    let again = rig.refuse_as(operator(BEA), 7, disclose_of(2, 0, Some("eve")));
    assert_eq!(again, Rejection::OutsideGroups, "not even an earlier answer is given again");

    rig.accept(operator(ROOT), add_to_group(2, "berlin"));
    assert!(disclosed(&mut rig, BEA, 3, Some("eve")).is_ok());
}

#[test]
fn enrolling_into_a_group_brings_the_keys_of_that_device_into_it() {
    let mut rig = rig();
    rig.accept(operator(ROOT), agent_ca(1, 0xca));
    rig.accept(operator(ROOT), issue_for(1, group("berlin", 2)));

    assert_eq!(disclosed(&mut rig, BEA, 3, Some("eve")), Err(Rejection::OutsideGroups));

    rig.accept(node(1), enrol_of(1, 9, 1, 0x11));
    assert_eq!(disclosed(&mut rig, BEA, 3, Some("eve")), Err(Rejection::OutsideGroups));

    let escrow = CommandBody::Escrow(escrow_of(9, 9, 9, 0, 9));
    rig.send_with(agent(9), crate::tests::enrolment::issued_certificate(0x11), 1, escrow)
        .outcome
        .unwrap();
    assert!(disclosed(&mut rig, BEA, 9, Some("eve")).is_ok());
}

#[test]
fn advanced_help_desk_for_a_group_need_not_name_the_user_there_and_must_elsewhere() {
    let mut rig = rig();
    rig.accept(operator(ROOT), grant_for(HUGO, Role::AdvancedHelpDesk, &["berlin"]));

    assert!(disclosed(&mut rig, HUGO, 2, None).is_ok());
    assert_eq!(rig.refuse(operator(HUGO), disclose_of(3, 0, None)), Rejection::UserRequired);
    assert!(disclosed(&mut rig, HUGO, 3, Some("eve")).is_ok());

    // An operator who has only limited grants does not learn from this error that a key exists
    // elsewhere.
    rig.accept(operator(ROOT), grant_for(BEA, Role::AdvancedHelpDesk, &["berlin"]));
    assert_eq!(rig.refuse(operator(BEA), disclose_of(3, 0, None)), Rejection::OutsideGroups);
}

#[test]
fn scopes_of_two_roles_are_combined() {
    let mut rig = rig();
    rig.accept(operator(ROOT), grant_for(BEA, Role::AdvancedHelpDesk, &["munich"]));

    assert!(disclosed(&mut rig, BEA, 2, Some("eve")).is_ok());
    assert!(disclosed(&mut rig, BEA, 3, None).is_ok());
    assert_eq!(rig.refuse(operator(BEA), disclose_of(2, 0, None)), Rejection::UserRequired);

    rig.escrow(escrow_of(3, 1, 6, 0, 3));
    let refused = rig.refuse(operator(BEA), disclose_of(6, 0, Some("eve")));
    assert_eq!(refused, Rejection::OutsideGroups);
}

#[test]
fn new_grant_replaces_the_scope_of_the_same_role() {
    let mut rig = rig();
    let changed = |rig: &mut Rig, body| rig.run(operator(ROOT), body).outcome;
    let granted =
        |rig: &Rig| query::granted(rig.store(), &operator(BEA), &LoginClaims::default()).unwrap();

    let same = grant_for(BEA, Role::HelpDesk, &["berlin"]);
    assert_eq!(changed(&mut rig, same), Ok(Accepted::Done { changed: false }));

    let other = grant_for(BEA, Role::HelpDesk, &["munich", "berlin"]);
    assert_eq!(changed(&mut rig, other), Ok(Accepted::Done { changed: true }));
    assert_eq!(
        rig.last_audit().details.to_string(),
        "role help desk of bea for devices of berlin, munich, previously for devices of berlin"
    );
    assert_eq!(granted(&rig).scope(Right::FindKeys), Some(reach(&["berlin", "munich"])));
    assert!(disclosed(&mut rig, BEA, 3, Some("eve")).is_ok());

    let unlimited = grant(BEA, Role::HelpDesk);
    assert_eq!(changed(&mut rig, unlimited), Ok(Accepted::Done { changed: true }));
    assert_eq!(
        rig.last_audit().details.to_string(),
        "role help desk of bea, previously for devices of berlin, munich"
    );
    assert_eq!(granted(&rig).scope(Right::FindKeys), Some(DeviceScope::ALL));

    rig.accept(operator(ROOT), revoke(BEA, Role::HelpDesk));
    assert_eq!(granted(&rig), Grants::default());
}

#[test]
fn the_longest_grant_is_audited_with_all_its_groups() {
    let mut rig = Rig::ready();
    let name = "o".repeat(limits::MAX_NAME_BYTES);
    let groups: Vec<_> = (0..limits::MAX_GRANT_GROUPS).map(|n| format!("{n:064}")).collect();
    let names: Vec<_> = groups.iter().map(String::as_str).collect();

    rig.accept(operator(ROOT), grant_for(&name, Role::AdvancedHelpDesk, &names));

    let detail = rig.last_audit().details.to_string();
    assert!(detail.ends_with(&format!(" for devices of {}", groups.join(", "))), "{detail}");
}

#[test]
fn scoped_grant_of_a_non_device_role_is_unreadable() {
    let grantee = BEA.parse().unwrap();
    let reach = reach(&["berlin"]);
    let grant =
        CommandBody::Grant { grantee, role: Role::Auditor, reach, name: Default::default() };

    Rig::ready().assert_undecodable(operator(ROOT), grant);
}
