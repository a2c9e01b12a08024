//! Tables: files, answers of databases, and lists of objects, whose columns are known by their names.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::directory::RIGHT;
use super::key::{self, About, is_key, is_number, is_snapd};
use super::names::{self, Named};
use super::{Computer, Harvest, Row, Shortfall};
use crate::domain::ProtectorId;

/// What is looked for, and the columns that hold it in exports that were seen, best first: in lower case, letters and digits only.
const FIELDS: [(&str, &[&str]); 11] = [
    (
        "key",
        &[
            "msfverecoverypassword",
            "recoverypassword",
            "recoverykey",
            "bitlockerrecoverypassword",
            "bitlockerrecoverykey",
            "bitlockerkey",
            "numericalpassword",
            "encryptionkey",
            "passphrase",
            "password",
            "secret",
            "key",
        ],
    ),
    (
        "id",
        &[
            "msfverecoveryguid",
            "recoverykeyid",
            "recoveryguid",
            "recoverypasswordid",
            "bitlockerkeyid",
            "bitlockerrecoverykeyid",
            "keyprotectorid",
            "protectorid",
            "passwordid",
            "keyid",
            "recoveryid",
            "id",
        ],
    ),
    (
        "computer",
        &[
            "computername",
            "computer",
            "machinename",
            "machine",
            "hostname",
            "devicename",
            "displayname",
            "netbiosname",
            "host",
            "device",
            "dnshostname",
            "pcname",
            "pc",
            "name",
        ],
    ),
    ("domain", &["domainname", "domain"]),
    (
        "time",
        &[
            "whencreated",
            "createddatetime",
            "lastupdatetime",
            "dateescrowed",
            "created",
            "createdat",
            "updatedat",
            "dateadded",
            "date",
        ],
    ),
    ("kind", &["volumetype", "volumetypename", "typename", "drivetype"]),
    ("disclosed", &["disclosed", "rotationrequired", "forcerekeying"]),
    ("dn", &["distinguishedname", "dn"]),
    ("device", &["deviceid", "azureaddeviceid", "hostid"]),
    ("system", &["operatingsystem"]),
    ("class", &["objectclass"]),
];

/// Rows at which scripts and servers cut a table off.
const LIMITS: [u64; 2] = [1000, 10_000];

/// Most keys in one cell. What has more parts is something else.
const CELL_KEYS: usize = 100;

const OPEN: &str = "ConfigMgr: the node on which the database's master key is open, as after a failover it isn't; else an account that may read keys";
const SELECT: &str = "a request for each key: GET /informationProtection/bitlocker/recoveryKeys/{id}?$select=key, as the list has none";

/// Which column holds what, where its name doesn't say so: the name of a column by `id`, `key`, `computer`, `domain`, `time`, `kind` or
/// `disclosed`.
pub type Columns = BTreeMap<String, String>;

/// The keys of one table.
#[derive(Debug)]
pub struct Table<'a> {
    source: Arc<str>,
    chosen: &'a Columns,
    names: Vec<String>,
    columns: BTreeMap<&'static str, usize>,
    rows: u64,
    with_key: u64,
    /// Whether a key stands in a cell with other things, where none is read.
    hides_key: bool,
}

impl<'a> Table<'a> {
    /// A table whose columns are not known yet.
    pub fn new(source: Arc<str>, chosen: &'a Columns) -> Self {
        let (names, columns) = (Vec::new(), BTreeMap::new());
        Self { source, chosen, names, columns, rows: 0, with_key: 0, hides_key: false }
    }

    /// Takes the names of the columns of all rows that follow.
    ///
    /// # Errors
    /// If a chosen column isn't there, or these are no names, in words that follow the source's name.
    pub fn head(&mut self, names: &[&str]) -> Result<(), String> {
        if names == self.names {
            return Ok(());
        }
        if names.iter().any(|name| is_key(name) || is_snapd(name)) {
            return Err("it begins with a key, not with the names of its columns: put a line with them in front".to_owned());
        }
        let plain: Vec<String> = names.iter().map(|name| plain(name)).collect();
        let find = |name: &str| plain.iter().position(|other| other == name);
        self.columns.clear();
        for (field, guesses) in FIELDS {
            let column = match self.chosen.get(field) {
                // An object may lack a field that others have.
                Some(name) => match find(&self::plain(name)) {
                    None if self.names.is_empty() => {
                        return Err(format!(
                            "it has no column {name:?}, which was named for the {field}"
                        ));
                    }
                    column => column,
                },
                None => guesses.iter().find_map(|name| find(name)),
            };
            self.columns.extend(column.map(|column| (field, column)));
        }
        self.names = names.iter().map(|name| (*name).to_owned()).collect();
        Ok(())
    }

