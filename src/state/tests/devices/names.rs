//! Tests of the selection of a device by name, and of the other records that evidence names.

use holdfast_core::domain::*;

use crate::query::NamePurpose::{Change, Read, Unmerge};
use crate::testing::*;
use crate::*;

fn report(rig: &mut Rig, device_number: u8, host_name: &str, serial_number: &str) {
    rig.now += 1;
    let host_name = name(host_name);
    let serial_number = name(serial_number);
    let report =
        ReportCompliance { host_name, serial_number, ..report_of(device_number, Vec::new()) };
    rig.accept(agent(device_number), CommandBody::ReportCompliance(report));
}

/// Returns the number of the device that a name selects for a change, a read and an unmerge, or 0.
fn selected(rig: &Rig, text: &str) -> [u8; 3] {
    [Change, Read, Unmerge].map(|purpose| {
        let resolved = query::resolve_device(rig.store(), &term(text), purpose, &DeviceScope::ALL);
        let id = resolved.unwrap().selected;
        (1..=u8::MAX).find(|number| Some(device(*number)) == id).unwrap_or(0)
    })
}

#[test]
fn name_of_several_unretired_records_selects_none() {
    let mut rig = Rig::ready();
    assert_eq!(selected(&rig, "pc"), [0; 3]);

    report(&mut rig, 1, "PC.corp.example", "");
    assert_eq!(selected(&rig, "pc"), [1, 1, 0]);

    report(&mut rig, 2, "other", "pc");
    assert_eq!(selected(&rig, "pc"), [0; 3]);

    rig.accept(operator(ROOT), add_to_group(1, "lab"));
    let scoped = query::resolve_device(rig.store(), &term("pc"), Change, &reach(&["lab"])).unwrap();
    assert_eq!((scoped.selected, scoped.matches.len()), (Some(device(1)), 1));

    rig.accept(operator(ROOT), change_state(1, Transition::Retire));
    assert_eq!(selected(&rig, "pc"), [2, 2, 0]);
    rig.accept(operator(ROOT), change_state(2, Transition::Retire));
    assert_eq!([selected(&rig, "pc"), selected(&rig, "other")], [[0; 3], [2, 2, 0]]);
}

#[test]
fn former_name_or_merged_record_selects_nothing_for_a_change() {
    let mut rig = Rig::ready();
    report(&mut rig, 1, "old", "S1");
    report(&mut rig, 1, "new", "S1");
    assert_eq!(selected(&rig, "old"), [0, 1, 0]);

    report(&mut rig, 2, "old", "");
    assert_eq!(selected(&rig, "old"), [0, 2, 0]);

    report(&mut rig, 3, "new", "");
    let merge = CommandBody::MergeDevice { old: device(1), new: device(3), automatic: false };
    rig.accept(operator(ROOT), merge);
    assert_eq!([selected(&rig, "new"), selected(&rig, "S1")], [[3, 3, 1], [0, 1, 1]]);
}

#[test]
fn evidence_names_the_other_records_even_after_a_rename_or_among_many() {
    let mut rig = Rig::ready();
    let others = |rig: &Rig, device_number| {
        let evidence = query::device_evidence(rig.store(), device(device_number)).unwrap().unwrap();
        let similar = evidence.similar.into_iter().map(|other| (other.device.id, other.shared[0]));
        (similar.collect::<Vec<_>>(), evidence.has_more_similar)
    };

    report(&mut rig, 1, "pc.a.example", "S1");
    report(&mut rig, 2, "pc.b.example", "");
    assert_eq!(others(&rig, 1), (vec![], false));

    report(&mut rig, 3, "PC", "");
    report(&mut rig, 3, "renamed", "");
    report(&mut rig, 4, "till", "s1");
    let expected = [(device(4), MatchKind::SerialNumber), (device(3), MatchKind::FormerHostName)];
    assert_eq!(others(&rig, 1), (expected.into(), false));

    for device_number in 5..60 {
        report(&mut rig, device_number, "pc", "S1");
    }
    let (listed, has_more) = others(&rig, 59);
    assert_eq!((listed[0].0, listed.len(), has_more), (device(1), limits::MAX_REPLY_DEVICES, true));
}

#[test]
fn evidence_names_a_record_that_shares_only_the_firmware_uuid() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), issue_for(1, group("lab", 9)));
    for (device_number, machine) in [(1, 1), (2, 2), (3, 1)] {
        rig.now += 1;
        rig.accept(node(1), enrol_on(firmware(machine), 1, device_number, device_number));
    }

    let similar = query::device_evidence(rig.store(), device(3)).unwrap().unwrap().similar;
    let similar: Vec<_> =
        similar.into_iter().map(|other| (other.device.id, other.shared)).collect();
    assert_eq!(similar, [(device(1), vec![MatchKind::FirmwareUuid])]);
}
