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

#[derive(Debug, Clone, Copy)]
enum Step {
    Escrow { by_operator: bool },
    Import { has_volume: bool },
    Report { is_complete: bool, listed_key: Option<u8> },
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
        any::<bool>().prop_map(|has_volume| Step::Import { has_volume }),
        (any::<bool>(), prop::option::of(1_u8..12))
            .prop_map(|(is_complete, listed_key)| Step::Report { is_complete, listed_key }),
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
                record.volume(volume(event.volume)).map_or(0, |it| it.key_version().get());
            let escrow = escrow_of(event.device, event.volume, key_id, version, key_id);
            let author = if by_operator { operator(MIA) } else { agent(event.device) };

            // A refused escrow stores nothing, which the property covers too.
            rig.run(author, CommandBody::Escrow(Escrow { protector_kind, ..escrow }));
        }
        Step::Import { has_volume } => {
            let source_volume = has_volume.then(|| volume(event.volume));
            import(rig, ImportedKey { protector_kind, source_volume, ..key_named("old", key_id) });
        }
        Step::Report { is_complete, listed_key } => {
            let disk = data_disk(event.volume, listed_key.as_slice());
            let disk = VolumeCompliance { recovery_keys_complete: is_complete, ..disk };
            report(rig, event.device, vec![disk]);
        }
    }
}

proptest! {
    #![proptest_config(property_config(64))]

    #[test]
    fn device_holds_exactly_the_keys_among_whose_holders_it_is(
        events in prop::collection::vec(event(), 1..12),
    ) {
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

        for number in DEVICES {
            let mut expected = BTreeSet::new();
            for key in stored.iter().filter(|key| key.device != device(number)) {
                let holders = query::key_holders(store, key, limits::MAX_RELATED_DEVICES).unwrap();
                if holders.devices.contains(&device(number)) {
                    expected.insert(key.at);
                }
            }

            let held = query::held_keys(store, &[record(&rig, number)], limits::MAX_HELD_KEYS);
            let held: BTreeSet<_> = held.unwrap().keys.iter().map(|key| key.at).collect();
            prop_assert_eq!(held, expected, "device {}", number);
        }
    }
}
