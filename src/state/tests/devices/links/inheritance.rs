//! Tests that restrictions follow a disk, and that a claim gives and changes nothing else.

use super::*;

#[test]
fn dual_control_follows_the_disk_over_several_mainboards_from_the_first_escrow() {
    let mut rig = with_vip();
    rig.accept(operator(ROOT), register(2, "berlin"));

    let receipt = rig.escrow(escrow_of(2, 1, 2, 0, 2));
    assert_eq!(receipt.audit, rig.last_audit().head(), "the receipt names the escrow's record");

    // The second disk of device 2 is all that moves on to device 3.
    rig.escrow(escrow_of(2, 2, 3, 0, 3));
    rig.escrow(escrow_of(3, 2, 4, 0, 4));
    assert!((1..=4).all(|p| needs_approval(&mut rig, p)));
    assert_eq!(disclose(&mut rig, "bea", 1), Err(Rejection::OutsideGroups));
    assert_eq!(disclose(&mut rig, "bea", 4), Err(Rejection::OutsideGroups));

    assert_pending(&mut rig, add_to_group(3, "berlin"));
    let sources = query::restriction_sources(rig.store(), &record(&rig, 3)).unwrap().devices;
    let sources: Vec<_> =
        sources.iter().map(|source| (source.device.id, source.dual_control)).collect();
    assert_eq!(sources, [(device(1), true), (device(2), false)]);
}

#[test]
fn a_claim_to_a_volume_never_restricts_the_claimed_device() {
    let mut rig = with_vip();
    rig.escrow(escrow_of(2, 2, 2, 0, 2));

    report(&mut rig, 1, vec![disk(2, 9)]);
    rig.accept(operator(ROOT), mark(1, Transition::MarkLost));
    report(&mut rig, 2, vec![disk(2, 2)]);

    assert_eq!(restrictions(&rig, 2), query::Restrictions::default());
}

#[test]
fn a_mark_that_is_set_after_the_move_applies_within_the_same_batch() {
    let mut rig = Rig::ready();
    let escrow = |d| (agent(d), CommandBody::Escrow(escrow_of(d, 1, d, 0, d)));

    let outcomes = rig.batch([
        escrow(1),
        escrow(2),
        (operator(ROOT), mark(1, Transition::MarkLost)),
        (operator(ADA), disclose_of(2, 0, None)),
    ]);

    assert_eq!(outcomes[3], Err(Rejection::ApprovalRequired));
}

#[test]
fn a_lost_mark_keeps_only_its_date_when_it_follows_a_disk() {
    let mut rig = Rig::ready();
    for (device_number, volume_number) in [(1, 1), (2, 1), (3, 3), (4, 4)] {
        rig.escrow(escrow_of(device_number, volume_number, device_number, 0, device_number));
    }
    rig.accept(operator(ROOT), merge(2, 3));
    rig.accept(operator(ROOT), merge(1, 4));

    rig.accept(operator(ROOT), mark(1, Transition::MarkLost));

    let original = record(&rig, 1).lost.unwrap();
    let reason = name("this device reports a disk or the firmware UUID of a lost device");
    let inherited = Mark { by: "operator/withheld".parse().unwrap(), at: original.at, reason };
    let shown = [1, 2, 3, 4].map(|p| restrictions(&rig, p).lost.unwrap());
    assert_eq!(shown, [original.clone(), inherited.clone(), inherited, original]);
}

#[test]
fn exclusion_from_self_service_and_a_hold_follow_the_disk() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), register(1, "kiosk"));
    report(&mut rig, 1, vec![disk(1, 1)]);
    report(&mut rig, 2, vec![disk(1, 2)]);
    rig.escrow(escrow_of(2, 1, 2, 0, 2));

    let offered = |rig: &Rig, without: &[GroupName]| {
        query::self_service_keys(rig.store(), &[user("eve")], without, &[]).unwrap().len()
    };
    assert_eq!((offered(&rig, &[]), offered(&rig, &[group_name("kiosk")])), (1, 0));

    rig.accept(operator(ROOT), mark(1, Transition::PlaceHold));
    assert_eq!(offered(&rig, &[]), 0);
}

#[test]
fn a_removable_drive_restricts_only_its_own_keys_until_it_is_built_in() {
    let mut rig = with_vip();
    rig.escrow(escrow_of(2, 2, 2, 0, 2));
    rig.escrow(Escrow { volume_kind: VolumeKind::RemovableData, ..escrow_of(2, 1, 3, 0, 3) });

    assert_eq!([2, 3].map(|p| needs_approval(&mut rig, p)), [false, true]);
    assert_eq!(record(&rig, 1).volumes[0].moved_to, None);

    report(&mut rig, 2, vec![disk(1, 3)]);
    report(&mut rig, 2, vec![VolumeCompliance { kind: VolumeKind::RemovableData, ..disk(1, 3) }]);
    assert!(needs_approval(&mut rig, 2));
}

