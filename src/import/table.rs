//! Importer for tables whose columns are identified by name: files, query results and lists of
//! objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_core::domain::{ProtectorId, VolumeKind};

use super::directory::REQUIRED_RIGHTS;
use super::key::{self, KeyMetadata, is_key, is_scientific_notation, is_snapd};
use super::names::{self, ParsedDn};
use super::{Computer, ImportResult, IncompleteSource, Row};

/// The fields that the table importer reads, each with the column names that hold it in known
/// exports, in order of preference. The names are in lower case, with only letters and digits.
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

/// Row counts at which scripts and servers truncate a table.
const TRUNCATION_LIMITS: [u64; 2] = [1000, 10_000];

/// Maximum number of recovery keys in one cell of an imported table. A cell with more parts is not
/// a list of keys.
const MAX_KEYS_PER_CELL: usize = 100;

const EXTRA_CELLS_REASON: &str = "is in a row with more cells than the table has columns: put cells that hold the separator in quotes";
const TYPE_NAME_REASON: &str = "has the name of a type, such as System.Byte[], for its id: export the id as text, or the object's name";
const MASTER_KEY_REMEDY: &str = "ConfigMgr: the node on which the database's master key is open (it is closed after a failover); otherwise an account that may read keys";
const SELECT_KEY_REMEDY: &str = "a request for each key: GET /informationProtection/bitlocker/recoveryKeys/{id}?$select=key, as the list has none";

/// Overrides for columns that cannot be recognised by name. Maps a field (`id`, `key`, `computer`,
/// `domain`, `time`, `kind` or `disclosed`) to a column name.
pub type ColumnOverrides = BTreeMap<String, String>;

/// Importer that extracts recovery keys and computers from the rows of one table, identifying
/// columns by name.
#[derive(Debug)]
pub struct TableImporter<'a> {
    source: Arc<str>,
    overrides: &'a ColumnOverrides,
    names: Vec<String>,
    columns: BTreeMap<&'static str, usize>,
    rows: u64,
    with_key: u64,
    /// For each column with values that cannot be interpreted: their count, and the line of the
    /// first.
    ignored: BTreeMap<String, (u64, u64)>,
}

impl<'a> TableImporter<'a> {
    /// Creates a table importer whose columns are not known until the header is set.
    pub fn new(source: Arc<str>, overrides: &'a ColumnOverrides) -> Self {
        let (names, columns) = (Vec::new(), BTreeMap::new());
        Self { source, overrides, names, columns, rows: 0, with_key: 0, ignored: BTreeMap::new() }
    }