    /// Takes a row: one key, several, or a computer without one.
    pub fn take(&mut self, row: &Row, harvest: &mut Harvest) {
        self.rows = self.rows.saturating_add(1);
        if !self.columns.contains_key("key") {
            let key = row
                .cells
                .iter()
                .position(|cell| cell.as_ref().is_some_and(|cell| is_key(cell) || is_snapd(cell)));
            self.columns.extend(key.map(|key| ("key", key)));
            let cells = row.cells.iter().flatten();
            self.hides_key |= key.is_none() && cells.into_iter().any(|cell| holds_key(cell));
        }
        let cell = |field: &str| cell(&self.columns, row, field);
        let dn = Named::new(cell("dn").unwrap_or_default());
        let name = row.cells.iter().flatten().find(|cell| names::id_in_name(cell).is_some());
        let name = name.map(|name| name.as_str()).unwrap_or_default();
        let in_name = dn.id.or_else(|| names::id_in_name(name));
        let created = cell("time").and_then(names::time).or(dn.created);
        let about = |protector| About {
            volume_kind: names::volume_kind(cell("kind").unwrap_or_default()),
            created: created.or_else(|| names::time(name)),
            disclosed: cell("disclosed")
                .is_some_and(|cell| ["1", "true", "yes"].contains(&&*cell.to_lowercase())),
            ..About::new(row.place.clone(), computer(&cell, &dn.computer), protector)
        };
        let Some(text) = cell("key") else {
            let id = cell("id").and_then(|id| names::id(id.as_bytes())).or(in_name);
            return self.without_key(about(id), row, harvest);
        };
        self.with_key = self.with_key.saturating_add(1);
        let (keys, ids) = (split(text), split(cell("id").unwrap_or_default()));
        for (at, key) in keys.iter().enumerate() {
            let id = ids.get(at).filter(|_| ids.len() == keys.len());
            // What snapd calls a key's id is none that anybody asks by.
            let id = id.filter(|id| !is_snapd(key) || names::id(id.as_bytes()).is_some());
            let in_name = in_name.filter(|_| keys.len() == 1);
            match self.id(id.copied().unwrap_or_default(), in_name) {
                Ok(id) => key::take(about(id), key, harvest),
                Err(why) => {
                    let why = key::fault(key).unwrap_or_else(|| why.to_owned());
                    about(in_name).refuse(why, harvest);
                }
            }
        }
    }

