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

/// Maximum number of distinct labels in a section. Lines with further labels are skipped.
const MAX_LABELS: usize = 100;

/// The labels whose lines are values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Labels {
    Known,
    /// The known labels do not suffice, so the others are candidates for a proposal.
    All,
}

/// Returns the field, the label and the value of a line. An unknown label is its own field.
fn parse(line: &str, labels: Labels) -> Option<(&str, &str, &str)> {
    let (label, value) = line.trim().split_once(':')?;
    let is_label = label.chars().all(|c| c.is_alphabetic() || " -'_".contains(c))
        && !label.ends_with(' ')
        && !plain(label).starts_with("msfve");

    let unknown = (labels == Labels::All && !value.is_empty()).then_some(label);
    Some((field_of(&plain(label)).or(unknown).filter(|_| is_label)?, label, value.trim()))
}

/// Returns the labels to read if the lines hold labelled records. In the output of `manage-bde` and
/// in a saved key file, the key has a line of its own and its id has another label.
pub(super) fn detect(lines: &[&str]) -> Option<Labels> {
    let parsed: Vec<_> = lines.iter().filter_map(|line| parse(line, Labels::All)).collect();
    let has_label = |name: &str| parsed.iter().any(|(_, label, _)| plain(label) == name);
    let has_field = |name: &str| parsed.iter().any(|(field, ..)| *field == name);
    let is_viewer = has_label("recoverypassword") && has_label("passwordid");
    let has_key = parsed.iter().any(|(.., value)| is_key(value));

    if is_viewer && !has_key || has_key && ["key", "id", "computer"].into_iter().all(has_field) {
        return Some(Labels::Known);
    }

    (has_key && parsed.iter().any(|(.., value)| !is_key(value))).then_some(Labels::All)
}

/// One labelled value of a record.
struct Value {
    field: String,
    label: String,
    text: Zeroizing<String>,
}

/// Reads all labelled records of a section into the import result. The records of a file list their
/// fields in one order, so a field that does not come later in that order begins the next record.
pub(super) fn read(
    input: &Input<'_>,
    text: &mut impl BufRead,
    labels: Labels,
    results: &mut ImportResult,
) -> Result<(), ReadError> {
    // Windows prints the id of a key with the label "ID".
    let mut table = TableImporter::new(Arc::clone(&input.source), input.overrides).with_id_of_key();

    let mut add_row = |record: &[Value], line| {
        let labels: Vec<&str> = record.iter().map(|value| value.label.as_str()).collect();
        table.set_header(&labels).map_err(|problem| input.malformed(line, problem))?;
        let cells = record.iter().map(|value| Some(value.text.clone())).collect();
        table.add_row(&Row { location: input.location(line), cells }, results);
        Ok::<(), ReadError>(())
    };

    let mut order = Vec::<String>::new();
    let mut record = Vec::<Value>::new();
    let mut first = 0;
    let mut next = 0;
    for number in 1.. {
        let Some(line) = text::line(text).map_err(|error| input.unreadable(error))? else { break };
        let line = Zeroizing::new(text::decode(&line));

        let fits =
            |field: &str| order.len() < MAX_LABELS || order.iter().any(|known| known == field);
        let Some((field, label, value)) = parse(&line, labels).filter(|(field, ..)| fits(field))
        else {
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

        let at = match order.iter().position(|known| *known == field) {
            Some(at) => at,
            None => {
                order.insert(next, field.to_owned());
                next
            }
        };
        if at < next {
            add_row(&record, first)?;

            // A computer that is named first applies to all keys below it.
            let chosen = input.overrides.get("computer").map(|name| plain(name));
            let first_known = order.iter().position(|field| field_of(field).is_some());
            let above = order.iter().take(at.min(first_known.map_or(at, |first| first + 1)));
            let is_heading = |field: &String| above.clone().any(|other| other == field);
            record.retain(|value| {
                let is_computer = value.field == "computer" || Some(plain(&value.label)) == chosen;
                is_computer && is_heading(&value.field)
            });
        }

        if at < next || first == 0 {
            first = number;
        }
        next = at + 1;

        let text = Zeroizing::new(value.to_owned());
        record.push(Value { field: field.to_owned(), label: label.to_owned(), text });
    }

    if !record.is_empty() {
        add_row(&record, first)?;
    }

    table.finish(results);
    Ok(())
}
