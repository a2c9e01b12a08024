//! Tests of which commands the loosening rule delays and which it applies immediately.

use super::*;

const APPLIED: Accepted = Accepted::Done { changed: true };

/// Returns the summary of the pending change that a command becomes, and cancels that change.
fn summary(rig: &mut Rig, body: CommandBody) -> String {
    rig.machine.seed_groups(body.named_groups()).unwrap();
    let before = rig.store().records();
    let id = held(rig, ROOT, body);
    let change = query::pending_changes(rig.store(), id - 1, 1).unwrap().remove(0);
    let AuditRecord { action, details, .. } = rig.last_audit();
    assert_eq!((action, details.number(Detail::Change)), (AuditAction::ChangePropose, Some(id)));
    assert!(details.has(Detail::ProposedAction) && !details.has(Detail::Omitted), "{details}");
    rig.accept(operator(RUTH), CommandBody::CancelChange(id));
    let settings = |mut records: Vec<(Table, Record)>| {
        records.retain(|(table, _)| !matches!(table, Table::Audit | Table::Meta | Table::Requests));
        records
    };
    assert_eq!(settings(rig.store().records()), settings(before), "{}", change.summary);
    change.summary.to_string()
}

#[test]
fn one_administrator_cannot_pass_dual_control_even_after_removing_the_others() {
    let mut rig = rig_with_controls(with_dual_control);
    rig.accept(operator(ROOT), revoke(RUTH, Role::Administrator));
    rig.accept(operator(ROOT), remove_from_group(2, "vip"));
    rig.accept(operator(ROOT), set_policy(1, |_| {}));
    assert_eq!(rig.refuse(operator(ADA), disclose_of(4, 0, None)), Rejection::ApprovalRequired);
}

#[test]
fn an_administrator_cannot_make_a_second_identity_into_the_second_person() {
    let mut rig = rig_with_controls(with_dual_control);
    for role in [Role::HelpDesk, Role::AdvancedHelpDesk, Role::Administrator] {
        rig.accept(operator(ROOT), grant("puppet", role));
    }
    let number = requested(&mut rig, HUGO, 4);
    for body in [request_approval(4), decide_approval(number, true), propose_mass_recovery(60)] {
        let refused = rig.refuse(operator("puppet"), body);
        assert_eq!(refused, Rejection::GrantNotConfirmed(operator("puppet")));
    }
}

#[test]
fn a_policy_is_held_if_any_part_of_it_is_looser() {
    let mut rig = rig_with_controls(with_dual_control);
    type Edit = fn(&mut PolicyParts);
    let looser: [(Edit, &str); 5] = [
        (|parts| parts.dual_control = [group_name("board")].into(), "end dual control for vip"),
        (|parts| parts.requester_hour += 1, "raise quota requester-hour from 200 to 201"),
        (|parts| parts.requester_day += 1, "raise quota requester-day from 1000 to 1001"),
        (|parts| parts.cluster_hour += 1, "raise quota cluster-hour from 2000 to 2001"),
        (|parts| parts.approval_ms *= 2, "extend approvals from 60 to 120 min"),
    ];
    for (edit, expected) in looser {
        let policy = set_policy(1, |parts| {
            with_dual_control(parts);
            edit(parts);
        });
        assert_eq!(summary(&mut rig, policy), expected);
    }
    let stricter = set_policy(1, |parts| {
        parts.dual_control = [group_name("vip"), group_name("board")].into();
        (parts.requester_hour, parts.approval_ms) = (1, MINUTE);
    });
    assert_eq!(rig.accept(operator(ROOT), stricter), APPLIED);
    assert_eq!(rig.refuse(operator(ROOT), set_policy(1, |_| {})), Rejection::PolicyChanged(2));
}

#[test]
fn group_changes_are_held_for_devices_under_dual_control_only() {
    let mut rig = rig_with_controls(with_dual_control);
    let removal = format!("remove device {} from dual-control group vip", device(2));
    assert_eq!(summary(&mut rig, remove_from_group(2, "vip")), removal);
    let addition = format!("add dual-control device {} to group berlin", device(2));
    assert_eq!(summary(&mut rig, add_to_group(2, "berlin")), addition);
    let unchanged = Accepted::Done { changed: false };
    assert_eq!(rig.accept(operator(ROOT), remove_from_group(1, "vip")), unchanged);
    assert_eq!(rig.accept(operator(ROOT), add_to_group(2, "vip")), APPLIED);
    for body in [add_to_group(1, "berlin"), add_to_group(1, "vip"), remove_from_group(1, "berlin")]
    {
        assert_eq!(rig.accept(operator(ROOT), body), APPLIED);
    }
}

