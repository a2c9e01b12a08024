//! Tests for data among the text that tools print. PowerShell 7 wrote the samples. The output of
//! Microsoft's other tools follows their documentation.

use super::*;

#[track_caller]
fn assert_clean(file: &str, expected: &[String]) -> Imported {
    let imported = imported(&[file]);
    assert_eq!(keys(&imported), expected, "{file}\n{imported:?}");
    assert!(imported.incomplete.is_empty() && imported.refused.is_empty(), "{file}\n{imported:?}");
    assert!(imported.without_key.is_empty(), "{file}\n{imported:?}");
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
    assert_eq!((keys(&failed), failed.computers), (expected(), 3));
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

    let context = "Changed database context to 'MBAM'.\n";
    let count = "\n(2 rows affected)\n";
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
            "{wide}\n{ruler}\nPC1      {ID} {KEY}\n{wide}\n{ruler}\nPC2      {OTHER_ID} {OTHER}\n\
             {count}"
        ),
        format!("{context}{}{count}", rows(",")),
        format!("{}{count}", rows("   ")),
        format!("Starting copy...\n{}\n2 rows copied.\n", rows("\t").replace('\n', "\t\0\n")),
        format!(
            "+--+--+--+\n| Name | KeyId | Key |\n+--+\n| PC1 | {ID} | {KEY} |\n\
             | PC2 | {OTHER_ID} | {OTHER} |\n"
        ),
        format!(
            "#TYPE a\nName,KeyId,Key\nPC1,{ID},{KEY}\n\u{feff}#TYPE a\nKey,Name,KeyId\n\
             {OTHER},PC2,{OTHER_ID}\n"
        ),
    ] {
        assert_clean(&file, &both());
    }

    let notes = imported(&[&format!("{context}{}", rows("\t"))]).notes.join("\n");
    assert!(
        notes.contains(r#"computer="1", id="2", key="3""#) && notes.contains(": 1 (line 1)"),
        "{notes}"
    );
}

#[test]
fn table_without_a_header_and_with_two_guids_needs_the_id_column() {
    let file = format!("PC1\t{OTHER_ID}\t{ID}\t{KEY}\n");
    let mut imported = ImportResult::default();
    let undecided = super::imported(&[&file]);
    assert!(undecided.proposals[0].is_required && undecided.keys[0].protector.is_none());
    assert_eq!(undecided.proposals[0].alternatives.len(), 1);

    let chosen = ColumnOverrides::from([("id".to_owned(), "3".to_owned())]);
    read("f", file.as_bytes(), &chosen, &mut imported).unwrap();
    assert_eq!(keys(&merged(imported)), [format!("PC1 {ID} {KEY}")]);
}

