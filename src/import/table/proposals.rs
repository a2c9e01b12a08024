//! Proposes columns for the fields that no column name has identified, by the content and the
//! position of their values. Parts of names only rank the candidates. A proposal is used once
//! `--column` confirms it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::TableImporter;
use crate::fields::{self, GENERIC_COMPUTER_NAMES, cell, is_guid, is_host_name, plain, split};
use crate::key::is_key;
use crate::unread::holds_key;
use crate::{ImportResult, Proposal, Row, names};

/// Maximum number of rows with distinct keys that are examined in one table.
const MAX_SAMPLED_ROWS: usize = 200;
/// Maximum number of columns that are examined in one table.
const MAX_SAMPLED_COLUMNS: usize = 1000;
/// The average number of keys for one name above which a column is unlikely to name computers.
const MAX_KEYS_PER_NAME: usize = 8;

const COMPUTER_WORDS: &str = "comput host machine device node endpoint agent system asset pc \
    laptop station client rechner gerät ordinateur poste appareil equipo disposit";
const NAME_WORDS: &str = "name nom naam navn namn nazwa";
const USER_WORDS: &str =
    "user owner upn mail login logon benutzer utilisateur usu utente gebruiker";
const SERIAL_WORDS: &str = "seri séri servicetag";
const OTHER_WORDS: &str = "model version method type status label volume site group tag domain";
const OTHER_TIME_WORDS: &str = "last seen boot install warrant purchase expir bios sync enrol";
/// The values of such columns are never shown as examples.
const SECRET_WORDS: &str = "passw pwd kennwort secret token laps";

/// The values that one column has in the sampled rows.
#[derive(Debug, Default)]
struct Column {
    name: String,
    position: usize,
    /// The number of columns from this one to that of the key.
    distance: usize,
    /// The field that the column holds, if any.
    field: Option<&'static str>,
    /// Whether the column is in the same object as the key.
    is_beside_key: bool,
    filled: usize,
    distinct: BTreeSet<u64>,
    shapes: BTreeMap<Shape, usize>,
    /// The first value, or nothing if that may be a key.
    example: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    Key,
    Guid,
    HostName,
    /// A value with a digit.
    Numbered,
    Hyphenated,
    /// A value that begins like the first of its column, as a naming scheme makes host names do.
    SamePrefix,
    Account,
    Time,
    Drive,
}

/// The columns of a table's first rows with keys.
#[derive(Debug, Default)]
pub(super) struct Sample {
    keys: BTreeSet<u64>,
    columns: BTreeMap<String, Column>,
    /// The numbers of rows that have an id, and that have a computer.
    with_id: usize,
    with_computer: usize,
}