#[test]
fn a_merge_is_held_if_it_adds_a_device_under_dual_control_to_a_group() {
    let mut rig = rig_with_controls(with_dual_control);
    let imported = DeviceId::of_name("pc-1");
    let key = crate::testing::imported(imported, 7, 7);
    rig.accept(operator(MIA), CommandBody::ImportKeys(vec![key]));
    let (device, group) = (device(2), group_name("berlin"));
    rig.accept(operator(ROOT), CommandBody::AddToGroup { device: imported, group: group.clone() });
    let merge = CommandBody::MergeDevice { old: imported, new: device, automatic: false };
    let expected = format!("add dual-control device {device} to the groups of {imported}");
    assert_eq!(summary(&mut rig, merge.clone()), expected);
    rig.accept(operator(ROOT), CommandBody::RemoveFromGroup { device: imported, group });
    assert_eq!(rig.accept(operator(ROOT), merge), APPLIED);
}

#[test]
fn lifting_a_denial_is_held_unless_it_is_of_a_device() {
    let mut rig = rig_with_controls(with_dual_control);
    let certificate = DenialSubject::Certificate(fingerprint(7)).to_string();
    for subject in ["operator/ada", "oidc/https://idp.example/realm#7", "node/9", &certificate] {
        assert_eq!(rig.accept(operator(ROOT), deny(subject)), APPLIED);
        assert_eq!(summary(&mut rig, allow(subject)), format!("lift the denial of {subject}"));
    }
    let laptop = agent(2).to_string();
    rig.accept(operator(ROOT), deny(&laptop));
    assert_eq!(rig.accept(operator(ROOT), allow(&laptop)), APPLIED);
}

#[test]
fn nothing_waits_without_dual_control_or_before_the_first_key() {
    let mut without = rig_with_controls(|parts| parts.requester_hour = 1);
    let mut first_day = Rig::ready();
    first_day.accept(operator(ROOT), set_policy(0, with_dual_control));
    for rig in [&mut without, &mut first_day] {
        for body in [
            grant("rita", Role::Administrator),
            add_to_group(3, "vip"),
            add_to_group(3, "berlin"),
            remove_from_group(3, "vip"),
            deny("operator/ada"),
            allow("operator/ada"),
            set_policy(1, |_| {}),
        ] {
            assert_eq!(rig.accept(operator(ROOT), body), APPLIED);
        }
    }
}

#[test]
fn the_longest_summaries_fit_a_pending_change_and_its_audit_record() {
    let groups: Vec<_> = (0..limits::MAX_DUAL_CONTROL_GROUPS).map(|n| format!("{n:064}")).collect();
    let mut rig = rig_with_controls(|parts| {
        parts.dual_control = groups.iter().map(|group| group_name(group)).collect();
        (parts.requester_hour, parts.requester_day, parts.cluster_hour) = (999, 9999, 9999);
        parts.approval_ms = 23 * HOUR;
    });
    let policy = set_policy(1, |parts| {
        (parts.requester_hour, parts.requester_day, parts.cluster_hour) = (1000, 10_000, 10_000);
        parts.approval_ms = 24 * HOUR;
    });
    let groups: Vec<_> = groups.iter().take(limits::MAX_GRANT_GROUPS).map(String::as_str).collect();
    let grant = grant_for(&"x".repeat(limits::MAX_NAME_BYTES), Role::AdvancedHelpDesk, &groups);
    let detail = format!("change {}: {}", u64::MAX, summary(&mut rig, policy));
    assert!((900..=limits::MAX_TEXT_BYTES).contains(&detail.len()), "{}", detail.len());
    rig.accept(operator(ROOT), grant);
    let summary = query::pending_changes(rig.store(), 0, 1).unwrap().remove(0).summary;
    assert!(summary.as_str().ends_with(groups[9]), "{summary}");
}

#[test]
fn inviter_can_immediately_allow_only_a_joined_servers_certificate() {
    let mut rig = rig_with_controls(with_dual_control);
    let subject = |n| DenialSubject::Certificate(fingerprint(n));
    let allow = |n| CommandBody::Allow { subject: subject(n) };
    let deny = |n| CommandBody::Deny { subject: subject(n), reason: name("stolen") };
    // A second administrator denies certificate 5 before its admission, and 6 after it.
    rig.accept(operator(RUTH), deny(5));
    for n in [4, 5, 6] {
        let (node, certificate) = (NodeId::new(4), fingerprint(n));
        rig.accept(operator(ROOT), CommandBody::AdmitNode { node, host: name("h"), certificate });
    }
    assert_eq!(rig.accept(operator(RUTH), deny(6)), APPLIED);
    assert_eq!(rig.machine.meta().denials, 3);
    summary(&mut rig, allow(4));
    rig.entry(membership(b"joined", &[1, 4]));
    summary(&mut rig, allow(5));
    summary(&mut rig, allow(6));
    let by_another = held(&mut rig, RUTH, allow(4));
    rig.accept(operator(ROOT), CommandBody::CancelChange(by_another));
    assert_eq!(rig.accept(operator(ROOT), allow(4)), APPLIED);
}