#[test]
fn each_command_of_a_session_may_print_another_format() {
    let file = format!(
        "PS C:\\> Get-ChildItem\n\nMode  Name\n----  ----\n-a--- keys.csv\n\n\
         PS C:\\> type keys.csv\nName,KeyId,Key\nPC1,{ID},{KEY}\n\
         mia@admin:~$ curl -i https://graph\nHTTP/2 200\ncontent-type: application/json\n\n\
         {{\"value\":[{{\"host\":\"PC2\",\"keyId\":\"{OTHER_ID}\",\"key\":\"{OTHER}\"}}]}}done\n\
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
             Copyright (C) 2013 Microsoft Corporation. All rights reserved.\n\n\
             Computer Name: {computer}\n\n\
             Volume {volume}: [Disk]\nAll Key Protectors\n\
             \n    TPM:\n      ID: {{22222222-2222-4222-8222-222222222222}}\n      \
             PCR Validation Profile:\n        7, 11\n\
             \n    Numerical Password:\n      ID: {{{id}}}\n      Password:\n        {key}\n\n"
        )
    };

    let imported =
        assert_clean(&(run("PC1", "C", ID, KEY) + &run("PC2", "D", OTHER_ID, OTHER)), &both());
    let kinds: Vec<_> = imported.keys.iter().map(|key| key.volume_kind).collect();
    assert_eq!(kinds, [VolumeKind::FixedData, VolumeKind::OperatingSystem]);

    let protectors = format!(
        "KeyProtectorId   : {{{OTHER_ID}}}\nKeyProtectorType : Tpm\nRecoveryPassword : \n\n\
         KeyProtectorId   : {{{ID}}}\nKeyProtectorType : RecoveryPassword\n\
         RecoveryPassword : {KEY}\n"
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

fn error_of(file: &str) -> String {
    let mut imported = ImportResult::default();
    let error = read("f", file.as_bytes(), &ColumnOverrides::new(), &mut imported).unwrap_err();
    let imported = merged(imported);
    assert!(keys(&imported).iter().all(|key| both().contains(key)), "{imported:?}");
    error.to_string()
}

fn wrap(line: &str, width: usize, between: &str) -> String {
    let pieces: Vec<_> = line.as_bytes().chunks(width).map(String::from_utf8_lossy).collect();
    pieces.join(between) + "\n"
}

#[test]
fn wrapped_sqlcmd_tables_are_read_at_any_width() {
    let table = |width, separator: &str, between: &str| -> String {
        let line = |[host, id, key]: [&str; 3]| {
            wrap(&format!("{host:64}{separator}{id:36}{separator}{key:100}"), width, between)
        };
        let dashes = [64, 36, 100].map(|count| "-".repeat(count));
        let ruler = [dashes[0].as_str(), &dashes[1], &dashes[2]];
        let rows = [["Name", "KeyId", "Key"], ruler, ["PC1", ID, KEY], ["PC2", OTHER_ID, OTHER]];
        rows.map(line).concat() + "\n(2 rows affected)\n"
    };

    for width in [40, 80, 120, 200] {
        for separator in [" ", ","] {
            assert_clean(&table(width, separator, "\n"), &both());
        }
    }

    let trimmed: String =
        table(80, " ", "\n").lines().map(|line| line.trim_end().to_owned() + "\n").collect();
    assert_clean(&trimmed, &both());
    assert!(error_of(&trimmed.replace("PC2", "\nPC2")).contains("does not fit"));

    let tabs = table(80, " ", "\n")
        .lines()
        .enumerate()
        .map(|(at, line)| {
            let (first, tab) = if at % 3 == 0 { (" ", "") } else { ("", "\t") };
            if at < 12 { format!("{first}{tab}{line}\n") } else { String::new() }
        })
        .collect::<String>();
    assert_clean(&tabs.replace(" PC", "\n PC"), &both());
}

#[test]
fn rows_of_for_json_are_joined_unless_they_are_cut_off() {
    let header = "JSON_F52E2B61-18A1-11d1-B105-00805F49916B\n--------\n";
    let json = |filler: usize| {
        let filler = "x".repeat(filler);
        format!(
            r#"[{{"Name":"PC1","KeyId":"{ID}","Key":"{KEY}","Note":"{filler}"}},{{"Name":"PC2","Disclosed":false,"KeyId":"{OTHER_ID}","Key":"{OTHER}"}}]"#
        )
    };

    // A row ends at every position of the second object.
    for filler in 1750..1920 {
        assert_clean(&wrap(&json(filler), 2033, "\n"), &both());
        assert_clean(&format!("{header}{}", wrap(&json(filler), 2033, "    \n")), &both());
    }

    let cut = format!("{header}[{{\"Name\":\"PC1\",\"KeyId\":\"{ID}\",\n\"Key\":\"{OTHER}\"}}]\n");
    assert!(error_of(&cut).contains("sqlcmd -y 0"));
}

#[test]
fn nested_keys_inherit_their_computer_but_no_id() {
    let file = format!(
        r#"{{"root":[{{"Name":"PC1","v":[{{"VolumeId":7,"k":[{{"KeyId":"{ID}","Key":"{KEY}"}}]}}]}},
        {{"Name":"PC2","Keys":[{{"Name":"2026-03-29T03:15:00-00:00{{{OTHER_ID}}}","Key":"{OTHER}"}}]}}]}}"#
    );
    let nested = assert_clean(&file, &both());
    assert!(nested.keys.iter().any(|key| key.volume == Some(VolumeName::Label("7".to_owned()))));

    let file = format!(r#"{{"Name":"PC1","Id":"{ID}","Keys":{{"Key":"{KEY}"}}}}"#);
    assert_clean(&file, &[format!("PC1 - {KEY}")]);
}

