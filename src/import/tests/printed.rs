//! Tests for data among the text that tools print. PowerShell 7 wrote the samples. The output of
//! Microsoft's other tools follows their documentation.

use super::*;

#[track_caller]
fn assert_clean(file: &str, expected: &[String]) -> ImportResult {
    let imported = imported(&[file]);
    assert_eq!(keys(&imported), expected, "{file}\n{imported:?}");
    assert!(imported.incomplete.is_empty() && imported.refused.is_empty(), "{file}\n{imported:?}");
    assert!(computers_without_key(&imported).is_empty(), "{file}\n{imported:?}");
    imported
}

fn both() -> [String; 2] {
    [format!("PC1 {ID} {KEY}"), format!("PC2 {OTHER_ID} {OTHER}")]
}

#[test]
fn powershell_tables_lists_and_transcripts_are_read() {
    for file in [
        include_str!("../samples/pwsh-table-wrapped.txt"),
        include_str!("../samples/pwsh-table-without-header.txt"),
        include_str!("../samples/pwsh-list-coloured.txt"),
        include_str!("../samples/pwsh-transcript-table.txt"),
        include_str!("../samples/pwsh-transcript-json.txt"),
    ] {
        let imported = assert_clean(&file.replace('\n', "\r\n"), &expected());
        assert!(imported.keys.iter().all(|key| key.created.is_some()), "{imported:?}");
    }
    let failed = imported(&[include_str!("../samples/pwsh-transcript-csv.txt")]);
    assert_eq!((keys(&failed), failed.computers.len()), (expected(), 3));
    assert_eq!(failed.keys.iter().map(|key| key.location.line).min(), Some(22));
    assert_eq!(failed.incomplete[0].symptom, "the exporting tool reported an error (line 29, 34)");
    let cut = imported(&[include_str!("../samples/pwsh-table-cut.txt")]);
    assert!(cut.keys.is_empty() && cut.refused.len() == 6, "{cut:?}");
    assert!(reasons(&cut).iter().all(|reason| reason.contains("was cut off")));
}

#[test]
fn database_clients_are_read_with_and_without_a_header() {
    let rows = |between: &str| {
        let row = |cells: [&str; 3]| cells.join(between);
        format!("{}\n{}\n", row(["PC1", ID, KEY]), row(["PC2", OTHER_ID, OTHER]))
    };
    let (context, count) = ("Changed database context to 'MBAM'.\n", "\n(2 rows affected)\n");
    let wide = format!("{:8} {:36} RecoveryKey", "Name", "RecoveryKeyId");
    let ruler = format!("{} {} {}", "-".repeat(8), "-".repeat(36), "-".repeat(55));
    for file in [
        format!("{context}Name,RecoveryKeyId,RecoveryKey\n----,---,---\n{}{count}", rows(",")),
        format!("Der Datenbankkontext wurde geändert.\nName|KeyId|Key\n{}(2 Zeilen)\n", rows("|")),
        format!(
            "Name RecoveryKeyId RecoveryKey\n---- ------------- -----------\n{}{count}",
            rows(" ")
        ),
        format!(
            "{wide}\n{ruler}\nPC1      {ID} {KEY}\n{wide}\n{ruler}\nPC2      {OTHER_ID} {OTHER}\n{count}"
        ),
        format!("{context}{}{count}", rows(",")),
        format!("{}{count}", rows("   ")),
        format!("Starting copy...\n{}\n2 rows copied.\n", rows("\t").replace('\n', "\t\0\n")),
        format!(
            "+--+--+--+\n| Name | KeyId | Key |\n+--+\n| PC1 | {ID} | {KEY} |\n| PC2 | {OTHER_ID} | {OTHER} |\n"
        ),
        format!(
            "#TYPE a\nName,KeyId,Key\nPC1,{ID},{KEY}\n\u{feff}#TYPE a\nKey,Name,KeyId\n{OTHER},PC2,{OTHER_ID}\n"
        ),
    ] {
        assert_clean(&file, &both());
    }
    let notes = imported(&[&format!("{context}{}", rows("\t"))]).notes.join("\n");
    assert!(notes.contains("computer=1, id=2, key=3") && notes.contains(": 1 (line 1)"), "{notes}");
}

#[test]
fn table_without_a_header_and_with_two_guids_needs_the_id_column() {
    let file = format!("PC1\t{OTHER_ID}\t{ID}\t{KEY}\n");
    let mut imported = ImportResult::default();
    let error = read("f", file.as_bytes(), &ColumnOverrides::new(), &mut imported).unwrap_err();
    assert!(error.to_string().contains("--column id=NUMBER"), "{error}");
    let chosen = ColumnOverrides::from([("id".to_owned(), "3".to_owned())]);
    read("f", file.as_bytes(), &chosen, &mut imported).unwrap();
    assert_eq!(keys(&imported), [format!("PC1 {ID} {KEY}")]);
}

