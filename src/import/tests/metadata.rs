//! Tests for what an import keeps and reports about a key besides its password.

use super::*;

const VOLUME: &str = "a303517c-07f1-4000-9ae9-8586a452783a";

fn dn(computer: &str) -> String {
    format!("CN=2026-03-29T03:15:00\\+02:00{{{ID}}},CN={computer},DC=corp,DC=example")
}

fn object(computer: &str, more: &str) -> String {
    format!("dn: {}\nmsFVE-RecoveryPassword: {KEY}\n{more}\n", dn(computer))
}

#[test]
fn volume_ids_and_key_packages_are_read_from_every_source() {
    let guid = VolumeName::Guid(VOLUME.parse().unwrap());
    let csvde = dn("PC1").replace('\\', "\\\\");
    for file in [
        object("PC1", "msFVE-VolumeGuid:: fFEDo/EHAECa6YWGpFJ4Og==\nmsFVE-KeyPackage:: /wA=\n"),
        format!(
            "DN,msFVE-RecoveryPassword,msFVE-VolumeGuid,msFVE-KeyPackage\n\
             \"{csvde}\",{KEY},X'7c5103a3f10700409ae98586a452783a',X'ff00'\n"
        ),
        format!(
            r#"{{"CanonicalName":"corp.example/PC1/2026-03-29T03:15:00+02:00{{{ID}}}","Key":"{KEY}","VolumeId":"\\\\?\\Volume{{{VOLUME}}}\\","KeyPackage":[255,0]}}"#
        ),
    ] {
        let imported = imported(&[&file]);
        assert_eq!(keys(&imported), [format!("PC1 {ID} {KEY}")], "{file}");
        let key = &imported.keys[0];
        assert_eq!(key.volume.as_ref(), Some(&guid), "{file}");
        assert_eq!(key.package.as_ref().unwrap().as_slice(), [255, 0]);
        assert_eq!(key.created.unwrap().as_millis(), 1_774_746_900_000);
    }

    let rows = format!(
        "Name,VolumeId,KeyId,Key,Owner\nPC1,1187,{ID},{KEY},eve\nPC1,1188,{OTHER_ID},{OTHER},\n"
    );
    let imported = imported(&[&rows]);

    assert_eq!(imported.keys[0].volume, Some(VolumeName::Label("1188".to_owned())));
    let notes = imported.notes.join("\n");
    assert!(
        notes.contains("not imported: \"Owner\"") && notes.contains("several volumes"),
        "{notes}"
    );
}

#[test]
fn key_has_the_time_in_its_name_unless_its_object_is_older() {
    for (stored, expected) in
        [("20261201000000.0Z", 1_774_746_900_000), ("20200101000000.0Z", 1_577_836_800_000)]
    {
        for file in [
            object("PC1", &format!("whenCreated: {stored}\n")),
            format!("DN,Key,whenCreated\n\"{}\",{KEY},{stored}\n", dn("PC1")),
        ] {
            let imported = imported(&[&file]);
            assert_eq!(imported.keys[0].created.unwrap().as_millis(), expected);
            assert!(imported.notes.concat().contains("from the time in their name: 1"));
        }
    }
}

#[test]
fn deleted_shared_and_withheld_keys_are_named() {
    let deleted = object("OLD\\0ADEL:4c991f09,CN=Deleted Objects", "");
    assert!(imported(&[&deleted]).keys[0].deleted);

    let rejoined = imported(&[&deleted, &object("PC1", ""), &object("pc1", "")]);
    assert_eq!(keys(&rejoined), [format!("PC1 {ID} {KEY}")]);
    let [shared] = rejoined.shared.as_slice() else { panic!("{rejoined:?}") };
    assert_eq!([&*shared.kept.name, &*shared.other.name], ["PC1", "OLD"]);
    assert!(!rejoined.keys[0].deleted);

    let withheld = imported(&[&format!("dn: {}\n", dn("PC1"))]);
    assert_eq!(withheld.listed[&ID.parse().unwrap()].computer.name, "PC1");
}

#[test]
fn second_computer_of_a_key_is_not_listed_as_without_a_key() {
    for id in [ID, ""] {
        let rows = format!("PC-3,{id},{KEY}\nPC-2,,\npc-1,{id},{KEY}\nPC-4,{id},{KEY}\n");
        let result = imported(&[&format!("Computer,KeyId,Key\n{rows}")]);

        let names: Vec<_> = result.without_key.iter().map(|computer| &*computer.name).collect();
        assert_eq!((result.keys.len(), result.computers, names), (1, 4, vec!["PC-2"]), "{id}");
    }
}

#[test]
fn each_further_day_of_a_key_is_listed_because_the_name_may_have_been_reused() {
    let dates = ["2025-03-01 10:00", "2026-06-01 10:00", "2026-06-01 12:00", "2025-03-01 09:00"];
    let rows = dates.map(|date| format!("PC-1,{ID},{KEY},{date}\n")).concat();
    let result = imported(&[&format!("Computer,KeyId,Key,Created\n{rows}")]);

    let [key] = &result.keys[..] else { panic!("{:?}", result.keys) };
    let [(computer, created)] = &key.other_computers[..] else { panic!("{key:?}") };
    assert!(*computer == key.computer && created.unwrap().plus_days(365) < key.created.unwrap());
    assert!(result.shared.is_empty());
}

#[test]
fn split_times_shortened_volume_ids_and_unnamed_mbam_columns_are_used() {
    let split =
        format!("Host;Date;Time;GMT;KeyId;Key\nPC1;2026-03-29;03:15:00;+02:00;{ID};{KEY}\n");
    assert_eq!(imported(&[&split]).keys[0].created.unwrap().as_millis(), 1_774_746_900_000);

    let list = format!("KeyId : {ID}\nKey : {KEY}\nmsFVE-VolumeGuid : {{124, 81, 3, 163...}}\n");
    assert_eq!(imported(&[&list]).keys[0].volume, Some(VolumeName::Label("7c5103a3".to_owned())));

    let mbam = imported(&[&format!("PC1,CORP,Fixed,{ID},{KEY},2025-11-02 07:14:09.000,1,77\n")]);
    assert_eq!(mbam.keys[0].volume, Some(VolumeName::Label("77".to_owned())));
    assert!(mbam.keys[0].disclosed);
}

#[test]
fn deleted_and_unknown_entra_devices_and_repeated_keys_are_reported() {
    let body = format!(r#"{{"id":"{ID}","deviceId":"{OTHER_ID}","key":"{KEY}"}}"#);
    let batch = format!(r#"{{"responses":[{{"id":"1","status":200,"body":{body}}}]}}"#);

    let twice = imported(&[&batch, &body]);
    let [_columns, repeated, unnamed] = twice.notes.as_slice() else { panic!("{twice:?}") };
    assert!(repeated.contains("repeat a key") && unnamed.contains("only by its device id: 1"));

    let device = format!(
        r#"{{"deviceId":"{OTHER_ID}","displayName":"PC1","deletedDateTime":"2026-01-01T00:00:00Z"}}"#
    );
    assert!(imported(&[&batch, &device]).keys[0].deleted);
}