#[test]
fn headings_name_the_computer_of_the_keys_below_them() {
    let table = |id, key| format!("{:36} Key\n{:36} ---\n{id} {key}\n\n", "KeyId", "-----");
    let list = |id, key| format!("KeyId : {id}\nKey   : {key}\n\n");

    for [one, two] in
        [[table(ID, KEY), table(OTHER_ID, OTHER)], [list(ID, KEY), list(OTHER_ID, OTHER)]]
    {
        assert_clean(
            &format!("\n   ComputerName: PC1\n\n{one}   ComputerName: PC2\n\n{two}"),
            &both(),
        );
        let below = format!("{one}Computer: PC1\n\n{two}Computer: PC2\n");
        assert_clean(&below, &[format!(" {OTHER_ID} {OTHER}"), format!(" {ID} {KEY}")]);
    }

    let named = format!("Computer: DC1\n\nName  : PC1\n{}", list(ID, KEY));
    assert_clean(&named, &[format!("PC1 {ID} {KEY}")]);
}

#[test]
fn listings_without_separators_are_split_only_if_that_is_certain() {
    let dn =
        |host, id| format!("CN=2026-03-29T03:15:00-00:00{{{id}}},CN={host},DC=corp,DC=example");
    let one = dn("PC1", ID);
    let two = dn("PC2", OTHER_ID);
    let name = "distinguishedName:";
    let key = "msFVE-RecoveryPassword:";
    let volume = format!("msFVE-VolumeGuid:{}", " 0xab".repeat(16));

    for file in [
        format!("{name} {one}\n{key} {KEY}\n{volume}\n{name} {two}\n{key} {OTHER}\n{volume}\n"),
        format!("{key} {KEY}\n{volume}\n{name} {one}\n{key} {OTHER}\n{volume}\n{name} {two}\n"),
        format!(
            "Writing out entries.dn: {one}\n{key} {KEY}\n{volume}\n\n.dn: {two}\n{key} {OTHER}\n\
             {volume}\n"
        ),
    ] {
        assert!(assert_clean(&file, &both()).keys.iter().all(|key| key.volume.is_some()));
    }

    // The key may belong to either name.
    let unclear = imported(&[&format!("{name} {one}\n{key} {OTHER}\n{name} {two}\n")]);
    assert!(unclear.keys.is_empty() && unclear.refused.len() == 1, "{unclear:?}");
}

#[test]
fn date_and_time_may_be_neighbouring_columns() {
    let row = |cells: [&str; 5]| {
        let [host, date, time, id, key] = cells;
        format!("{host:4} {date:10} {time:8} {id:36} {key}\n")
    };
    let file = row(["Name", "Date", "Time", "KeyId", "Key"])
        + &row(["----", "----", "----", "-----", "---"])
        + &row(["PC1", "2024-03-04", "10:00:00", ID, KEY]);

    assert!(assert_clean(&file, &[format!("PC1 {ID} {KEY}")]).keys[0].created.is_some());
}

#[test]
fn fewer_rows_than_the_query_returned_are_reported() {
    for table in ["Name,KeyId,Key\nPC1,", "Name KeyId Key\n---- ----- ---\nPC1 "] {
        let between = &table[table.len() - 1..];
        let short = imported(&[&format!("{table}{ID}{between}{KEY}\n\n(5 rows affected)\n")]);
        assert_eq!(
            short.incomplete[0].symptom,
            "the query returned 5 rows, but the file has only 1"
        );
    }
}