#[test]
fn the_old_record_is_not_compliant_until_it_reports_the_disk_again() {
    let mut rig = Rig::ready();
    let now = rig.now;
    let disk = |volume_number, key_number| VolumeCompliance {
        kind: VolumeKind::OperatingSystem,
        ..verified(volume_number, key_number, 1, now)
    };
    let is_compliant = |rig: &Rig, device_number| {
        let policy = CompliancePolicy::built_in();
        let groups = Default::default();
        let judged =
            query::verdict(rig.store(), &record(rig, device_number), &policy, &groups, at(rig.now));
        judged.unwrap().verdict.status == ComplianceStatus::Compliant
    };

    for device_number in [1, 2] {
        rig.escrow(escrow_of(device_number, 1, device_number, 0, device_number));
        report(&mut rig, device_number, vec![disk(1, device_number)]);
        assert!(is_compliant(&rig, device_number));
    }

    assert_eq!(record(&rig, 1).volumes[0].moved_to, Some(device(2)));
    assert!(!is_compliant(&rig, 1));

    // A clone still has its own key, and the two records do not mark each other again.
    for device_number in [1, 2, 1] {
        report(&mut rig, device_number, vec![disk(1, device_number)]);
        assert!(is_compliant(&rig, 1) && is_compliant(&rig, 2));
    }

    // A third clone cannot tell which disk it has, but a disk that brings a key along can.
    report(&mut rig, 3, vec![disk(1, 3)]);
    assert!(is_compliant(&rig, 1) && is_compliant(&rig, 2));
    report(&mut rig, 1, vec![disk(1, 2)]);
    assert_eq!(record(&rig, 2).volumes[0].moved_to, Some(device(1)));
}

#[test]
fn ending_an_inheritance_always_waits_and_is_not_undone_by_the_next_report() {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 1, 1, 0, 1));
    rig.escrow(escrow_of(2, 1, 2, 0, 2));
    rig.accept(operator(ROOT), mark(1, Transition::MarkLost));

    for (body, rejection) in [
        (end_inheritance(1, Some(1)), Rejection::NothingInherited),
        (end_inheritance(9, None), Rejection::NothingInherited),
        (end_inheritance(1, Some(9)), Rejection::UnknownDevice),
    ] {
        assert_eq!(rig.refuse(operator(ROOT), body), rejection);
    }

    assert_pending(&mut rig, end_inheritance(1, Some(2)));
    assert!(needs_approval(&mut rig, 2));

    approve_last(&mut rig);
    report(&mut rig, 2, vec![disk(1, 2)]);
    assert_eq!([1, 2].map(|p| needs_approval(&mut rig, p)), [true, false]);
}

#[test]
fn beyond_64_clones_every_restriction_in_use_applies_until_the_image_is_declared() {
    let mut rig = Rig::ready();
    for number in 1..=66 {
        rig.escrow(escrow_of(number, 1, number, 0, number));
        assert_eq!([1, number].map(|p| restrictions(&rig, p).truncated), [number == 66; 2]);
    }

    assert!(!needs_approval(&mut rig, 66), "no restriction is in use");
    rig.escrow(escrow_of(99, 9, 99, 0, 99));
    rig.enact(set_policy(0, |policy| policy.dual_control = [group_name("vip")].into()));
    assert_eq!([99, 66].map(|p| needs_approval(&mut rig, p)), [false, true]);

    rig.accept(operator(ROOT), mark(99, Transition::MarkLost));
    rig.accept(operator(ROOT), mark(99, Transition::PlaceHold));

    let assumed = restrictions(&rig, 66);
    assert_eq!(rig.find(FindQuery::Protector(protector(66))).0[0].device_lost, assumed.lost);
    assert_eq!(assumed.lost.as_ref().unwrap().by.to_string(), "operator/withheld");
    assert!(assumed.lost.unwrap().reason.as_str().starts_with("assumed") && assumed.hold.is_some());
    let sources = query::restriction_sources(rig.store(), &record(&rig, 66)).unwrap();
    assert_eq!(sources.truncated_at, Some(query::Link::Disk(volume(1))));

    assert_pending(&mut rig, end_inheritance(1, None));
    approve_last(&mut rig);
    rig.escrow(escrow_of(67, 1, 67, 0, 67));
    assert_eq!([66, 67].map(|p| restrictions(&rig, p)), [(); 2].map(|()| Default::default()));
}

#[test]
fn the_index_forgets_the_keyless_volumes_that_a_device_forgets() {
    let mut rig = Rig::ready();
    for number in 1..=70 {
        report(&mut rig, 99, vec![disk(number, number)]);
    }

    let holders = query::volume_holders(rig.store(), &[], 99).unwrap();
    assert_eq!(holders.len(), limits::MAX_DEVICE_VOLUMES);
}
