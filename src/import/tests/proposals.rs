//! Tests of exports whose columns are found by their content and position.

use super::guesses::with_columns;
use super::*;

const FOREIGN: &str = "1ab40ab2-32a8-4b00-b6b5-ba724e407de9";

/// Returns a file with two computers. In `record`, `$N`, `$I` and `$K` stand for the computer's
/// number, the id and the key, and `$G` for another GUID.
fn file(frame: &str, record: &str, between: &str) -> String {
    let records = [("1", ID, KEY), ("2", OTHER_ID, OTHER)].map(|(number, id, key)| {
        let record = record.replace("$G", &FOREIGN.replace('9', number));
        record.replace("$N", number).replace("$I", id).replace("$K", key)
    });
    frame.replace("$R", &records.join(between))
}

/// Checks the proposals for a file, and that both keys are complete once they are confirmed.
fn confirm(file: &str, expected: &str) -> Imported {
    let first = imported(&[file]);
    let columns: Vec<_> =
        first.proposals.iter().map(|proposal| (proposal.field, &*proposal.column)).collect();
    let shown: Vec<_> = columns.iter().map(|(field, name)| format!("{field}={name}")).collect();
    assert_eq!(shown.join(" "), expected, "{file}\n{first:?}");

    let mut ids = first.proposals.iter().filter(|proposal| proposal.field == "id");
    assert!(ids.all(|proposal| proposal.is_doubtful), "{file}");

    let confirmed = with_columns(file, &columns);
    assert_eq!(
        keys(&confirmed),
        [format!("PC-1 {ID} {KEY}"), format!("PC-2 {OTHER_ID} {OTHER}")],
        "{file}"
    );
    let problems = confirmed.proposals.len() + confirmed.refused.len() + confirmed.incomplete.len();
    assert_eq!(problems, 0, "{file}\n{confirmed:?}");
    confirmed
}

#[test]
fn columns_of_tables_are_proposed_in_any_language() {
    for (header, row, expected) in [
        ("Rechner;ID;Schlüssel\n", "PC-$N;$I;$K", "computer=Rechner id=ID"),
        (
            "甲,乙,丙,丁,戊,己\n",
            "$N5CG7,u$N@corp.example,PC-$N,$I,$K,2026-01-0$N",
            "computer=丙 id=丁 user=乙 time=己",
        ),
        ("Name,Kone,KeyId,Key\n", "Anna $N,PC-$N,$I,$K", "computer=Kone"),
        ("Key,Computer,KeyId,Wert\n", "IT-$N,PC-$N,$I,$K", "key=Wert"),
        ("", "anna,PC-$N,$G,$I,$K", "computer=2 id=4"),
        (
            "Kone,Teksti\n",
            "PC-$N,\"Numerical Password:\n ID: {$I}\n Password:\n $K\n\"",
            "computer=Kone",
        ),
        ("| A | B | C |\n|--|--|--|\n", "| PC-$N | $I | $K |", "computer=A id=B"),
        ("Report\n\nKone,RecoveryKey\n", "PC-$N,C: ID $I key $K", "computer=Kone"),
        ("", "Kone: PC-$N\nTunnus: $I\nAvain: $K\n", "computer=Kone id=Tunnus"),
    ] {
        confirm(&file(&format!("{header}$R\n"), row, "\n"), expected);
    }
}