    /// Sets the table's column names for the rows that follow, and maps the importer's fields to
    /// them.
    ///
    /// # Errors
    /// Fails if an overridden column is missing, or if `names` contains a key instead of column
    /// names. The message is worded to follow the source's name.
    pub fn set_header(&mut self, names: &[&str]) -> Result<(), String> {
        if names == self.names {
            return Ok(());
        }
        if names.iter().any(|name| is_key(name) || is_snapd(name)) {
            return Err(
                "it begins with a key instead of column names: add a header line".to_owned()
            );
        }
        let plain: Vec<String> = names.iter().map(|name| plain(name)).collect();
        let find = |name: &str| plain.iter().position(|other| other == name);
        self.columns.clear();
        for (field, guesses) in FIELDS {
            let column = match self.overrides.get(field) {
                // A later object may lack a field that others have.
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

    /// Adds a table row to the import result. The row holds one key, several keys, or a computer
    /// without a key.
    pub fn add_row(&mut self, row: &Row, results: &mut ImportResult) {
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
        let dn = ParsedDn::new(cell("dn").unwrap_or_default());
        let name = row.cells.iter().flatten().find(|cell| names::id_in_name(cell).is_some());
        let name = name.map(|name| name.as_str()).unwrap_or_default();
        let in_name = dn.id.or_else(|| names::id_in_name(name));
        let created = cell("time").and_then(names::time).or(dn.created);
        let metadata = |protector| KeyMetadata {
            volume_kind: cell("kind")
                .and_then(names::volume_kind)
                .unwrap_or(VolumeKind::OperatingSystem),
            created: created.or_else(|| names::time(name)),
            disclosed: cell("disclosed").and_then(names::flag).unwrap_or(false),
            ..KeyMetadata::new(row.location.clone(), computer(&cell, &dn.computer), protector)
        };
        let Some(text) = cell("key") else {
            return match self.listed_ids(row, in_name) {
                Ok(ids) if ids.is_empty() => self.add_keyless_row(&metadata(None), row, results),
                Ok(ids) => ids
                    .into_iter()
                    .for_each(|id| metadata(Some(id)).record_listed(id, self.remedy(), results)),
                Err(why) => metadata(None).refuse(format!("is missing, and {why}"), results),
            };
        };
        self.with_key = self.with_key.saturating_add(1);
        if text.ends_with("...}") || text.ends_with("…}") {
            results.incomplete.push(IncompleteSource {
                source: Arc::clone(&self.source),
                symptom: format!("the list of keys in line {} is cut off", row.location.line),
                remedy: "all of it (PowerShell: $FormatEnumerationLimit = -1)".to_owned(),
            });
        }
        let keys = split(text);
        let ids = self.pair_ids(row, &keys, in_name);
        for (at, key) in keys.iter().enumerate() {
            match &ids {
                Ok(ids) => key::add(metadata(ids.get(at).copied()), key, results),
                Err(why) => metadata(in_name).refuse_key(key, why, results),
            }
        }
    }

    /// Counts the time, volume kind and disclosed values of a key's row that cannot be interpreted,
    /// for a note at the end of the import.
    fn count_ignored(&mut self, row: &Row) {
        let cell = |field: &str| cell(&self.columns, row, field);
        for (field, is_ignored) in [
            ("time", cell("time").is_some_and(|text| names::time(text).is_none())),
            ("kind", cell("kind").is_some_and(|text| names::volume_kind(text).is_none())),
            ("disclosed", cell("disclosed").is_some_and(|text| names::flag(text).is_none())),
        ] {
            if is_ignored && cell("key").is_some() {
                let column = names::displayable(self.name_of(field)).to_owned();
                self.ignored.entry(column).or_insert((0, row.location.line)).0 += 1;
            }
        }
    }

    /// Returns the name of the table column that holds an import field; empty if there is none.
    fn name_of(&self, field: &str) -> &str {
        self.columns.get(field).and_then(|at| self.names.get(*at)).map_or("", String::as_str)
    }

    /// Returns whether the id column is just called "id", in which case it may identify something
    /// other than a key.
    fn has_generic_id(&self) -> bool {
        !self.overrides.contains_key("id") && plain(self.name_of("id")) == "id"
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
            None if text.starts_with("System.") => Err(TYPE_NAME_REASON),
            None => Err(names::INCOMPLETE_ID_REASON),
        }
    }

    /// Returns one id for each of a row's keys, or none at all if the row has no ids. An error is
    /// the reason to refuse all of its keys: a guess could store a key under another key's id.
    fn pair_ids(
        &self,
        row: &Row,
        keys: &[&str],
        in_name: Option<ProtectorId>,
    ) -> Result<Vec<ProtectorId>, String> {
        if row.cells.iter().skip(self.names.len()).flatten().any(|cell| !cell.trim().is_empty()) {
            return Err(EXTRA_CELLS_REASON.to_owned());
        }
        let ids = match self.ids(row, in_name) {
            // Ignore snapd's key ids: users never look up a key by them.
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

    /// Returns the ids of the keys that a table row lists without their secrets.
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

    /// Returns what is needed to obtain the keys that this table lists without their secrets.
    fn remedy(&self) -> &'static str {
        if self.columns.contains_key("dn") {
            REQUIRED_RIGHTS
        } else if self.columns.contains_key("device") {
            SELECT_KEY_REMEDY
        } else if self.columns.contains_key("key") {
            MASTER_KEY_REMEDY
        } else {
            "a column with the keys; name it with --column key=NAME"
        }
    }

    fn add_keyless_row(&self, metadata: &KeyMetadata, row: &Row, results: &mut ImportResult) {
        let has = |field: &str| self.columns.contains_key(field);
        let cell = |field: &str| cell(&self.columns, row, field);
        if let Some(device) = cell("device") {
            results.aliases.insert(placeholder_computer(device), metadata.computer.clone());
        }
        // Entra also lists phones, and a directory lists objects of every class.
        let is_other =
            |field, word| cell(field).is_some_and(|cell| !cell.to_lowercase().contains(word));
        if has("device") && is_other("system", "windows") || is_other("class", "computer") {
            return;
        }
        results.add_computer(&metadata.computer);
    }

    /// Records notes and signs of missing keys in the import result, after the table's last row.
    pub fn finish(self, results: &mut ImportResult) {
        let mut short = |what: String, remedy: &str| {
            let source = Arc::clone(&self.source);
            results.incomplete.push(IncompleteSource {
                source,
                symptom: what,
                remedy: remedy.to_owned(),
            });
        };
        if self.rows == 0 {
            short("it has no rows".to_owned(), "an account that may read keys");
        } else if self.columns.contains_key("key") && self.with_key == 0 {
            let right =
                if self.columns.contains_key("dn") { REQUIRED_RIGHTS } else { MASTER_KEY_REMEDY };
            short(format!("all {} rows lack the key", self.rows), right);
        } else if !["key", "device", "kind"].iter().any(|field| self.columns.contains_key(field)) {
            results.notes.push(format!(
                "{}: no key column was recognised, so this is treated as a list of computers. If a column holds keys, name it \
                 with --column key=NAME.",
                self.source
            ));
        }
        let names = |fields: &[&str]| fields.iter().any(|field| self.columns.contains_key(field));
        if self.with_key > 0 && !names(&["computer", "dn", "device"]) {
            results.notes.push(format!(
                "{}: no computer column was recognised. If there is one, name it with --column computer=NAME.",
                self.source
            ));
        }
        if self.with_key > 0 && !names(&["id", "dn"]) {
            results.notes.push(format!(
                "{}: no column has the key ids, by which users request their keys. If there is one, name it with --column id=NAME.",
                self.source
            ));
        }
        for (column, (count, line)) in &self.ignored {
            results.notes.push(format!(
                "{}: values in the column {column:?} that can't be interpreted and are ignored: {count}, the first in line {line}.",
                self.source
            ));
        }
        if TRUNCATION_LIMITS.contains(&self.rows) {
            let what = format!(
                "it has exactly {} rows, a limit at which scripts and servers truncate a table",
                self.rows
            );
            short(what, "a query without a limit, such as TOP (1000)");
        }
    }
}

fn plain(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Returns the cell of a field's column. Returns `None` if it is absent, empty, or the text NULL
/// that databases write to files.
fn cell<'r>(columns: &BTreeMap<&'static str, usize>, row: &'r Row, field: &str) -> Option<&'r str> {
    let cell = row.cells.get(*columns.get(field)?)?.as_ref()?.trim();
    Some(cell).filter(|cell| !cell.is_empty() && !cell.eq_ignore_ascii_case("null"))
}

/// Splits a cell that holds several keys or ids. PowerShell joins them with spaces, and scripts
/// with commas or semicolons.
fn split(text: &str) -> Vec<&str> {
    let parts = |between: fn(char) -> bool| -> Vec<&str> {
        text.split(between).map(str::trim).filter(|part| !part.is_empty()).collect()
    };
    let words = parts(|c| c.is_whitespace() || ",;|".contains(c));
    if !words.is_empty() && words.iter().all(|word| matches!(word.matches('-').count(), 4 | 7)) {
        return words;
    }
    if words.is_empty()
        || is_scientific_notation(text)
        || is_key(text)
        || words.len() > MAX_KEYS_PER_CELL
    {
        vec![text]
    } else {
        parts(|c| ",;|".contains(c))
    }
}

/// Returns a placeholder for a computer that the source identifies only by its own device id.
fn placeholder_computer(device: &str) -> Computer {
    Computer { name: names::displayable(device).to_lowercase(), ..Computer::default() }
}

fn computer<'r>(cell: &impl Fn(&str) -> Option<&'r str>, dn: &Computer) -> Computer {
    // Prefer the distinguished name: a directory's "name" column may refer to any object.
    if !dn.name.is_empty() {
        return dn.clone();
    }
    let Some(name) = cell("computer").filter(|name| names::id_in_name(name).is_none()) else {
        return cell("device").map(placeholder_computer).unwrap_or_default();
    };
    let (domain, name) = name.rsplit_once('\\').unwrap_or(("", name));
    let (name, suffix) = name.split_once('.').unwrap_or((name, ""));
    let domain = [cell("domain").unwrap_or_default(), domain, suffix];
    let domain = domain.into_iter().find(|domain| !domain.is_empty()).unwrap_or_default();
    let name = names::displayable(name.trim_end_matches('$')).to_owned();
    Computer { domain: names::displayable(domain).to_owned(), name, ..Computer::default() }
}
