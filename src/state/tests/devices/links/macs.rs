//! Tests that a Mac is its serial number, and that its name connects it to nothing.

use super::holders::{correct, import, key_named, lose};
use super::*;
use crate::query::{AssignmentProblem, Computer};

fn mac_key(serial: &str, host: &str, key_number: u8) -> ImportedKey {
    ImportedKey {
        protector_kind: ProtectorKind::FileVaultRecoveryKey,
        host_name: name(host),
        serial_number: name(serial),
        source_volume: Some(VolumeId::new(DeviceId::of_name(serial).uuid())),
        created: at(key_number.into()),
        ..imported(DeviceId::of_mac(serial), key_number, key_number)
    }
}

fn is_lost(rig: &mut Rig, key_number: u8) -> bool {
    rig.find(FindQuery::Protector(protector(key_number))).0[0].device_lost.is_some()
}

fn name_of(rig: &Rig, serial: &str) -> Text {
    query::device(rig.store(), DeviceId::of_mac(serial)).unwrap().unwrap().host_name
}

#[test]
fn lost_mark_covers_only_the_keys_of_its_own_serial_number() {
    let records = [DeviceId::of_mac("C02A"), DeviceId::of_mac("C02B"), DeviceId::of_name("office")];
    for lost in records {
        let mut rig = Rig::ready();
        import(&mut rig, mac_key("C02A", "office", 1));
        import(&mut rig, mac_key("C02B", "office", 2));
        import(&mut rig, key_named("office", 3));
        rig.enact(lose(lost));

        assert_eq!([1, 2, 3].map(|key| is_lost(&mut rig, key)), records.map(|id| id == lost));
    }
}

#[test]
fn mac_follows_the_name_of_its_newest_key_and_is_found_by_both_names() {
    let mut rig = Rig::ready();
    import(&mut rig, mac_key("C02A", "", 2));
    assert_eq!(name_of(&rig, "C02A"), name("C02A"));

    correct(&mut rig, &mac_key("C02A", "first", 2));
    import(&mut rig, mac_key("C02A", "second", 3));
    import(&mut rig, mac_key("C02A", "ancient", 1));
    correct(&mut rig, &mac_key("C02A", "first", 2));
    assert_eq!(name_of(&rig, "C02A"), name("second"));

    for text in ["c02a", "first", "second"] {
        let keys = rig.find(FindQuery::Term(term(text))).0;
        assert_eq!((keys.len(), keys[0].protector), (3, protector(3)), "{text}");
    }
}

#[test]
fn inventory_selects_a_mac_only_by_its_serial_number() {
    let mut rig = Rig::ready();
    import(&mut rig, mac_key("C02A", "office", 1));
    let select =
        |rig: &Rig, text| query::match_computer(rig.store(), &Computer::Name(term(text))).unwrap();
    assert_eq!(select(&rig, "office"), Err(AssignmentProblem::NameOfMac));
    assert_eq!(select(&rig, "C02A"), Ok(DeviceId::of_mac("C02A")));

    import(&mut rig, key_named("office", 2));
    assert_eq!(select(&rig, "office"), Ok(DeviceId::of_name("office")));
}

#[test]
fn key_that_two_macs_list_has_the_restrictions_of_both() {
    let mut rig = Rig::ready();
    let [first, second] = [mac_key("C02A", "one", 1), mac_key("C02B", "two", 2)];
    let holder =
        second.holder_of(KeyRef { protector: protector(1), version: KeyVersion::IMPORTED });
    import(&mut rig, first);
    import(&mut rig, second);
    rig.accept(operator(MIA), CommandBody::ImportHolders { holders: vec![holder] });

    let (found, _) = rig.find(FindQuery::Term(term("C02B")));
    assert!(found.iter().map(|key| key.protector).eq([protector(2)]), "{found:?}");

    rig.enact(lose(DeviceId::of_mac("C02B")));
    assert!(is_lost(&mut rig, 1));
}

#[test]
fn key_from_an_envelope_of_apple_supersedes_no_other_and_is_never_assigned() {
    let mut rig = Rig::ready();
    let device = DeviceId::of_mac("C02A");
    let assign = |key_number| {
        let key = Some(protector(key_number));
        CommandBody::AssignUser(UserChange { device, user: user("ann"), key, sid: Text::default() })
    };
    import(&mut rig, mac_key("C02A", "office", 1));
    rig.enact(assign(1));
    import(&mut rig, ImportedKey { is_from_envelope: true, ..mac_key("C02A", "office", 2) });

    assert_eq!(rig.refuse(operator(ROOT), assign(2)), Rejection::KeyNotAssignable);
    let own = query::self_service_keys(rig.store(), &[user("ann")], &[], &[name("CORP")], None);
    let own: Vec<_> = own.unwrap().iter().map(|key| (key.protector, key.status)).collect();
    assert_eq!(own, [(protector(1), KeyStatus::Imported)]);
}