#[test]
fn name_of_a_volume_does_not_become_the_computer() {
    let record = r#"{"node":{"name":"PC-$N"},"sys":{"volumes":{"D":{"name":"Windows","identifier":"$I","recoveryPassword":"$K"}}}}"#;
    let export = file(r#"[{"other":1},$R]"#, record, ",");
    assert!(imported(&[&export]).keys.iter().all(|key| key.computer.name.is_empty()));

    let confirmed = confirm(&export, "computer=node.name id=sys.volumes.*.identifier");
    assert_eq!(confirmed.keys[0].volume_kind, VolumeKind::FixedData);

    for id in ["identifier", "sys.volumes.C.identifier", "$[*].sys.volumes.*.identifier"] {
        let named = with_columns(&export, &[("computer", "/node/name"), ("id", id)]);
        assert_eq!(keys(&named), keys(&confirmed));
    }

    let third = "471207-278498-422125-177177-561902-537405-468006-693451";
    let flat = imported(&[&format!("Name,Key\nWindows,{KEY}\nWindows,{OTHER}\nWindows,{third}\n")]);
    assert!(flat.proposals[0].is_required && flat.proposals[0].is_doubtful);
}

#[test]
fn paths_of_nested_records_are_proposed() {
    for (frame, record, expected) in [
        ("[$R]", r#"["PC-$N","$I","$K"]"#, "computer=1 id=2"),
        ("[$R]", r#"{"pc":"PC-$N","b":{"guid":"$I","value":"$K"}}"#, "id=b.guid"),
        ("{$R}", r#""PC-$N":{"$I":"$K"}"#, "computer=* id=*.*"),
        ("[$R]", r#"{"host":"PC-$N","data":{"keyId":"$I","key":"$K"}}"#, ""),
        (
            r#"{"name":"Acme","devices":[$R]}"#,
            r#"{"id":"$G","name":"PC-$N","fields":[{"name":"A","value":"$I"},{"name":"Bl","value":"$K"}]}"#,
            "computer=devices.name id=devices.fields.A",
        ),
        ("<a>$R</a>", r#"<b n="PC-$N"><c><i>$I</i><k>$K</k></c></b>"#, "computer=b.n id=b.c.i"),
        (
            "<Objs>$R</Objs>",
            r#"<Obj><MS><S N="Host">PC-$N</S><S N="KeyId">$I</S><S N="Key">$K</S></MS></Obj>"#,
            "",
        ),
    ] {
        confirm(&file(frame, record, if frame.starts_with('<') { "" } else { "," }), expected);
    }
}

#[test]
fn list_below_any_name_may_be_longer_than_a_record() {
    let filler = "x".repeat(50_000);
    let json = format!(r#"{{"pc":"PC-$N","keyId":"$I","key":"$K","x":"{filler}"}}"#);
    let xml = format!(r#"<b pc="PC-$N" keyId="$I" key="$K" x="{filler}"/>"#);

    for (frame, record, between) in
        [(r#"{"a":{"b":[$R]}}"#, json, ","), ("<r><a>$R</a></r>", xml, "")]
    {
        let export = file(frame, &vec![record; 13].join(between), between);
        assert_eq!(imported(&[&export]).computers, 2);
    }
}

#[test]
fn ids_in_a_text_are_paired_by_position() {
    for (frame, record, between) in [
        ("$R; E: not encrypted", "C: ID $I key $K", "; "),
        ("$R TPM And PIN: ID: $G", "ID $I key $K", " "),
        ("$R", "$K (Kennung $I)", " "),
        ("$R", "TPM ID: $G $K ID: $I", " "),
        ("locked $G\n$R", "$K $I", "\n"),
        ("$R", "{$I}=$K", "|"),
    ] {
        let text = file(frame, record, between).replace("$G", FOREIGN);
        let result = imported(&[&format!("Computer,Notes\nPC,\"{text}\"\n")]);
        assert_eq!(
            keys(&result),
            [format!("PC {OTHER_ID} {OTHER}"), format!("PC {ID} {KEY}")],
            "{text}"
        );
    }

    let unclear = format!("Computer,Notes\nPC,ids {FOREIGN} {ID} {OTHER_ID} keys {KEY} {OTHER}\n");
    assert!(imported(&[&unclear]).keys.iter().all(|key| key.protector.is_none()));
}

#[test]
fn user_is_read_unless_it_is_a_placeholder_or_a_key() {
    for (user, expected) in [("CORP\\eve", Some("CORP\\eve")), ("N/A", None), (OTHER, None)] {
        let result = imported(&[&format!("Computer,Key,User\nPC,{KEY},{user}\n")]);
        assert_eq!(result.keys[0].user.as_deref(), expected);
    }
}