fn hash(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

impl Column {
    fn add(&mut self, text: &str) {
        if self.filled == 0 {
            names::displayable(text).clone_into(&mut self.example);
        }

        self.filled += 1;
        self.distinct.insert(hash(text));

        let is_time = names::cell_time(text).is_some();
        let ids = split(text);
        let is_drive = fields::kind_of_drive(text).is_some();
        let is_name = is_host_name(text) && !is_time && !is_drive || text.contains(",DC=");
        let is_account = text.contains(['@', '\\']) && !text.contains([':', '?', '$']);
        for (shape, applies) in [
            (Shape::Key, is_key(text) || holds_key(text)),
            (Shape::Guid, ids.iter().all(|id| is_guid(id)) || uuid::Uuid::try_parse(text).is_ok()),
            (Shape::HostName, is_name),
            (Shape::Numbered, text.contains(|c: char| c.is_ascii_digit())),
            (Shape::Hyphenated, text.contains('-')),
            (Shape::SamePrefix, text.chars().take(2).eq(self.example.chars().take(2))),
            (Shape::Account, is_account),
            (Shape::Time, is_time && !text.bytes().all(|byte| byte.is_ascii_digit())),
            (Shape::Drive, is_drive && text.contains(':')),
        ] {
            *self.shapes.entry(shape).or_default() += usize::from(applies);
        }
    }

    /// Returns true if most of the values have this shape.
    fn is(&self, shape: Shape) -> bool {
        self.shapes.get(&shape).is_some_and(|count| count * 2 > self.filled)
    }

    fn last_name(&self) -> String {
        plain(self.name.rsplit('.').next().unwrap_or_default())
    }

    /// Returns true if the column's name has one of the words. `name` takes its parent's meaning.
    fn mentions(&self, words: &str) -> bool {
        let parts = if self.last_name() == "name" { 2 } else { 1 };
        let name: String = self.name.rsplit('.').take(parts).map(plain).collect();
        words.split(' ').any(|word| name.contains(word))
    }

    /// Returns how well the column fits a field, given the number of rows; `None` if it does not.
    fn score(&self, field: &str, rows: usize) -> Option<usize> {
        let points = |applies: bool, points: usize| usize::from(applies) * points;
        let variety = 40 * self.distinct.len() / rows;
        let is_text =
            ![Shape::Guid, Shape::Key, Shape::Time].into_iter().any(|shape| self.is(shape))
                && !self.mentions(SECRET_WORDS)
                && self.example.contains(char::is_alphabetic)
                && names::flag(&self.example).is_none();

        match field {
            "key" => self.is(Shape::Key).then_some(variety),
            "id" => {
                let is_other = fields::names_other_id(&self.last_name())
                    || !self.is_beside_key && !self.mentions("key recovery protector bitlocker");
                (self.is(Shape::Guid) && self.distinct.len() == self.filled && !is_other)
                    .then(|| variety + points(self.last_name() != "id", 10))
            }
            "computer" => {
                let is_other = [USER_WORDS, SERIAL_WORDS, OTHER_WORDS]
                    .iter()
                    .any(|words| self.mentions(words));
                let is_named = self.mentions(COMPUTER_WORDS) && !self.last_name().ends_with("id");
                let has_name = self.mentions(NAME_WORDS);
                let varies = self.distinct.len() > 1 || rows == 1 || is_named;
                let fits = self.is(Shape::HostName) || is_named && has_name;
                let is_rare = self.filled <= MAX_KEYS_PER_NAME * self.distinct.len();
                (is_text && fits && varies && is_rare && !is_other).then(|| {
                    variety
                        + points(is_named, 20)
                        + points(has_name, 15)
                        + points(self.is(Shape::HostName) && !self.is(Shape::Account), 30)
                        + points(self.is(Shape::Numbered), 10)
                        + points(self.is(Shape::Hyphenated), 10)
                        + points(self.is(Shape::SamePrefix), 10)
                })
            }
            "user" => (is_text && (self.is(Shape::Account) || self.mentions(USER_WORDS)))
                .then(|| variety + points(self.is(Shape::Account), 40)),
            "serial" => (is_text && self.mentions(SERIAL_WORDS)).then_some(variety),
            "time" => {
                let is_own = self.is_beside_key && !self.mentions(OTHER_TIME_WORDS);
                (self.is(Shape::Time) && is_own).then_some(variety)
            }
            _ => (self.is(Shape::Drive) && self.is_beside_key).then_some(self.filled),
        }
    }
}

impl TableImporter<'_> {
    /// Adds a row with keys to the sample. The flags are set if a value outside the columns for the
    /// id and the computer provides these.
    pub(super) fn sample_row(&mut self, row: &Row, has_id: bool, has_computer: bool) {
        let has = |field| cell(&self.columns, row, field);
        let (Some(key), true) = (has("key"), self.sample.keys.len() < MAX_SAMPLED_ROWS) else {
            return;
        };
        if !self.sample.keys.insert(hash(key)) {
            return;
        }

        let is_id = |text| split(text).into_iter().chain([text]).any(|id| names::id(id).is_some());
        let is_name = |text| names::id_in_name(text).is_none();
        self.sample.with_id += usize::from(has_id || has("id").is_some_and(is_id));
        self.sample.with_computer +=
            usize::from(has_computer || has("computer").is_some_and(is_name));

        let parent = |path: &str| path.rsplit_once('.').unwrap_or_default().0.to_owned();
        let key_parent = parent(self.name_of("key"));
        for (position, (name, text)) in self.names.iter().zip(&row.cells).enumerate() {
            let text = text.as_ref().map_or("", |text| text.trim());
            let columns = &mut self.sample.columns;
            let fits = columns.len() < MAX_SAMPLED_COLUMNS || columns.contains_key(name);
            if !fits || text.is_empty() || text == "NULL" || !is_name(text) {
                continue;
            }

            let field = self.columns.iter().find(|(_, at)| **at == position);
            let column = columns.entry(name.clone()).or_insert_with(|| Column {
                name: match names::displayable(name.trim()) {
                    "" => (position + 1).to_string(),
                    name => name.to_owned(),
                },
                position,
                distance: self.columns.get("key").map_or(0, |key| key.abs_diff(position)),
                field: field.map(|(field, _)| *field),
                is_beside_key: parent(name) == key_parent || *name == key_parent,
                ..Column::default()
            });
            column.add(text);
        }
    }

    /// Returns true if a field has no column, or one that its content may refute.
    fn is_open(&self, field: &str, current: Option<&Column>, has_new_computer: bool) -> bool {
        let Sample { keys, with_id, with_computer, .. } = &self.sample;
        match (field, current) {
            _ if self.overrides.contains_key(field) => false,
            ("key", Some(column)) => !column.is(Shape::Key),
            // Beside a computer, a column that is only called "id" needs a confirmation.
            ("id", Some(column)) if has_new_computer && column.last_name() == "id" => true,
            ("id", _) => with_id * 2 <= keys.len(),
            ("computer", Some(column)) => {
                GENERIC_COMPUTER_NAMES.contains(&column.last_name().as_str())
                    || column.score(field, keys.len()).is_none()
            }
            ("computer", None) => *with_computer == 0,
            _ => current.is_none(),
        }
    }

    /// Adds the proposals for this table to the import result.
    pub(super) fn propose(&self, results: &mut ImportResult) {
        let rows = self.sample.keys.len();
        let columns = || self.sample.columns.values();
        let mut chosen = Vec::<(&str, &Column)>::new();

        for field in ["key", "computer", "id", "user", "serial", "time", "drive"] {
            let current = columns().find(|column| column.field == Some(field));
            let has_new_computer = chosen.iter().any(|(field, _)| *field == "computer");
            if !self.is_open(field, current, has_new_computer) {
                continue;
            }

            let mut ranked: Vec<_> = columns()
                .filter(|column| {
                    column.field.is_none_or(|assigned| {
                        assigned == field || (assigned, field) == ("user", "id")
                    })
                })
                .filter(|column| chosen.iter().all(|(_, other)| other.name != column.name))
                .filter_map(|column| Some((column.score(field, rows)?, column)))
                .collect();

            // The column in use needs no confirmation unless another is clearly better.
            ranked.sort_by_key(|(score, column)| {
                let place = if field == "id" { column.distance } else { column.position };
                (Reverse(score + 15 * usize::from(column.field.is_some())), place)
            });

            // Keys without ids under one name, such as "Windows", cannot be told apart.
            let is_shared = |column: &&Column| {
                let is_generic = GENERIC_COMPUTER_NAMES.contains(&column.last_name().as_str());
                let limit = if is_generic { 2 } else { MAX_KEYS_PER_NAME };
                field == "computer"
                    && self.sample.with_id == 0
                    && column.filled > limit * column.distinct.len()
            };
            let (best, is_doubtful) = match (ranked.first(), current.filter(is_shared)) {
                (Some((_, best)), _)
                    if best.field.is_none() || field == "id" && has_new_computer =>
                {
                    // Content cannot tell a key's GUID from any other GUID.
                    (*best, field == "id")
                }
                (None, Some(column)) => (column, true),
                _ => continue,
            };

            chosen.push((field, best));
            results.propose(Proposal {
                source: self.source.to_string(),
                field,
                column: best.name.clone(),
                example: if field == "key" { String::new() } else { best.example.clone() },
                distinct: best.distinct.len(),
                rows,
                alternatives: ranked
                    .iter()
                    .skip(1)
                    .take(3)
                    .map(|(_, column)| column.name.clone())
                    .collect(),
                is_doubtful,
                is_required: matches!(field, "key" | "computer" | "id"),
            });
        }
    }
}
