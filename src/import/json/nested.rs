//! Objects that hold their keys in a list, as SQL Server's `FOR JSON AUTO` and scripts write them.

use serde_json::{Map, Value};

use crate::fields::{field_of, plain};
use crate::key::is_key;
use crate::names::id_in_name;

/// The fields that also describe the keys in an object's lists. Its id and its time do not.
const INHERITED: [&str; 9] =
    ["computer", "domain", "serial", "dn", "deleted", "device", "kind", "volume", "drive"];

/// Returns the objects in those lists of `parent` that hold keys, each with the fields that it
/// inherits. Returns none if `parent` is itself the record of a key.
pub(super) fn children(parent: &Map<String, Value>) -> Vec<Map<String, Value>> {
    if is_key_record(parent) {
        return Vec::new();
    }
    let field = |name: &str| field_of(&plain(name));
    let inherited: Vec<_> = parent
        .iter()
        .filter_map(|(name, value)| Some((field(name)?, name, value)))
        .filter(|(field, _, value)| INHERITED.contains(field) && !holds_keys(value))
        .collect();
    let inherit = |child: &Map<String, Value>| {
        let mut all = child.clone();
        // The name of a recovery object does not name a computer.
        let own = child.iter().filter(|(_, value)| value.as_str().and_then(id_in_name).is_none());
        let own: Vec<_> = own.filter_map(|(name, _)| field(name)).collect();
        for (field, name, value) in inherited.iter().filter(|(field, ..)| !own.contains(field)) {
            let name = if child.contains_key(*name) { *field } else { name.as_str() };
            all.insert(name.to_owned(), (*value).clone());
        }
        all
    };
    parent.values().filter(|list| holds_keys(list)).flat_map(objects).map(inherit).collect()
}

/// PowerShell writes a list with one element as that element.
fn objects(list: &Value) -> impl Iterator<Item = &Map<String, Value>> {
    list.as_array()
        .map_or(std::slice::from_ref(list), Vec::as_slice)
        .iter()
        .filter_map(Value::as_object)
}

fn holds_keys(list: &Value) -> bool {
    objects(list).any(|object| is_key_record(object) || object.values().any(holds_keys))
}

/// Returns true for an object with a key, or with the id of a key that is withheld.
fn is_key_record(object: &Map<String, Value>) -> bool {
    let is_id = |name: &str| name.contains("recovery") && field_of(name) == Some("id");
    object.iter().any(|(name, value)| {
        super::text(value).is_some_and(|text| is_key(&text)) || is_id(&plain(name))
    })
}
