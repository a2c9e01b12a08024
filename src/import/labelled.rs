//! Reader for records with one `Label: value` per line: what scripts print for each key, and the
//! details that the BitLocker Recovery Password Viewer shows, in which the id follows the key.

use std::io::BufRead;
use std::sync::Arc;

use zeroize::Zeroizing;

use super::fields::{field_of, plain};
use super::key::is_key;
use super::saved::is_key_line;
use super::table::TableImporter;
use super::text::{self, Input, MAX_RECORD_BYTES};
use super::{ImportResult, ReadError, Row};

/// Returns the field, the label and the value of a line; `None` if it has no known label.
fn parse(line: &str) -> Option<(&'static str, &str, &str)> {
    let (label, value) = line.trim().split_once(':')?;
    let is_label = !label.ends_with(' ') && label.chars().all(|c| c.is_alphabetic() || c == ' ');
    Some((field_of(&plain(label)).filter(|_| is_label)?, label, value.trim()))
}

/// Returns true if the lines hold labelled records. In the output of `manage-bde` and in a saved
/// key file, the key has a line of its own and its id has another label.
pub(super) fn is_labelled(lines: &[&str]) -> bool {
    let labelled: Vec<_> = lines.iter().filter_map(|line| parse(line)).collect();
    let has_label = |name: &str| labelled.iter().any(|(_, label, _)| plain(label) == name);
    let is_viewer = has_label("recoverypassword") && has_label("passwordid");
    is_viewer
        || labelled.iter().any(|(field, _, value)| *field == "key" && is_key(value))
            && labelled.iter().any(|(field, ..)| ["id", "computer"].contains(field))
}

/// One labelled value of a record.
struct Value {
    field: &'static str,
    label: String,
    text: Zeroizing<String>,
}

/// Reads all labelled records of a section into the import result. The records of a file list their
/// fields in one order, so a field that does not come later in that order begins the next record.
pub(super) fn read(
    input: &Input<'_>,
    text: &mut impl BufRead,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    // Windows prints the id of a key with the label "ID".
    let mut table = TableImporter::new(Arc::clone(&input.source), input.overrides).with_id_of_key();
    let mut add_row = |record: &[Value], line| {
        let labels: Vec<&str> = record.iter().map(|value| value.label.as_str()).collect();
        table.set_header(&labels).map_err(|what| input.malformed(line, what))?;
        let cells = record.iter().map(|value| Some(value.text.clone())).collect();
        table.add_row(&Row { location: input.location(line), cells }, results);
        Ok::<(), ReadError>(())
    };
    let (mut order, mut record) = (Vec::<&str>::new(), Vec::<Value>::new());
    let (mut first, mut next) = (0, 0);
    for number in 1.. {
        let Some(line) = text::line(text).map_err(|error| input.unreadable(error))? else { break };
        let line = Zeroizing::new(text::decode(&line));
        let Some((field, label, value)) = parse(&line) else {
            let is_open = |last: &&mut Value| {
                last.field == "key" && !is_key(&last.text) && last.text.len() < MAX_RECORD_BYTES
            };
            match record.last_mut().filter(is_open) {
                // The viewer breaks a key in the middle.
                Some(key) if is_key_line(&line) => key.text.push_str(line.trim()),
                _ if line.trim().is_empty() => {}
                _ => input.skip(number),
            }
            continue;
        };
        let at = order.iter().position(|known| *known == field).unwrap_or_else(|| {
            order.insert(next, field);
            next
        });
        if at < next {
            add_row(&record, first)?;
            // A computer that is named first applies to all keys below it.
            let has_heading = at > 0 && order.first() == Some(&"computer");
            record.retain(|value| has_heading && value.field == "computer");
        }
        if at < next || first == 0 {
            first = number;
        }
        next = at + 1;
        let text = Zeroizing::new(value.to_owned());
        record.push(Value { field, label: label.to_owned(), text });
    }
    if !record.is_empty() {
        add_row(&record, first)?;
    }
    table.finish(results);
    Ok(())
}
