//! Turns a nested record into table rows: one for each object with a key, together with the values
//! around that object. A column's name is its path, such as `node.name`.

use serde_json::{Map, Value};
use zeroize::Zeroizing;

use crate::fields::{
    GENERIC_COMPUTER_NAMES, field_of, is_guid, is_host_name, kind_of_drive, plain,
};
use crate::key::is_key;
use crate::names::id_in_name;
use crate::unread::holds_key;

/// The fields that also describe the keys below an object. Its id and its time do not.
const INHERITED: [&str; 10] =
    ["computer", "domain", "serial", "dn", "deleted", "device", "kind", "volume", "drive", "user"];
/// Maximum number of values that a row takes from the objects beside its own.
const MAX_SIDE_CELLS: usize = 500;

type Object = Map<String, Value>;

/// A value of a row.
#[derive(Clone)]
pub(super) struct Cell {
    pub(super) path: String,
    /// The name by which the value's field may be recognised; empty if its position forbids that.
    pub(super) label: String,
    pub(super) text: Option<Zeroizing<String>>,
}

/// Calls `add` for each row of a record, until it fails.
pub(super) fn rows<E>(
    record: &Object,
    add: &mut impl FnMut(Vec<Cell>) -> Result<(), E>,
) -> Result<(), E> {
    descend(record, "", &[], add)
}

fn descend<E>(
    object: &Object,
    prefix: &str,
    outer: &[Cell],
    add: &mut impl FnMut(Vec<Cell>) -> Result<(), E>,
) -> Result<(), E> {
    let is_map = is_map(object);
    let mut cells = Vec::new();
    let mut side = Vec::new();
    let mut children = Vec::new();
    let mut has_key = false;
    for (name, value) in object {
        let path = format!("{prefix}{name}");
        let is_wanted = is_key_member(name, value);
        if is_wanted && (is_map || !is_scalar(value)) {
            children.push((name, value));
        } else if name == "VolumeType" && object.contains_key("KeyProtector") {
            cells.push(cell(path, name, &volume_type(value)));
        } else if is_scalar(value) {
            has_key |= is_wanted;
            cells.push(cell(path, name, value));
        } else if !is_data(name, value) {
            flatten(path, value, &mut side);
        }
    }

    cells.extend(outer.iter().cloned().chain(side));
    if has_key || children.is_empty() {
        add(without_ambiguous_names(cells.clone()))?;
    }

    cells.retain(|cell| !cell.text.as_ref().is_some_and(|text| holds_key(text)));
    for cell in &mut cells {
        if !field_of(&cell.label).is_some_and(|field| INHERITED.contains(&field)) {
            cell.label.clear();
        }
    }

    for (name, value) in children {
        let path = format!("{prefix}{}", if is_map { "*" } else { name });
        let label = if is_drive(name) { "drive" } else { "" };
        let name_cell = is_map.then(|| cell(path.clone(), label, &name.as_str().into()));
        let outer: Vec<_> = name_cell.into_iter().chain(cells.iter().cloned()).collect();
        let prefix = format!("{path}.");

        let scalar = is_scalar(value).then(|| Object::from_iter([("key".into(), value.clone())]));
        match scalar.or_else(|| named_values(value)) {
            Some(child) => descend(&child, &prefix, &outer, add)?,
            None => objects(value).try_for_each(|child| descend(child, &prefix, &outer, add))?,
        }
    }

    Ok(())
}

/// Converts a type of `Get-BitLockerVolume`, where 1 is a data volume. In Entra, 1 is the system's.
pub(super) fn volume_type(value: &Value) -> Value {
    if *value == 1 { "Data".into() } else { value.clone() }
}

fn cell(path: String, name: &str, value: &Value) -> Cell {
    Cell { path, label: plain(name), text: super::text(value).map(Zeroizing::new) }
}

/// Adds the values of an object without keys. Only `--column` gives them a field, because the
/// object may describe anything.
fn flatten(path: String, value: &Value, cells: &mut Vec<Cell>) {
    if cells.len() >= MAX_SIDE_CELLS {
        return;
    }
    if is_scalar(value) {
        return cells.push(cell(path, "", value));
    }

    let named = named_values(value);
    let only = objects(value).next().filter(|_| objects(value).count() == 1);
    for (name, value) in named.as_ref().or(only).into_iter().flatten() {
        flatten(format!("{path}.{name}"), value, cells);
    }
}