#[test]
fn each_command_of_a_session_may_print_another_format() {
    let file = format!(
        "PS C:\\> Get-ChildItem\n\nMode  Name\n----  ----\n-a--- keys.csv\n\n\
         PS C:\\> type keys.csv\nName,KeyId,Key\nPC1,{ID},{KEY}\n\
         mia@admin:~$ curl -i https://graph\nHTTP/2 200\ncontent-type: application/json\n\n\
         {{\"value\":[{{\"host\":\"PC2\",\"id\":\"{OTHER_ID}\",\"key\":\"{OTHER}\"}}]}}done\n\
         PS C:\\> exit\n"
    );
    let imported = assert_clean(&file, &both());
    assert!(imported.notes.iter().any(|note| note.contains("(line 1, 3, 5, 7, 10-12, 14-15)")));
    let empty = super::imported(&["PS C:\\> whoami\ncorp\\mia\n"]);
    assert!(empty.incomplete[0].symptom.contains("none of its commands"), "{empty:?}");
}

#[test]
fn errors_of_the_exporting_tool_make_the_import_incomplete() {
    let ldif = include_str!("../samples/ldapsearch-paged-LLL.ldif");
    let prompted =
        imported(&[&format!("SASL/GSSAPI authentication started\nEnter LDAP Password: {ldif}")]);
    assert_eq!((keys(&prompted), prompted.incomplete.len()), (expected(), 0));
    for error in [
        "Size limit exceeded (4)",
        "Msg 229, Level 14, State 5, Server SQL1, Line 1",
        "Get-ADObject : The server has returned the following error: invalid enumeration context.",
        "HTTP/1.1 429 Too Many Requests",
    ] {
        let imported = imported(&[&format!("{ldif}\n{error}\n")]);
        assert_eq!(keys(&imported), expected());
        assert!(imported.incomplete[0].symptom.contains("reported an error"), "{error}");
    }
}

#[test]
fn manage_bde_names_the_computer_and_the_volume() {
    let run = |computer: &str, volume: &str, id: &str, key: &str| {
        format!(
            "BitLocker Drive Encryption: Configuration Tool version 10.0.22621\n\
             Copyright (C) 2013 Microsoft Corporation. All rights reserved.\n\nComputer Name: {computer}\n\n\
             Volume {volume}: [Disk]\nAll Key Protectors\n\n    TPM:\n      ID: {{22222222-2222-4222-8222-222222222222}}\n      \
             PCR Validation Profile:\n        7, 11\n\n    Numerical Password:\n      ID: {{{id}}}\n      Password:\n        {key}\n\n"
        )
    };
    let imported =
        assert_clean(&(run("PC1", "C", ID, KEY) + &run("PC2", "D", OTHER_ID, OTHER)), &both());
    let kinds: Vec<_> = imported.keys.iter().map(|key| key.volume_kind).collect();
    assert_eq!(kinds, [VolumeKind::FixedData, VolumeKind::OperatingSystem]);
    let protectors = format!(
        "KeyProtectorId   : {{{OTHER_ID}}}\nKeyProtectorType : Tpm\nRecoveryPassword : \n\n\
         KeyProtectorId   : {{{ID}}}\nKeyProtectorType : RecoveryPassword\nRecoveryPassword : {KEY}\n"
    );
    assert_clean(&protectors, &[format!(" {ID} {KEY}")]);
}

#[test]
fn labelled_records_keep_each_key_with_its_id_in_any_order() {
    let records = |record: &dyn Fn(&str, &str, &str) -> String| {
        record("PC1", ID, KEY) + &record("PC2", OTHER_ID, OTHER)
    };
    let viewer = |host: &str, id: &str, key: &str| {
        format!("Recovery Password:\n{key}\n\nComputer: {host}\nPassword ID: {id}\n\n")
    };
    for file in [
        records(&viewer),
        records(&|host, id, key| viewer(host, id, &format!("\t{}\n\t{}", &key[..28], &key[28..]))),
        records(&|host, id, key| format!("Computer: {host}\nKey ID: {id}\nRecovery Key: {key}\n")),
    ] {
        assert_clean(&file, &both());
    }
    let second_has_id =
        format!("Computer: PC1\nKey: {KEY}\nComputer: PC2\nID: {OTHER_ID}\nKey: {OTHER}");
    assert_clean(&second_has_id, &[format!("PC1 - {KEY}"), format!("PC2 {OTHER_ID} {OTHER}")]);
    let one_computer = format!("Computer: PC1\nID: {ID}\nKey: {KEY}\nID: {OTHER_ID}\nKey: {OTHER}");
    assert_clean(&one_computer, &[format!("PC1 {OTHER_ID} {OTHER}"), format!("PC1 {ID} {KEY}")]);
}

#[test]
fn dsquery_ldp_and_unpadded_sqlcmd_are_read() {
    let dn = format!("CN=2026-03-29T03:15:00-00:00{{{ID}}},CN=PC1,OU=New York,DC=corp,DC=example");
    for file in [
        format!("  {:120}  msFVE-RecoveryPassword  \n  {dn:120}  {KEY}  \n", "distinguishedName"),
        format!("Getting 1 entries:\nDn: {dn}\n\tmsFVE-RecoveryPassword: {KEY}; \n\n"),
        format!(
            "Name VolumeType KeyId Key\n---- ---------- ----- ---\nPC1 Fixed Data Volume {ID} {KEY}"
        ),
    ] {
        assert_clean(&file, &[format!("PC1 {ID} {KEY}")]);
    }
}
