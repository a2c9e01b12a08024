//! Tests of how retired, unmanaged and deleted devices are counted.

use holdfast_core::domain::*;
use holdfast_core::report::Report;
use holdfast_state::testing::*;
use holdfast_state::*;

use crate::{Filter, Fleet, Selection};

/// Returns a state machine with two administrators. Devices 1 and 2 each have one key.
fn with_two_devices() -> Rig {
    let mut rig = Rig::ready();
    rig.accept(operator(ROOT), grant(RUTH, Role::Administrator));
    for d in [1, 2] {
        rig.escrow(escrow_of(d, d, d, 0, d));
        let report = report_of(d, vec![compliance(d, EncryptionState::Encrypted)]);
        rig.accept(agent(d), CommandBody::ReportCompliance(report));
    }
    rig
}

#[test]
fn only_active_devices_are_in_the_compliance_figures() {
    let mut rig = with_two_devices();
    rig.accept(operator(MIA), CommandBody::Escrow(escrow_of(3, 3, 6, 0, 1)));
    rig.escrow(Escrow { device: DeviceId::SETUP_CHECK, ..escrow_of(4, 4, 8, 0, 1) });
    rig.accept(operator(ROOT), change_state(2, Transition::Retire));

    let now = at(rig.now);
    let all = DeviceScope::ALL;
    let fleet = Fleet::read(rig.store(), now).unwrap();
    let counts = fleet.counts(&all);
    assert_eq!((counts.active.iter().sum::<u64>(), counts.retired, counts.unmanaged), (1, 1, 1));

    let selection = Selection { limit: 9, ..Selection::default() };
    let select = |report| fleet.select(report, &selection, &all, rig.store(), now).unwrap();
    assert_eq!(select(Report::SilentDevices).devices, [device(1)]);
    assert_eq!(select(Report::ExpiredCertificates).total, 0, "only devices with a line count");
    // The portal's search reads this report, and must find every device that has keys.
    assert_eq!(select(Report::ComputerCompliance).total, 3);

    assert_eq!(fleet.silent_devices(1, at(rig.now + DAY_MS), 9), [device(1)]);
    assert!(fleet.silent_devices(1, at(rig.now + DAY_MS - 1), 9).is_empty());

    let listed = |state| {
        let page = query::devices_in(rig.store(), None, 9, 9, None, state, |_| true);
        page.unwrap().devices.into_iter().map(|(device, _)| device.id).collect::<Vec<_>>()
    };
    assert_eq!(listed(None), [device(1), device(2), device(3)]);
    assert_eq!(listed(Some(DeviceState::Retired)), [device(2)]);
    assert_eq!(listed(Some(DeviceState::Unmanaged)), [device(3)]);
}

#[test]
fn days_retired_count_from_the_retirement_and_not_from_the_last_contact() {
    let mut rig = with_two_devices();
    rig.now += 900 * DAY_MS;
    rig.accept(operator(ROOT), change_state(2, Transition::Retire));
    let fleet = Fleet::read(rig.store(), at(rig.now)).unwrap();
    let select = |days, elapsed_ms: u64| {
        let filter = Filter { retired_days: Some(days), ..Filter::default() };
        let selection = Selection { filter, limit: 9, ..Selection::default() };
        let now = at(rig.now + elapsed_ms);
        fleet.select(Report::Devices, &selection, &DeviceScope::ALL, rig.store(), now).unwrap()
    };

    assert_eq!(select(0, 0).devices, [device(2)]);
    assert_eq!(select(730, 730 * DAY_MS - 1).devices, []);
    assert_eq!(select(730, 730 * DAY_MS).devices, [device(2)]);
    assert_eq!(select(u32::MAX, 730 * DAY_MS).devices, []);
}

#[test]
fn a_deleted_device_leaves_the_reports() {
    let mut rig = with_two_devices();
    let mut fleet = Fleet::read(rig.store(), at(rig.now)).unwrap();

    rig.accept(operator(ROOT), add_to_group(1, "berlin"));
    rig.accept(operator(ROOT), change_state(1, Transition::Retire));
    let delete = CommandBody::DeleteDevice { device: device(1), reason: name("scrapped") };
    rig.accept(operator(ROOT), delete);
    for _ in 0..30 {
        rig.now += DAY_MS;
        rig.accept(node(1), CommandBody::Retention(RetentionStep::CountDay));
    }
    rig.accept(node(1), CommandBody::Retention(RetentionStep::AdvanceDeletion(device(1))));

    let removed =
        |table| ChangedRecord { table, key: device(1).as_bytes().to_vec().into(), value: None };
    let changes = [removed(Table::Devices), removed(Table::DeviceGroups)];
    fleet.apply_changes(rig.store(), &changes, at(rig.now)).unwrap();
    let fresh = Fleet::read(rig.store(), at(rig.now)).unwrap();

    assert_eq!(fleet.counts(&DeviceScope::ALL), fresh.counts(&DeviceScope::ALL));
    assert!(fleet.mark(device(1)).is_none());
}
