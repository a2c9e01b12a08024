//! Tests of compliance reports.

use holdfast_core::domain::*;

use crate::testing::*;
use crate::*;

fn report(device_number: u8, volumes: Vec<VolumeCompliance>) -> CommandBody {
    CommandBody::ReportCompliance(report_of(device_number, volumes))
}

#[test]
fn a_report_writes_its_device_and_request_and_no_audit_record() {
    let mut rig = Rig::ready();
    let body = report(1, vec![compliance(1, EncryptionState::Encrypted)]);
    let every_report = [(Table::Meta, 1), (Table::Devices, 1), (Table::Requests, 1)];
    // The first report also stores its device's host name, user and key id, and indexes the
    // device's host name and serial number. The cluster's first user adds a known domain.
    let first = [
        &every_report[..],
        &[
            (Table::Controls, 1),
            (Table::DeviceClaims, 1),
            (Table::Claims, 5),
            (Table::VolumeHolders, 1),
        ],
    ]
    .concat();

    for expected in [first, every_report.to_vec()] {
        rig.now += 1;
        assert_eq!(rig.changes(|rig| drop(rig.accept(agent(1), body.clone()))), expected);
    }
}

#[test]
fn a_volume_that_is_not_listed_keeps_its_last_state() {
    let mut rig = Rig::ready();
    let both = vec![
        compliance(1, EncryptionState::NotEncrypted),
        compliance(2, EncryptionState::NotEncrypted),
    ];
    rig.accept(agent(1), report(1, both));

    let first = rig.now;
    rig.now += 5;
    rig.accept(agent(1), report(1, vec![compliance(2, EncryptionState::Encrypted)]));

    let stored = query::device(rig.store(), device(1)).unwrap().unwrap();
    let states: Vec<_> = stored
        .volumes
        .iter()
        .map(|volume| volume.compliance.as_ref().unwrap())
        .map(|(reported, at)| (reported.encryption, at.as_millis()))
        .collect();
    let expected =
        [(EncryptionState::NotEncrypted, first), (EncryptionState::Encrypted, first + 5)];
    assert_eq!(states, expected);
    assert_eq!(stored.last_contact, at(first + 5));
}

#[test]
fn a_repeated_old_report_does_not_undo_a_newer_one() {
    let mut rig = Rig::ready();
    let old = report(1, vec![compliance(1, EncryptionState::NotEncrypted)]);

    rig.send(agent(1), 7, old.clone()).outcome.unwrap();
    rig.accept(agent(1), report(1, vec![compliance(1, EncryptionState::Encrypted)]));
    rig.send(agent(1), 7, old).outcome.unwrap();

    let stored = query::device(rig.store(), device(1)).unwrap().unwrap();
    let (state, _) = stored.volumes[0].compliance.clone().unwrap();
    assert_eq!(state.encryption, EncryptionState::Encrypted);
}

#[test]
fn an_agent_reports_its_own_device_only() {
    let mut rig = Rig::ready();
    assert_eq!(rig.refuse(agent(2), report(1, vec![])), Rejection::ForeignDevice);
    assert!(matches!(rig.refuse(operator(ROOT), report(1, vec![])), Rejection::NotGranted { .. }));
}

#[test]
fn a_report_cannot_bring_more_than_64_volumes_or_32_users() {
    let mut rig = Rig::ready();
    let volumes = |n| (0..n).map(|v| compliance(v, EncryptionState::Unknown)).collect();
    assert_eq!(rig.refuse(agent(1), report(1, volumes(65))), Rejection::TooManyVolumes(65));
    rig.accept(agent(1), report(1, volumes(64)));

    let mut crowd = report_of(1, vec![]);
    crowd.users = users(33);
    let refused = rig.refuse(agent(1), CommandBody::ReportCompliance(crowd));
    assert_eq!(refused, Rejection::TooManyUsers(33));
}

#[test]
fn device_with_many_usb_sticks_still_reports_and_escrows() {
    let mut rig = Rig::ready();
    rig.escrow(escrow_of(1, 200, 1, 0, 1));

    // The oldest volumes have the highest ids.
    for stick in (1..=70).rev() {
        rig.now += 1;
        let both = [0, stick].map(|v| compliance(v, EncryptionState::NotEncrypted));
        rig.accept(agent(1), report(1, both.to_vec()));
    }
    rig.escrow(escrow_of(1, 201, 2, 0, 2));

    let kept = query::device(rig.store(), device(1)).unwrap().unwrap().volumes;
    let expected_ids =
        (0..64).chain([200, 201]).map(|v| compliance(v, EncryptionState::Unknown).volume);
    assert!(kept.iter().map(|volume| volume.id).eq(expected_ids), "{kept:?}");
}
