//! Tests for snapd's recovery keys. The text and bytes come from secboot's own tests.

use super::*;

const TEXT: &str = "61665-00531-54469-09783-47273-19035-40077-28287";
const BYTES: &[u8] = b"\xe1\xf0\x13\x02\xc5\xd4\x37\x26\xa9\xb8\x5b\x4a\x8d\x9c\x7f\x6e";
const REINSTALL: &str = "12849-13363-13877-14391-12345-12849-13363-13877";

fn import_file(name: &str, file: impl AsRef<[u8]>) -> Imported {
    let mut imported = ImportResult::default();
    read(name, file.as_ref(), &ColumnOverrides::new(), &mut imported).unwrap();
    let imported = merged(imported);
    assert!(!format!("{imported:?}").contains("54469"), "{imported:?}");
    imported
}

fn api_response(result: &str) -> String {
    format!(r#"{{"type":"sync","status-code":200,"status":"OK","result":{{{result}}}}}"#)
}

#[test]
fn every_format_takes_the_computer_name_from_the_file_name() {
    let generated = api_response(&format!(r#""key-id":"tPq3-bX0aa","recovery-key":"{TEXT}""#));
    for (name, file) in [
        ("keys/lab-7.corp.example.key", BYTES.to_vec()),
        ("lab-7.corp.example.txt", format!("recovery:  {TEXT}\r\n").into_bytes()),
        ("lab-7.corp.example", TEXT.into()),
        ("lab-7.corp.example.json", generated.into_bytes()),
    ] {
        let imported = import_file(name, file);
        assert_eq!(keys(&imported), [format!("lab-7 - {TEXT}")], "{name}");
        assert_eq!(imported.keys[0].key.kind(), ProtectorKind::SnapdRecoveryKey);
        assert_eq!(imported.keys[0].computer.domain, "corp.example");
        assert!(imported.incomplete.is_empty() && imported.refused.is_empty(), "{imported:?}");
    }
}

#[test]
fn reinstall_key_belongs_to_another_volume() {
    let shown = format!("recovery:   {TEXT}\nreinstall:  {REINSTALL}\n");
    let answered =
        api_response(&format!(r#""recovery-key":"{TEXT}","reinstall-key":"{REINSTALL}""#));
    for file in [shown, answered] {
        let imported = import_file("lab-7", file);
        let kinds = imported.keys.iter().map(|key| (key.key.expose_secret(), key.volume_kind));
        let both = [(TEXT, VolumeKind::OperatingSystem), (REINSTALL, VolumeKind::FixedData)];
        assert_eq!(kinds.collect::<Vec<_>>(), both);
    }
}

#[test]
fn any_16_bytes_are_a_key_but_only_in_a_key_file() {
    let marked = import_file("lab-7.key", b"\xff\xfe\0\0{[\n\rPK\xff\xffdn:\n");
    assert_eq!(keys(&marked), ["lab-7 - 65279-00000-23419-03338-19280-65535-28260-02618"]);
    assert!(import_file("empty.csv", "Name,RecoveryKey").keys.is_empty());
}

#[test]
fn keys_without_a_computer_name_are_not_imported() {
    for name in ["lab-7/recovery.key", "reinstall.key"] {
        let imported = import_file(name, BYTES);
        assert!(imported.keys.is_empty() && reasons(&imported)[0].contains("name the file after"));
    }

    for file in [
        format!("recovery:  {TEXT}\nrecovery:  {REINSTALL}\n"),
        format!("lab-7\nrecovery:  {TEXT}\nlab-8\nrecovery:  {REINSTALL}\n"),
    ] {
        let imported = import_file("all.txt", file);
        assert!(imported.keys.is_empty() && !imported.incomplete.is_empty(), "{imported:?}");
    }
}

#[test]
fn table_may_mix_snapd_keys_with_other_keys() {
    let file = format!(
        "host,key-id,recovery-key\nlab-7,tPq3-bX0aa,{TEXT}\nPC1,{ID},{KEY}\nlab-8,,{}\nlab-9,,{}\n",
        REINSTALL.replace("13877", "73877"),
        TEXT.replace("00531", "531"),
    );

    let imported = import_file("all.csv", file);
    assert_eq!(keys(&imported), [format!("PC1 {ID} {KEY}"), format!("lab-7 - {TEXT}")]);
    let causes = ["group 3 is too large", "group 2 has too many or too few characters"];
    assert_eq!(
        reasons(&imported),
        causes.map(|cause| format!("looks like a snapd key, but {cause}"))
    );

    let unnamed = import_file("all.csv", format!("host,fde\nlab-7,{TEXT}\n"));
    assert_eq!(keys(&unnamed), [format!("lab-7 - {TEXT}")]);
}
