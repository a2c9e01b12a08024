//! The tables of MBAM 2.5 and of ConfigMgr over TDS: recovery keys as [`Row`]s.
//!
//! Plain SELECTs only. The documented procedure `GetRecoveryKey` marks each key that it gives as disclosed, and every client would replace its
//! key. The joins are left joins: a key whose machine is gone is still a key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use tiberius::{AuthMethod, Client, Config, EncryptionLevel, SqlBrowser as _};
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt as _};
use zeroize::Zeroizing;

use crate::{Computer, Harvest, Place, Row};

/// Longest time for a connection.
const CONNECT: Duration = Duration::from_secs(15);
/// Longest time in which nothing comes.
const SILENCE: Duration = Duration::from_secs(120);
/// MBAM's schema, and what ConfigMgr's tables and functions begin with.
const SCHEMA: &str = "RecoveryAndHardwareCore";
/// The columns of every row.
pub const COLUMNS: [&str; 7] = [
    "ComputerName",
    "DomainName",
    "VolumeType",
    "RecoveryKeyId",
    "RecoveryKey",
    "LastUpdateTime",
    "Disclosed",
];

/// Why a database can't be read.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// Nothing to connect by, and why.
    #[error(
        "the connection string must be like server=HOST;database='MBAM Recovery and Hardware';user=NAME;password=...: {0}"
    )]
    Connection(String),
    /// A server says no, or nothing: its address, why, and what to do (after a colon).
    #[error("{0}: {1}{2}")]
    Server(Arc<str>, String, &'static str),
    /// A server has something else: its address, and what is missing.
    #[error(
        "{0}: there is no {1}, or the login may not see it: the database must be MBAM's \"MBAM Recovery and Hardware\" or ConfigMgr's \
         CM_<site>, and the login needs SELECT on {SCHEMA}"
    )]
    Tables(Arc<str>, String),
}

/// Reads all recovery keys of a database, as this user or as the connection string says, and gives each row, with the cells of [`COLUMNS`], to `take`. Its computers are put into the harvest.
///
/// # Errors
/// If the database can't be asked, or stops in the middle.
pub async fn read(
    connection: &str,
    login: Option<(&str, Zeroizing<String>)>,
    harvest: &mut Harvest,
    mut take: impl FnMut(&mut Harvest, Row),
) -> Result<(), SqlError> {
    let mut config = config(connection)?;
    if let Some((user, password)) = login {
        config.authentication(AuthMethod::sql_server(user, password.as_str()));
    }
    let mut database = Database::open(config).await?;
    let mut tables = Tables::default();
    database.query(&Tables::question(), |_, cells| tables.add(cells)).await?;
    let server = Arc::clone(&database.server);
    let missing = |what| SqlError::Tables(Arc::clone(&server), what);
    let (keys, computers) = (tables.keys().map_err(missing)?, tables.computers());
    database
        .query(&computers, |_, cells| {
            let mut cells = cells
                .into_iter()
                .map(|cell| cell.map_or_else(String::new, |cell| cell.to_string()));
            let (name, domain) =
                (cells.next().unwrap_or_default(), cells.next().unwrap_or_default());
            harvest.computers.insert(Computer { domain, name, device: None, deleted: false });
        })
        .await?;
    database
        .query(&keys, |line, cells| {
            take(harvest, Row { place: Place { source: Arc::clone(&server), line }, cells });
        })
        .await
}

/// Reads a connection string as ADO.NET has it. What goes over the wire is encrypted, whatever it says. It doesn't ask for a read-only replica,
/// where ConfigMgr's master key may be closed.
fn config(connection: &str) -> Result<Config, SqlError> {
    let wrong = |why: &str| Err(SqlError::Connection(why.to_owned()));
    let plain = connection.to_ascii_lowercase().replace(' ', "");
    if plain.contains("integratedsecurity=") || plain.contains("trusted_connection=") {
        return wrong(
            "a Windows account can't log in from here: give a login of SQL Server, or export the table as CSV",
        );
    }
    // The reason never repeats the text.
    let mut config = Config::from_ado_string(connection).or_else(|error| match error {
        tiberius::error::Error::Conversion(why) => wrong(&why),
        _ => wrong("the port is no number"),
    })?;
    config.encryption(EncryptionLevel::Required);
    config.handshake_timeout(Some(CONNECT));
    config.command_timeout(Some(SILENCE));
    Ok(config)
}

type Cells = Vec<Option<Zeroizing<String>>>;

struct Database {
    server: Arc<str>,
    client: Client<Compat<TcpStream>>,
}

impl Database {
    async fn open(config: Config) -> Result<Self, SqlError> {
        let server: Arc<str> = config.get_addr().into();
        let failed = |error| failed(&server, error);
        let stream = tokio::time::timeout(CONNECT, TcpStream::connect_named(&config)).await;
        let late =
            |_| SqlError::Server(Arc::clone(&server), "no connection in time".to_owned(), "");
        let stream = stream.map_err(late)?.map_err(failed)?;
        let client = Client::connect(config, stream.compat_write()).await.map_err(failed)?;
        Ok(Self { server, client })
    }

    /// Asks a question whose answer is text alone, and gives each row with its number.
    async fn query(&mut self, sql: &str, mut each: impl FnMut(u64, Cells)) -> Result<(), SqlError> {
        let failed = |error| failed(&self.server, error);
        let mut rows = self.client.simple_query(sql).await.map_err(failed)?.into_row_stream();
        let mut line = 0;
        while let Some(row) = rows.try_next().await.map_err(failed)? {
            line += 1;
            let text =
                |at| Ok(row.try_get::<&str, _>(at)?.map(|text| Zeroizing::new(text.to_owned())));
            let cells = (0..row.len()).map(text).collect::<Result<_, _>>().map_err(failed)?;
            each(line, cells);
        }
        Ok(())
    }
}

