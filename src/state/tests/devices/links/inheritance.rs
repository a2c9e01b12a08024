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
        query::self_service_keys(rig.store(), &[user("eve")], without, &[], None).unwrap().len()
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
fn clone_has_only_the_restrictions_of_earlier_clones_until_the_image_is_declared() {
    let mut rig = Rig::ready();
    rig.enact(set_policy(0, |policy| policy.dual_control = [group_name("vip")].into()));
    for number in (1..=70).rev() {
        rig.escrow(escrow_of(number, 1, number, 0, number));
    }
    rig.escrow(escrow_of(99, 99, 99, 0, 99));
    rig.enact(mark(99, Transition::MarkLost));
    rig.enact(mark(99, Transition::PlaceHold));
    assert_eq!(restrictions(&rig, 1), query::Restrictions::default());

    rig.enact(mark(3, Transition::MarkLost));
    assert_eq!(
        [70, 4, 3, 2, 1].map(|p| needs_approval(&mut rig, p)),
        [false, false, true, true, true]
    );

    let evidence = super::holders::evidence(&rig, device(1));
    assert_eq!(evidence.lost, None);
    assert_eq!(evidence.marked_predecessors[0].id, device(3));
    assert_eq!((evidence.disclosures.len(), evidence.disclosures_of_clones.len()), (0, 2));

    assert_pending(&mut rig, end_inheritance(1, None));
    approve_last(&mut rig);
    assert_eq!([3, 2, 1].map(|p| needs_approval(&mut rig, p)), [true, false, false]);
}

#[test]
fn upgrade_ends_the_inheritance_through_a_vendors_default_uuid_unless_it_restricts() {
    let firmware_uuid = Some("4c4c4544-0000-2010-8020-80c04f202020".parse().unwrap());
    for is_lost_before in [false, true] {
        let mut rig = Rig::ready().fork_as(StateVersion::THIRD);
        for number in [1, 2] {
            let registration = super::holders::registration(number);
            rig.enact(CommandBody::RegisterDevice(Registration { firmware_uuid, ..registration }));
            rig.escrow(escrow_of(number, number, number, 0, number));
        }

        if is_lost_before {
            rig.enact(mark(1, Transition::MarkLost));
        }
        let mut rig = rig.upgraded();
        rig.run(operator(ROOT), mark(1, Transition::MarkLost));
        assert_eq!(needs_approval(&mut rig, 2), is_lost_before);
    }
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
