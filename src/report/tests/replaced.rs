//! Tests of the list of probably replaced devices.

use holdfast_state::testing::*;
use holdfast_state::*;

use crate::Fleet;

fn report(rig: &mut Rig, d: u8, serial_number: &str) {
    rig.now += 1;
    let host_name = name("debian");
    let serial_number = name(serial_number);
    let report = ReportCompliance {
        host_name,
        serial_number,
        operating_system: name("Debian"),
        ..report_of(d, Vec::new())
    };
    rig.accept(agent(d), CommandBody::ReportCompliance(report));
}

#[track_caller]
fn assert_replaced(rig: &Rig, groups: &[&str], expected: &[(u8, u8)]) {
    let replacements = Fleet::read(rig.store(), at(rig.now)).unwrap().replacements(&reach(groups));
    assert_eq!(
        replacements,
        expected.iter().map(|(old, new)| (device(*old), device(*new))).collect()
    );
}

#[test]
fn device_is_listed_while_it_is_silent_and_its_successor_is_in_scope() {
    let mut rig = Rig::ready();
    for (d, serial_number) in [(1, "A"), (2, "A"), (3, "B"), (4, "a")] {
        report(&mut rig, d, serial_number);
    }

    rig.now += 1;
    let serial_number = name("B");
    let operating_system = name("Microsoft Windows 11");
    let windows = ReportCompliance { serial_number, operating_system, ..report_of(5, Vec::new()) };
    rig.accept(agent(5), CommandBody::ReportCompliance(windows));
    assert_replaced(&rig, &[], &[(1, 4), (2, 4)]);

    rig.accept(operator(ROOT), add_to_group(1, "lab"));
    assert_replaced(&rig, &["lab"], &[]);

    // The other system of a dual-boot machine reports again.
    report(&mut rig, 2, "A");
    assert_replaced(&rig, &[], &[(1, 4)]);

    for transition in [Transition::MarkLost, Transition::Retire] {
        let mut rig = rig.fork();
        rig.accept(operator(ROOT), change_state(1, transition));
        assert_replaced(&rig, &[], &[]);
    }
}

#[test]
fn firmware_uuid_identifies_a_machine_without_a_serial_number() {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), agent_ca(1, 1));
    rig.accept(operator(ROOT), issue_for(1, group("lab", 9)));
    for (d, machine) in [(1, 1), (2, 2), (3, 1)] {
        rig.now += 1;
        rig.accept(node(1), enrol_on(firmware(machine), 1, d, d));
    }

    assert_replaced(&rig, &[], &[(1, 3)]);
}