fn failed(server: &Arc<str>, error: tiberius::error::Error) -> SqlError {
    let hint = error.code().map_or("", hint);
    let why = match error {
        // Its own text advises what only a program can do.
        tiberius::error::Error::Tls(_) => {
            "its certificate is not trusted: add TrustServerCertificateCA=FILE, or HostNameInCertificate=NAME if it has another name".to_owned()
        }
        tiberius::error::Error::Server(said) => format!("{} (error {})", said.message(), said.code()),
        error => error.to_string(),
    };
    SqlError::Server(Arc::clone(server), why, hint)
}

/// What to do about an error of SQL Server.
const fn hint(code: u32) -> &'static str {
    match code {
        18456 => {
            ": the name or the password is wrong, or the server takes Windows accounts only (then export the table as CSV)"
        }
        4060 => ": name the database, and let the login into it",
        229 | 230 => {
            ": the login needs SELECT on the schema RecoveryAndHardwareCore, and for ConfigMgr EXECUTE on its DecryptString"
        }
        _ => "",
    }
}

/// The tables that a login may see, without what they begin with, and their columns; all in lower case.
#[derive(Default)]
struct Tables {
    columns: BTreeMap<String, BTreeSet<String>>,
    /// ConfigMgr has them in `dbo` with a longer name, and encrypts the keys.
    configmgr: bool,
}

impl Tables {
    fn question() -> String {
        format!(
            "SELECT TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME FROM INFORMATION_SCHEMA.COLUMNS \
             WHERE TABLE_SCHEMA = '{SCHEMA}' OR TABLE_NAME LIKE '{SCHEMA}[_]%'"
        )
    }

    fn add(&mut self, cells: Cells) {
        let mut cells =
            cells.into_iter().map(|cell| cell.map_or_else(String::new, |cell| cell.to_lowercase()));
        let (Some(_), Some(table), Some(column)) = (cells.next(), cells.next(), cells.next())
        else {
            return;
        };
        let short = table.strip_prefix(&format!("{}_", SCHEMA.to_lowercase())).map(str::to_owned);
        self.configmgr |= short.is_some();
        self.columns.entry(short.unwrap_or(table)).or_default().insert(column);
    }

    fn has(&self, table: &str, columns: &[&str]) -> bool {
        let has = self.columns.get(&table.to_lowercase());
        has.is_some_and(|has| columns.iter().all(|column| has.contains(&column.to_lowercase())))
    }

    fn name(&self, table: &str) -> String {
        if self.configmgr {
            format!("[dbo].[{SCHEMA}_{table}]")
        } else {
            format!("[{SCHEMA}].[{table}]")
        }
    }

    /// The domain's name and the join for it, where machines have one.
    fn domain(&self) -> (&'static str, String) {
        if self.has("Machines", &["DomainId"]) && self.has("Domains", &["Id", "DomainName"]) {
            ("d.DomainName", format!(" LEFT JOIN {} d ON d.Id = m.DomainId", self.name("Domains")))
        } else {
            ("CAST(NULL AS nvarchar(1))", String::new())
        }
    }

    /// Asks for all computers, with a key or without one.
    fn computers(&self) -> String {
        let (domain, join) = self.domain();
        format!("SELECT m.Name, {domain} FROM {} m{join}", self.name("Machines"))
    }

    /// Asks for [`COLUMNS`]. Dates come as SQL Server writes them in ISO 8601.
    ///
    /// # Errors
    /// Names what is missing.
    fn keys(&self) -> Result<String, String> {
        let needed: [(&str, &[&str]); 3] = [
            ("Keys", &["VolumeId", "RecoveryKeyId", "RecoveryKey"]),
            ("Machines", &["Id", "Name"]),
            ("Machines_Volumes", &["MachineId", "VolumeId"]),
        ];
        if let Some((table, columns)) =
            needed.iter().find(|(table, columns)| !self.has(table, columns))
        {
            return Err(format!("table {} with {}", self.name(table), columns.join(", ")));
        }
        let (domain, join) = self.domain();
        let typed = self.has("Volumes", &["Id", "VolumeTypeId"])
            && self.has("VolumeTypes", &["Id", "TypeName"]);
        let (kind, types) = if typed {
            let (volumes, types) = (self.name("Volumes"), self.name("VolumeTypes"));
            (
                "t.TypeName",
                format!(
                    " LEFT JOIN {volumes} v ON v.Id = k.VolumeId LEFT JOIN {types} t ON t.Id = v.VolumeTypeId"
                ),
            )
        } else {
            ("CAST(NULL AS nvarchar(1))", String::new())
        };
        let key = if self.configmgr {
            format!("{SCHEMA}.DecryptString(k.RecoveryKey, DEFAULT)")
        } else {
            "k.RecoveryKey".to_owned()
        };
        let optional = |column: &str, text: &'static str| {
            if self.has("Keys", &[column]) { text } else { "CAST(NULL AS nvarchar(1))" }
        };
        let time = optional("LastUpdateTime", "CONVERT(nvarchar(33), k.LastUpdateTime, 126)");
        let disclosed = optional("Disclosed", "CONVERT(nvarchar(5), k.Disclosed)");
        Ok(format!(
            "SELECT m.Name, {domain}, {kind}, CONVERT(nvarchar(36), k.RecoveryKeyId), CONVERT(nvarchar(100), {key}), {time}, {disclosed} \
             FROM {} k LEFT JOIN {} mv ON mv.VolumeId = k.VolumeId LEFT JOIN {} m ON m.Id = mv.MachineId{join}{types}",
            self.name("Keys"),
            self.name("Machines_Volumes"),
            self.name("Machines")
        ))
    }
}

#[cfg(test)]
mod tests;