    /// The id of a key, by its own column and by the name of its object in a directory.
    fn id(
        &self,
        text: &str,
        in_name: Option<ProtectorId>,
    ) -> Result<Option<ProtectorId>, &'static str> {
        let id = names::id(text.as_bytes());
        // PowerShell writes "System.Byte[]" for bytes; and a column "id" may number the rows.
        let is_other = text.is_empty()
            || text.starts_with("System.")
            || self
                .columns
                .get("id")
                .and_then(|id| self.names.get(*id))
                .is_some_and(|name| plain(name) == "id");
        if id.is_none() && in_name.is_none() && !is_other {
            return Err("its id isn't whole: export all 32 digits of it");
        }
        names::same_id(id, in_name)
    }

    fn without_key(&self, about: About, row: &Row, harvest: &mut Harvest) {
        let has = |field: &str| self.columns.contains_key(field);
        if let Some(id) = about.protector.filter(|_| has("key") || has("kind")) {
            let wanted = if has("dn") {
                RIGHT
            } else if has("device") {
                SELECT
            } else {
                OPEN
            };
            return about.list(id, wanted, harvest);
        }
        let cell = |field: &str| cell(&self.columns, row, field);
        if let Some(device) = cell("device") {
            harvest.known_as.insert(unnamed(device), about.computer.clone());
        }
        // Entra knows telephones as well, and a directory everything.
        let is_other =
            |field, word| cell(field).is_some_and(|cell| !cell.to_lowercase().contains(word));
        if has("device") && is_other("system", "windows") || is_other("class", "computer") {
            return;
        }
        harvest.see(&about.computer);
    }

    /// Says what is missing, when all rows were read.
    pub fn finish(self, harvest: &mut Harvest) {
        let mut short = |what: String, wanted: &str| {
            let source = Arc::clone(&self.source);
            harvest.short.push(Shortfall { source, what, wanted: wanted.to_owned() });
        };
        if self.rows == 0 {
            short("it has no rows".to_owned(), "an account that may read keys");
        } else if self.columns.contains_key("key") && self.with_key == 0 {
            let right = if self.columns.contains_key("dn") { RIGHT } else { OPEN };
            short(format!("all {} rows lack the key", self.rows), right);
        } else if self.hides_key {
            short(
                "recovery keys stand in it, but in no column of their own".to_owned(),
                "a CSV with the key, its id and the computer in columns with names",
            );
        } else if !["key", "device", "kind"].iter().any(|field| self.columns.contains_key(field)) {
            harvest.notes.push(format!(
                "{}: no column has a name or content by which it holds keys, so that this is taken for a list of computers. If one does, name it \
                 with --column key=NAME.",
                self.source
            ));
        }
        let names = |fields: &[&str]| fields.iter().any(|field| self.columns.contains_key(field));
        if self.with_key > 0 && !names(&["computer", "dn", "device"]) {
            harvest.notes.push(format!(
                "{}: no column says whose keys these are. If one does, name it with --column computer=NAME.",
                self.source
            ));
        }
        if self.with_key > 0 && !names(&["id", "dn"]) {
            harvest.notes.push(format!(
                "{}: no column has the ids of the keys, by which users ask for them. If one does, name it with --column id=NAME.",
                self.source
            ));
        }
        if LIMITS.contains(&self.rows) {
            let what = format!(
                "it has exactly {} rows, at which scripts and servers cut a table off",
                self.rows
            );
            short(what, "a query without a limit, such as TOP (1000)");
        }
    }
}

/// Whether a key stands among other words.
fn holds_key(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_digit() && c != '-');
    words.any(|word| word.len() < text.len() && (is_key(word) || is_snapd(word)))
}

fn plain(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// What stands in the column for a field; `None` for nothing, and for NULL as databases write it into files.
fn cell<'r>(columns: &BTreeMap<&'static str, usize>, row: &'r Row, field: &str) -> Option<&'r str> {
    let cell = row.cells.get(*columns.get(field)?)?.as_ref()?.trim();
    Some(cell).filter(|cell| !cell.is_empty() && !cell.eq_ignore_ascii_case("null"))
}

/// The parts of a cell that holds several keys or ids. PowerShell joins them with blanks, scripts with commas or semicolons.
fn split(text: &str) -> Vec<&str> {
    let parts = |between: fn(char) -> bool| -> Vec<&str> {
        text.split(between).map(str::trim).filter(|part| !part.is_empty()).collect()
    };
    let words = parts(|c| c.is_whitespace() || ",;|".contains(c));
    if words.iter().all(|word| matches!(word.matches('-').count(), 4 | 7)) {
        return words;
    }
    if is_number(text) || is_key(text) || words.len() > CELL_KEYS {
        vec![text]
    } else {
        parts(|c| ",;|".contains(c))
    }
}

/// A computer that a source knows by an id of its own.
fn unnamed(device: &str) -> Computer {
    Computer { name: names::shown(device).to_lowercase(), ..Computer::default() }
}

fn computer<'r>(cell: &impl Fn(&str) -> Option<&'r str>, dn: &Computer) -> Computer {
    // A directory's "name" may be that of anything.
    if !dn.name.is_empty() {
        return dn.clone();
    }
    let Some(name) = cell("computer").filter(|name| names::id_in_name(name).is_none()) else {
        return cell("device").map(unnamed).unwrap_or_default();
    };
    let (domain, name) = name.rsplit_once('\\').unwrap_or(("", name));
    let (name, suffix) = name.split_once('.').unwrap_or((name, ""));
    let domain = [cell("domain").unwrap_or_default(), domain, suffix];
    let domain = domain.into_iter().find(|domain| !domain.is_empty()).unwrap_or_default();
    let name = names::shown(name.trim_end_matches('$')).to_owned();
    Computer { domain: names::shown(domain).to_owned(), name, ..Computer::default() }
}