/// Removes the label of a nested `name` that may be that of a volume, a site or a custom field.
fn without_ambiguous_names(mut cells: Vec<Cell>) -> Vec<Cell> {
    let is_generic = |name: &str| GENERIC_COMPUTER_NAMES.contains(&name);
    // The name of a recovery object does not name a computer.
    let is_of_key = |cell: &Cell| cell.text.as_ref().is_some_and(|text| id_in_name(text).is_some());
    let parents: Vec<String> = cells
        .iter()
        .filter(|cell| !is_of_key(cell))
        .map(|cell| cell.path.rsplit_once('.').unwrap_or(("", &cell.path)))
        .filter(|(_, name)| *name == "*" || field_of(&plain(name)) == Some("computer"))
        .map(|(parent, _)| parent.to_owned())
        .collect();

    for cell in cells.iter_mut().filter(|cell| is_generic(&cell.label)) {
        if let Some((own_parent, _)) = cell.path.rsplit_once('.')
            && parents.iter().any(|parent| parent != own_parent)
        {
            cell.label.clear();
        }
    }

    cells
}

/// Converts a list such as `[{"name": "Key", "value": 1}]` to the object `{"Key": 1}`.
fn named_values(list: &Value) -> Option<Object> {
    let pair = |entry: &Value| {
        let members = || entry.as_object().into_iter().flatten();
        let (_, value) = members().find(|(name, _)| plain(name).ends_with("value"))?;
        let is_label = |name: &str| ["name", "label", "field", "fieldname", "key"].contains(&name);
        let (_, name) = members().find(|(name, _)| is_label(&plain(name)))?;
        Some((super::text(name).filter(|name| !holds_key(name))?, value.clone()))
    };

    let entries = list.as_array()?;
    let object: Object = entries.iter().map(pair).collect::<Option<_>>()?;
    let with_keys = entries.iter().filter(|entry| holds_keys(entry)).count();
    // A list with several keys is a list of records.
    (with_keys < 2 && object.values().filter(|value| holds_keys(value)).count() == with_keys)
        .then_some(object)
}

/// Converts a row that is a list of cells to an object whose names are the cells' numbers.
pub(super) fn numbered(row: Value) -> Value {
    match row {
        Value::Array(cells) if cells.iter().all(is_scalar) => {
            (1_usize..).map(|number| number.to_string()).zip(cells).collect()
        }
        other => other,
    }
}

/// Returns true if the names of an object's members are values, so that it is a list of records.
fn is_map(object: &Object) -> bool {
    let mut records =
        object.values().filter(|value| holds_keys(value)).filter_map(|value| objects(value).next());
    let are_alike = |(first, second): (&Object, &Object)| first.keys().eq(second.keys());
    records.next().zip(records.next()).is_some_and(are_alike)
        || object.iter().any(|(name, value)| is_data(name, value) && holds_keys(value))
}

fn is_drive(name: &str) -> bool {
    kind_of_drive(name).is_some() && (name.contains(':') || name == name.to_uppercase())
}

/// Returns true if a member's name is itself a value: a drive, an id or a host name.
fn is_data(name: &str, value: &Value) -> bool {
    let is_numbered = name.contains(|c: char| c.is_ascii_digit()) && is_host_name(name);
    is_drive(name) || is_guid(name) || is_numbered && (name.contains('-') || !is_scalar(value))
}

/// Returns true for a value that is the text of one cell.
pub(super) fn is_scalar(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().all(|element| !element.is_object() && is_scalar(element)),
        Value::Object(object) => {
            let has_id = object.values().filter_map(Value::as_str).any(is_guid);
            let text = super::text(value).filter(|_| object.values().all(is_scalar));
            // The other members are dropped, so none may be a key or the id of one.
            text.is_some_and(|text| !holds_keys(value) || holds_key(&text) && !has_id)
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}

/// PowerShell writes a list with one element as that element.
fn objects(list: &Value) -> impl Iterator<Item = &Object> {
    list.as_array()
        .map_or(std::slice::from_ref(list), Vec::as_slice)
        .iter()
        .filter_map(Value::as_object)
}

/// Returns true if a value contains a key at any depth, or the id of a key that is withheld.
pub(super) fn holds_keys(value: &Value) -> bool {
    match value {
        Value::String(text) => is_key(text) || holds_key(text),
        Value::Array(list) => list.iter().any(holds_keys),
        Value::Object(object) => object.iter().any(|(name, value)| is_key_member(name, value)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

fn is_key_member(name: &str, value: &Value) -> bool {
    let name = plain(name);
    let is_set = value.as_str().is_some_and(|text| !text.is_empty());
    let is_named = name.contains("recovery")
        && field_of(&name).is_some_and(|field| field == "id" || field == "key" && is_set);
    is_named || holds_keys(value)
}
