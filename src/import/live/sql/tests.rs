use super::*;

/// Builds the tables that a login can see from pairs of table name and column names.
fn tables(schema: &str, seen: &[(&str, &str)]) -> Tables {
    let mut tables = Tables::default();
    for (table, columns) in seen {
        for column in columns.split_whitespace() {
            let cell = |text: &str| Some(Zeroizing::new(text.to_owned()));
            tables.add(vec![cell(schema), cell(table), cell(column)]);
        }
    }
    tables
}

fn mbam() -> Tables {
    tables(
        "RecoveryAndHardwareCore",
        &[
            ("Machines", "Id Name DomainId LastUpdateTime"),
            ("Domains", "Id DomainName"),
            ("Machines_Volumes", "MachineId VolumeId"),
            ("Volumes", "Id VolumeTypeId"),
            ("VolumeTypes", "Id TypeName"),
            ("Keys", "VolumeId RecoveryKeyId RecoveryKey LastUpdateTime Disclosed"),
        ],
    )
}

#[test]
fn mbam_query_uses_plain_left_joins() {
    assert_eq!(
        mbam().keys_query().unwrap(),
        "SELECT m.Name, d.DomainName, t.TypeName, CONVERT(nvarchar(36), k.RecoveryKeyId), \
         CONVERT(nvarchar(100), k.RecoveryKey), \
         CONVERT(nvarchar(33), k.LastUpdateTime, 126), CONVERT(nvarchar(5), k.Disclosed), \
         CONVERT(nvarchar(36), k.VolumeId) \
         FROM [RecoveryAndHardwareCore].[Keys] k \
         LEFT JOIN [RecoveryAndHardwareCore].[Machines_Volumes] mv ON mv.VolumeId = k.VolumeId \
         LEFT JOIN [RecoveryAndHardwareCore].[Machines] m ON m.Id = mv.MachineId \
         LEFT JOIN [RecoveryAndHardwareCore].[Domains] d ON d.Id = m.DomainId \
         LEFT JOIN [RecoveryAndHardwareCore].[Volumes] v ON v.Id = k.VolumeId \
         LEFT JOIN [RecoveryAndHardwareCore].[VolumeTypes] t ON t.Id = v.VolumeTypeId"
    );
}

#[test]
fn configmgr_decrypts_its_keys_and_may_lack_columns() {
    let mut tables = tables(
        "dbo",
        &[
            ("RecoveryAndHardwareCore_Machines", "Id Name"),
            ("RecoveryAndHardwareCore_Machines_Volumes", "MachineId VolumeId"),
            ("RecoveryAndHardwareCore_Keys", "VolumeId RecoveryKeyId RecoveryKey"),
        ],
    );

    assert_eq!(
        tables.keys_query().unwrap(),
        "SELECT m.Name, CAST(NULL AS nvarchar(1)), CAST(NULL AS nvarchar(1)), \
         CONVERT(nvarchar(36), k.RecoveryKeyId), \
         CONVERT(nvarchar(100), RecoveryAndHardwareCore.DecryptString(k.RecoveryKey, DEFAULT)), \
         CAST(NULL AS nvarchar(1)), CAST(NULL AS nvarchar(1)), CONVERT(nvarchar(36), k.VolumeId) \
         FROM [dbo].[RecoveryAndHardwareCore_Keys] k \
         LEFT JOIN [dbo].[RecoveryAndHardwareCore_Machines_Volumes] mv ON mv.VolumeId = k.VolumeId \
         LEFT JOIN [dbo].[RecoveryAndHardwareCore_Machines] m ON m.Id = mv.MachineId"
    );

    tables.columns.remove("keys");
    assert_eq!(
        tables.keys_query().unwrap_err(),
        "table [dbo].[RecoveryAndHardwareCore_Keys] with VolumeId, RecoveryKeyId, RecoveryKey"
    );
}

#[test]
fn a_connection_string_is_refused_without_repeating_its_password() {
    for bad in ["server=a;password='Hidden-1", "Hidden-1", "server=tcp:a,Hidden-1;user=b"] {
        let error = config(bad).unwrap_err().to_string();
        assert!(error.contains("server=HOST") && !error.contains("Hidden-1"), "{error}");
    }

    let windows = config("server=a;Integrated Security=SSPI").unwrap_err().to_string();
    assert!(windows.contains("a Windows account can't log in"), "{windows}");
}

#[tokio::test]
async fn non_tds_server_gives_an_error_with_its_address() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = async {
        use tokio::io::AsyncWriteExt as _;
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
    };

    let connection = format!("server=127.0.0.1,{port};user=a;password=b");
    let mut results = ImportResult::default();
    let ((), read) =
        tokio::join!(server, read(&connection, None, &mut results, |_, _| panic!("a row")));

    let error = read.unwrap_err().to_string();
    assert!(error.starts_with(&format!("127.0.0.1:{port}: ")), "{error}");
}
