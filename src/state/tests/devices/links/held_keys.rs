//! Checks that the search from a device to its keys agrees with the rule from a key to its holders.
//! Evidence and the record of a mark use the first, and restrictions use the second.

use std::collections::BTreeSet;

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::holders::{data_disk, import, key_named};
use super::*;

const DEVICES: std::ops::Range<u8> = 1..4;
/// These differ from the devices' numbers, because the id of a device is also its firmware UUID.
const VOLUMES: std::ops::Range<u8> = 21..24;
/// The second name is also that of device 1.
const IMPORTED_NAMES: [&str; 2] = ["old", "pc-1"];

#[derive(Debug, Clone, Copy)]
enum Step {
    Escrow { by_operator: bool },
    Import { has_volume: bool, name: &'static str },
    Report { is_complete: bool, listed_key: Option<u8>, is_removable: bool },
}

#[derive(Debug, Clone, Copy)]
struct Event {
    step: Step,
    device: u8,
    volume: u8,
    kind: ProtectorKind,
}

fn event() -> impl Strategy<Value = Event> {
    let step = prop_oneof![
        any::<bool>().prop_map(|by_operator| Step::Escrow { by_operator }),
        (any::<bool>(), prop::sample::select(IMPORTED_NAMES.to_vec()))
            .prop_map(|(has_volume, name)| Step::Import { has_volume, name }),
        (any::<bool>(), prop::option::of(1_u8..12), any::<bool>()).prop_map(
            |(is_complete, listed_key, is_removable)| Step::Report {
                is_complete,
                listed_key,
                is_removable
            }
        ),
    ];
    let kind = prop_oneof![
        Just(ProtectorKind::BitLockerRecoveryPassword),
        Just(ProtectorKind::Luks2RecoveryKey),
        Just(ProtectorKind::SnapdRecoveryKey),
    ];

    (step, DEVICES, VOLUMES, kind).prop_map(|(step, device, volume, kind)| Event {
        step,
        device,
        volume,
        kind,
    })
}

/// Applies an event. A key that it stores gets the id `key_id`.
fn apply(rig: &mut Rig, event: Event, key_id: u8) {
    let protector_kind = event.kind;
    match event.step {
        Step::Escrow { by_operator } => {
            let record = record(rig, event.device);
            let version =
                record.volume(volume(event.volume)).map_or(0, |known| known.key_version().get());
            let escrow = escrow_of(event.device, event.volume, key_id, version, key_id);
            let author = if by_operator { operator(MIA) } else { agent(event.device) };

            // A refused escrow stores nothing, which the property covers too.
            rig.run(author, CommandBody::Escrow(Escrow { protector_kind, ..escrow }));
        }
        Step::Import { has_volume, name } => {
            let source_volume = has_volume.then(|| volume(event.volume));
            import(rig, ImportedKey { protector_kind, source_volume, ..key_named(name, key_id) });
        }
        Step::Report { is_complete, listed_key, is_removable } => {
            let mut disk = data_disk(event.volume, listed_key.as_slice());
            disk.recovery_keys_complete = is_complete;
            if is_removable {
                disk.kind = VolumeKind::RemovableData;
            }
            report(rig, event.device, vec![disk]);
        }
    }
}

/// Applies the events, and compares each device's held keys with each key's holders.
fn assert_searches_agree(events: Vec<Event>) {
    let mut rig = Rig::ready();
    for number in DEVICES {
        report(&mut rig, number, Vec::new());
    }

    let mut stored = Vec::new();
    for (key_id, event) in (1..).zip(events) {
        apply(&mut rig, event, key_id);
        stored.push(protector(key_id));
    }

    let store = rig.store();
    let read = |id| query::key_record(store, id, KeyVersion::NONE).unwrap();
    let stored: Vec<_> = stored.into_iter().filter_map(read).collect();

    let imported = IMPORTED_NAMES.map(DeviceId::of_name);
    for id in DEVICES.map(device).chain(imported) {
        let Some(record) = query::device(store, id).unwrap() else { continue };

        let mut expected = BTreeSet::new();
        for key in stored.iter().filter(|key| key.device != id) {
            let holders = query::key_holders(store, key, limits::MAX_RELATED_DEVICES).unwrap();
            if holders.devices.contains(&id) {
                expected.insert(key.at);
            }
        }

        let held = query::held_keys(store, &[record], limits::MAX_HELD_KEYS);
        let held: BTreeSet<_> = held.unwrap().keys.iter().map(|key| key.at).collect();
        assert_eq!(held, expected, "device {id}");
    }
}

#[test]
fn key_that_an_operator_escrowed_is_still_found_by_name_after_a_rotation() {
    let kind = ProtectorKind::BitLockerRecoveryPassword;
    let event = |step, volume| Event { step, device: 1, volume, kind };

    assert_searches_agree(vec![
        event(Step::Import { has_volume: true, name: "pc-1" }, 22),
        event(Step::Escrow { by_operator: true }, 21),
        event(Step::Escrow { by_operator: false }, 21),
    ]);
}

proptest! {
    #![proptest_config(property_config(64))]

    #[test]
    fn device_holds_exactly_the_keys_among_whose_holders_it_is(
        events in prop::collection::vec(event(), 1..12),
    ) {
        assert_searches_agree(events);
    }
}
