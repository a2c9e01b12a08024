//! snapd's recovery keys. Text and bytes are those of secboot's own tests.

use super::*;

const TEXT: &str = "61665-00531-54469-09783-47273-19035-40077-28287";
const BYTES: &[u8] = b"\xe1\xf0\x13\x02\xc5\xd4\x37\x26\xa9\xb8\x5b\x4a\x8d\x9c\x7f\x6e";
const REINSTALL: &str = "12849-13363-13877-14391-12345-12849-13363-13877";

fn of_file(name: &str, file: impl AsRef<[u8]>) -> Harvest {
    let mut harvest = Harvest::default();
    read(name, file.as_ref(), &Columns::new(), &mut harvest).unwrap();
    merge(&mut harvest);
    assert!(!format!("{harvest:?}").contains("54469"), "{harvest:?}");
    harvest
}

fn answer(result: &str) -> String {
    format!(r#"{{"type":"sync","status-code":200,"status":"OK","result":{{{result}}}}}"#)
}

#[test]
fn each_form_gives_the_key_of_the_computer_that_the_file_is_called_after() {
    let generated = answer(&format!(r#""key-id":"tPq3-bX0aa","recovery-key":"{TEXT}""#));
    for (name, file) in [
        ("keys/lab-7.corp.example.key", BYTES.to_vec()),
        ("lab-7.corp.example.txt", format!("recovery:  {TEXT}\r\n").into_bytes()),
        ("lab-7.corp.example", TEXT.into()),
        ("lab-7.corp.example.json", generated.into_bytes()),
    ] {
        let harvest = of_file(name, file);
        assert_eq!(keys(&harvest), [format!("lab-7 - {TEXT}")], "{name}");
        assert_eq!(harvest.keys[0].key.kind(), ProtectorKind::SnapdRecoveryKey);
        assert_eq!(harvest.keys[0].computer.domain, "corp.example");
        assert!(harvest.short.is_empty() && harvest.refused.is_empty(), "{harvest:?}");
    }
}

#[test]
fn the_key_for_a_reinstallation_is_that_of_another_volume() {
    let shown = format!("recovery:   {TEXT}\nreinstall:  {REINSTALL}\n");
    let answered = answer(&format!(r#""recovery-key":"{TEXT}","reinstall-key":"{REINSTALL}""#));
    for file in [shown, answered] {
        let harvest = of_file("lab-7", file);
        let found = harvest.keys.iter().map(|found| (found.key.expose_secret(), found.volume_kind));
        let both = [(TEXT, VolumeKind::OperatingSystem), (REINSTALL, VolumeKind::FixedData)];
        assert_eq!(found.collect::<Vec<_>>(), both);
    }
}

#[test]
fn bytes_are_a_key_whatever_they_look_like_and_only_in_a_file_of_a_key() {
    let marked = of_file("lab-7.key", b"\xff\xfe\0\0{[\n\rPK\xff\xffdn:\n");
    assert_eq!(keys(&marked), ["lab-7 - 65279-00000-23419-03338-19280-65535-28260-02618"]);
    assert!(of_file("empty.csv", "Name,RecoveryKey").keys.is_empty());
}

#[test]
fn keys_whose_computers_nobody_knows_are_not_taken() {
    for name in ["lab-7/recovery.key", "reinstall.key"] {
        let harvest = of_file(name, BYTES);
        assert!(harvest.keys.is_empty() && why(&harvest)[0].contains("call the file after"));
    }
    for file in [
        format!("recovery:  {TEXT}\nrecovery:  {REINSTALL}\n"),
        format!("lab-7\nrecovery:  {TEXT}\nlab-8\nrecovery:  {REINSTALL}\n"),
    ] {
        let harvest = of_file("all.txt", file);
        assert!(harvest.keys.is_empty() && !harvest.short.is_empty(), "{harvest:?}");
    }
}

#[test]
fn a_table_may_hold_them_beside_others() {
    let file = format!(
        "host,key-id,recovery-key\nlab-7,tPq3-bX0aa,{TEXT}\nPC1,{ID},{KEY}\nlab-8,,{}\nlab-9,,{}\n",
        REINSTALL.replace("13877", "73877"),
        TEXT.replace("00531", "531"),
    );
    let harvest = of_file("all.csv", file);
    assert_eq!(keys(&harvest), [format!("PC1 {ID} {KEY}"), format!("lab-7 - {TEXT}")]);
    let causes = ["group 3 is too great", "group 2 has too many or too few characters"];
    assert_eq!(why(&harvest), causes.map(|cause| format!("is like one of snapd, but {cause}")));
    let unnamed = of_file("all.csv", format!("host,fde\nlab-7,{TEXT}\n"));
    assert_eq!(keys(&unnamed), [format!("lab-7 - {TEXT}")]);
}
