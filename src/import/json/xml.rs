//! Reader for XML, whose elements are imported as the equivalent JSON objects.

use std::io::{BufReader, Read};

use quick_xml::escape::unescape;
use quick_xml::events::{BytesStart, Event};
use serde_json::{Map, Value};

use super::{ObjectImporter, OpenObject};
use crate::text::{Input, RecordLimiter, decode};
use crate::{ImportResult, ReadError};

/// Maximum depth of elements, as for JSON.
const MAX_DEPTH: usize = 128;
/// The parser's own message may contain a part of a key.
const MALFORMED: &str = "this is not well-formed XML, or an element is longer than 1 MiB";
/// The elements of PowerShell's `Export-Clixml` that only group the members of their parent.
const GROUPS: [&str; 3] = ["MS", "Props", "LST"];

/// Reads all elements of an XML document into the import result.
pub(crate) fn read(
    input: &Input<'_>,
    text: impl Read,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    let mut objects = ObjectImporter::new(input, results);
    match read_elements(text, &mut objects) {
        Some(()) => objects.finish(),
        None => Err(objects.error(MALFORMED.to_owned())),
    }
}

fn read_elements(text: impl Read, objects: &mut ObjectImporter<'_>) -> Option<()> {
    let text = BufReader::new(RecordLimiter(text, objects.meter.clone()));
    let mut reader = quick_xml::Reader::from_reader(text);
    reader.config_mut().expand_empty_elements = true;

    let mut buffer = Vec::new();
    let mut content = String::new();
    let mut groups = Vec::new();
    loop {
        buffer.clear();
        match reader.read_event_into(&mut buffer).ok()? {
            Event::Start(_) if groups.len() >= MAX_DEPTH => return None,
            Event::Start(start) => {
                let (name, members) = element(&start)?;
                let is_group = GROUPS.contains(&name.as_str());
                groups.push(is_group);
                if !is_group {
                    if let Some(parent) = objects.open.last_mut() {
                        parent.reading = name;
                    }
                    objects.open.push(OpenObject { members, reading: String::new() });
                }
                content.clear();
            }
            Event::Text(text) => content.push_str(&decode(&text)),
            Event::CData(text) => content.push_str(&decode(&text)),
            Event::GeneralRef(name) => {
                content.push_str(&unescape(&format!("&{};", decode(&name))).ok()?);
            }
            Event::End(_) => {
                let is_group = groups.pop()?;
                if !is_group {
                    close(objects, &std::mem::take(&mut content))?;
                }
            }
            Event::Eof => return groups.is_empty().then_some(()),
            _ => {}
        }
    }
}

/// Returns the name and the attributes of an element. PowerShell puts the name into an attribute.
fn element(start: &BytesStart<'_>) -> Option<(String, Map<String, Value>)> {
    let tag = decode(start.local_name().as_ref());
    let mut members = Map::new();
    for attribute in start.attributes() {
        let attribute = attribute.ok()?;
        let value = unescape(&decode(&attribute.value)).ok()?.into_owned();
        members.insert(decode(attribute.key.local_name().as_ref()), value.into());
    }

    Some(match members.get(if tag == "Property" { "Name" } else { "N" }).and_then(Value::as_str) {
        Some(name) => (name.to_owned(), Map::new()),
        None => (tag, members),
    })
}

/// Adds the element that has ended to its parent, or imports it if it is the root.
fn close(objects: &mut ObjectImporter<'_>, content: &str) -> Option<()> {
    let mut members = objects.open.pop()?.members;
    let content = content.trim().replace("_x000D_", "").replace("_x000A_", "\n");
    let value = if members.is_empty() {
        Value::String(content)
    } else if let Some(name) = members.get("ToString").filter(|_| members.contains_key("I32")) {
        // This is a value of an enumeration.
        name.clone()
    } else if let Some(number) = members.get("value__").and_then(Value::as_str) {
        // `ConvertTo-Xml` writes only the number of such a value.
        number.parse::<i64>().ok().into()
    } else {
        if !content.is_empty() {
            members.insert("textValue".to_owned(), content.into());
        }
        Value::Object(members)
    };

    let Some((parent, outer)) = objects.open.split_last_mut() else {
        return objects.add_value(value).ok();
    };

    // Only the outermost list may be imported in parts, so that no record is split.
    let is_outermost = outer.iter().all(|object| !object.members.contains_key(&object.reading));
    let is_full = is_outermost && objects.meter.is_half_full();

    match parent.members.get_mut(&parent.reading) {
        Some(Value::Array(list)) => {
            let part = is_full.then(|| std::mem::take(list));
            list.push(value);
            return part.map_or(Some(()), |part| objects.add_part(part).ok());
        }
        Some(first) => *first = Value::Array(vec![first.take(), value]),
        None => drop(parent.members.insert(parent.reading.clone(), value)),
    }

    Some(())
}
