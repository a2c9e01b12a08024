//! Tables: files, answers of databases, and lists of objects, whose columns are known by their names.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_core::domain::{ProtectorId, VolumeKind};

use super::directory::RIGHT;
use super::key::{self, About, is_key, is_number, is_snapd};
use super::names::{self, Named};
use super::{Computer, Harvest, Row, Shortfall};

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

const MORE_CELLS: &str = "is in a row with more cells than the table has columns: put cells that hold the separator in quotes";
const TYPE_NAME: &str = "has the name of a type, such as System.Byte[], for its id: export the id as text, or the object's name";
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
    /// For each column with values that can't be interpreted: how many, and the first one's line.
    ignored: BTreeMap<String, (u64, u64)>,
}

impl<'a> Table<'a> {
    /// A table whose columns are not known yet.
    pub fn new(source: Arc<str>, chosen: &'a Columns) -> Self {
        let (names, columns) = (Vec::new(), BTreeMap::new());
        Self { source, chosen, names, columns, rows: 0, with_key: 0, ignored: BTreeMap::new() }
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
        }
        self.count_ignored(row);
        let cell = |field: &str| cell(&self.columns, row, field);
        let dn = Named::new(cell("dn").unwrap_or_default());
        let name = row.cells.iter().flatten().find(|cell| names::id_in_name(cell).is_some());
        let name = name.map(|name| name.as_str()).unwrap_or_default();
        let in_name = dn.id.or_else(|| names::id_in_name(name));
        let created = cell("time").and_then(names::time).or(dn.created);
        let about = |protector| About {
            volume_kind: cell("kind")
                .and_then(names::volume_kind)
                .unwrap_or(VolumeKind::OperatingSystem),
            created: created.or_else(|| names::time(name)),
            disclosed: cell("disclosed").and_then(names::flag).unwrap_or(false),
            ..About::new(row.place.clone(), computer(&cell, &dn.computer), protector)
        };
        let Some(text) = cell("key") else {
            return match self.listed_ids(row, in_name) {
                Ok(ids) if ids.is_empty() => self.without_key(&about(None), row, harvest),
                Ok(ids) => {
                    ids.into_iter().for_each(|id| about(Some(id)).list(id, self.wanted(), harvest))
                }
                Err(why) => about(None).refuse(format!("is missing, and {why}"), harvest),
            };
        };
        self.with_key = self.with_key.saturating_add(1);
        if text.ends_with("...}") || text.ends_with("…}") {
            harvest.short.push(Shortfall {
                source: Arc::clone(&self.source),
                what: format!("the list of keys in line {} is cut off", row.place.line),
                wanted: "all of it (PowerShell: $FormatEnumerationLimit = -1)".to_owned(),
            });
        }
        let keys = split(text);
        let ids = self.pair(row, &keys, in_name);
        for (at, key) in keys.iter().enumerate() {
            match &ids {
                Ok(ids) => key::take(about(ids.get(at).copied()), key, harvest),
                Err(why) => about(in_name).refuse_key(key, why, harvest),
            }
        }
    }

    /// Counts the values of a row that describe its key and can't be interpreted.
    fn count_ignored(&mut self, row: &Row) {
        let cell = |field: &str| cell(&self.columns, row, field);
        for (field, is_ignored) in [
            ("time", cell("time").is_some_and(|text| names::time(text).is_none())),
            ("kind", cell("kind").is_some_and(|text| names::volume_kind(text).is_none())),
            ("disclosed", cell("disclosed").is_some_and(|text| names::flag(text).is_none())),
        ] {
            if is_ignored && cell("key").is_some() {
                let column = names::shown(self.name_of(field)).to_owned();
                self.ignored.entry(column).or_insert((0, row.place.line)).0 += 1;
            }
        }
    }

    /// Returns the name of the column for a field; empty if there is none.
    fn name_of(&self, field: &str) -> &str {
        self.columns.get(field).and_then(|at| self.names.get(*at)).map_or("", String::as_str)
    }

    /// Returns whether the id column is just called "id", so that it may identify something else.
    fn has_generic_id(&self) -> bool {
        !self.chosen.contains_key("id") && plain(self.name_of("id")) == "id"
    }

    /// Returns the key ids of a row, from the id column and from the name of its directory object.
    fn ids(
        &self,
        row: &Row,
        in_name: Option<ProtectorId>,
    ) -> Result<Vec<ProtectorId>, &'static str> {
        let Some(text) = cell(&self.columns, row, "id") else { return Ok(Vec::from_iter(in_name)) };
        let ids = match names::id(text) {
            Some(id) => Some(vec![id]),
            None => split(text).into_iter().map(names::id).collect(),
        };
        let is_row_number = || {
            self.has_generic_id()
                && text.len() < 8
                && text.bytes().all(|byte| byte.is_ascii_digit())
        };
        match ids {
            Some(ids) if in_name.is_none_or(|id| ids.contains(&id)) => Ok(ids),
            Some(ids) => names::same_id(ids.first().copied(), in_name).map(|_| ids),
            None if in_name.is_some() || is_row_number() => Ok(Vec::from_iter(in_name)),
            None if text.starts_with("System.") => Err(TYPE_NAME),
            None => Err(names::BROKEN_ID),
        }
    }

    /// Returns one id for each of a row's keys, or none at all if the row has no ids. An error is
    /// the reason to refuse all of its keys: a guess could store a key under another key's id.
    fn pair(
        &self,
        row: &Row,
        keys: &[&str],
        in_name: Option<ProtectorId>,
    ) -> Result<Vec<ProtectorId>, String> {
        if row.cells.iter().skip(self.names.len()).flatten().any(|cell| !cell.trim().is_empty()) {
            return Err(MORE_CELLS.to_owned());
        }
        let ids = match self.ids(row, in_name) {
            // What snapd calls a key's id is none that anybody asks by.
            Err(_) if keys.iter().all(|key| is_snapd(key)) => Vec::new(),
            ids => ids?,
        };
        if ids.is_empty() || ids.len() == keys.len() {
            return Ok(ids);
        }
        Err(format!(
            "can't be matched with an id (ids: {}, keys: {}): export one row for each key",
            ids.len(),
            keys.len()
        ))
    }

    /// Returns the ids of the keys that a row without a key names.
    fn listed_ids(
        &self,
        row: &Row,
        in_name: Option<ProtectorId>,
    ) -> Result<Vec<ProtectorId>, &'static str> {
        let ids = self.ids(row, in_name);
        if !self.has_generic_id() {
            return ids;
        }
        // In a list of computers, "id" identifies the computer.
        let is_of_keys = ["key", "kind"].iter().any(|field| self.columns.contains_key(field));
        Ok(ids.ok().filter(|_| is_of_keys).unwrap_or_else(|| Vec::from_iter(in_name)))
    }

    /// Returns what it takes to get the keys that this table names without giving them.
    fn wanted(&self) -> &'static str {
        if self.columns.contains_key("dn") {
            RIGHT
        } else if self.columns.contains_key("device") {
            SELECT
        } else if self.columns.contains_key("key") {
            OPEN
        } else {
            "a column with the keys; name it with --column key=NAME"
        }
    }

    fn without_key(&self, about: &About, row: &Row, harvest: &mut Harvest) {
        let has = |field: &str| self.columns.contains_key(field);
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
        for (column, (count, line)) in &self.ignored {
            harvest.notes.push(format!(
                "{}: values in the column {column:?} that can't be interpreted and are ignored: {count}, the first in line {line}.",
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
    if !words.is_empty() && words.iter().all(|word| matches!(word.matches('-').count(), 4 | 7)) {
        return words;
    }
    if words.is_empty() || is_number(text) || is_key(text) || words.len() > CELL_KEYS {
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
