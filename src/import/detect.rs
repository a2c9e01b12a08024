//! Finds where the data of a section begins, and in which format. The search goes by structure, so
//! that the text before the data can be in any language.

use zeroize::Zeroizing;

use super::fields::{
    ColumnOverrides, group_heading, is_guid, is_host_name, is_record, names_columns,
};
use super::key::is_key;
use super::text::is_blank_or_comment;
use super::unread::holds_key;
use super::{columns, csv, embedded, labelled, list, saved, wrapped};

/// The beginnings of lines that only LDIF has, in lower case. `grep` may have removed the others.
const LDIF_LINES: [&str; 6] =
    ["dn:", "msfve-recoverypassword:", "msfve-recoveryguid:", "search: ", "result: ", "ref: ldap"];
/// The name that SQL Server gives to the only column of a query with `FOR JSON`.
const FOR_JSON_COLUMN: &str = "JSON_F52E2B61-18A1-11d1-B105-00805F49916B";

/// Maximum number of lines, such as the title of a report, above a table with keys in texts.
const MAX_TITLE_LINES: usize = 10;

/// The format of a section. A table without a header line holds the cells of its fullest row.
pub(super) enum Format {
    Json { is_in_rows: bool },
    Wrapped(wrapped::Layout),
    List,
    Xml,
    Labelled(labelled::Labels),
    Ldif,
    Saved,
    Delimited { delimiter: u8, sample: Option<Vec<String>> },
    Columns { sample: Option<Vec<String>> },
}

/// Returns the index of the first line of data and its format; `None` if no data is recognised.
pub(super) fn find_data(lines: &[&str], overrides: &ColumnOverrides) -> Option<(usize, Format)> {
    // The text in an element or a cell may look like any other format.
    let (at, first) = lines.iter().enumerate().find(|(_, line)| !is_blank_or_comment(line))?;
    if first.trim_start().starts_with('<') {
        let is_html =
            |line: &&str| ["<html", "<td"].iter().any(|tag| line.to_lowercase().contains(tag));
        return (!lines.iter().any(is_html)).then_some((at, Format::Xml));
    }

    let starts = lines.iter().enumerate().filter(|(_, line)| !is_blank_or_comment(line));
    for (at, line) in starts.take(MAX_TITLE_LINES).take_while(|(_, line)| !is_json(line)) {
        if let Some(format) = with_text_cells(lines.get(at..)?) {
            return Some((at, format));
        }
        if is_record(line) {
            break;
        }
    }

    if lines.iter().any(|line| line.trim() == saved::HEADING) {
        return Some((0, Format::Saved));
    }
    if lines.iter().any(|line| starts_with(line, "dn:")) {
        return Some((0, Format::Ldif));
    }
    if let Some(labels) = labelled::detect(lines) {
        return Some((0, Format::Labelled(labels)));
    }

    let (at, format) = (0..lines.len()).find_map(|at| format_at(lines, at, overrides))?;
    let above = lines.iter().enumerate().take(at).rfind(|(_, line)| !line.trim().is_empty());
    let can_group = matches!(format, Format::List | Format::Columns { sample: None });
    let heading = above.filter(|(_, line)| can_group && group_heading(line).is_some());
    Some((heading.map_or(at, |(at, _)| at), format))
}

/// Recognises a delimited table whose first key is within a text, whatever its columns are called.
fn with_text_cells(lines: &[&str]) -> Option<Format> {
    let delimiter = csv::delimiter(lines.first()?);
    let text = Zeroizing::new(lines.join("\n"));
    let mut rows = csv::parser(delimiter).from_reader(text.as_bytes()).into_records().flatten();
    let first = rows.next().filter(|row| row.len() > 1)?;

    let mut table_rows =
        std::iter::once(first.clone()).chain(rows).take_while(|row| row.len() == first.len());
    let row = table_rows.find(|row| row.iter().any(holds_key))?;

    let has_text = row.iter().any(|cell| !embedded::keys(cell.trim()).is_empty());
    let sample = (row == first).then(|| row.iter().map(str::to_owned).collect());
    (has_text && row.iter().any(|cell| is_host_name(cell.trim())))
        .then_some(Format::Delimited { delimiter, sample })
}

fn starts_with(line: &str, start: &str) -> bool {
    line.get(..start.len()).is_some_and(|first| first.eq_ignore_ascii_case(start))
}

fn format_at(lines: &[&str], at: usize, overrides: &ColumnOverrides) -> Option<(usize, Format)> {
    let line = *lines.get(at).filter(|line| !is_blank_or_comment(line))?;
    let next = lines.get(at + 1).copied().unwrap_or_default();

    if is_json(line) {
        let is_in_rows = lines.iter().take(at).any(|line| line.trim() == FOR_JSON_COLUMN);
        return Some((at, Format::Json { is_in_rows }));
    }

    if let Some(layout) = wrapped::Layout::detect(lines.get(at..)?, overrides) {
        return Some((at, Format::Wrapped(layout)));
    }

    if LDIF_LINES.iter().any(|start| starts_with(line, start)) {
        return Some((0, Format::Ldif));
    }
    if saved::is_key_line(line) {
        return Some((0, Format::Saved));
    }

    // French headings also have a space before the colon, but no value.
    if list::is_property(line) && (!line.trim_end().ends_with(':') || list::is_property(next)) {
        return Some((at, Format::List));
    }

    if columns::is_ruler(next) {
        let row = lines.get(at + 2).copied().unwrap_or_default();
        let is_wanted =
            columns::is_header(line, next, overrides) || is_record(row) && !is_json(row);
        return is_wanted.then_some((at, Format::Columns { sample: None }));
    }

    if columns::is_dsquery_header(line) {
        return Some((at, Format::Columns { sample: None }));
    }

    let delimiter = csv::delimiter(line);
    let cells = csv::cells(line, delimiter);
    if cells.len() > 1 && cells.iter().any(|cell| is_key(cell.trim())) {
        let (at, sample) = without_header(lines, at, |line| csv::cells(line, delimiter));
        return Some((at, Format::Delimited { delimiter, sample }));
    }

    // A sentence can contain a comma and a column's name, but no row follows it.
    let mut rows = lines.iter().skip(at + 1).filter(|row| !row.trim().is_empty());
    let has_row = rows.next().is_none_or(|row| {
        csv::cells(row, delimiter).len() >= cells.len() || row.contains('"') || csv::is_rule(row)
    });
    if cells.len() > 1 && has_row && names_columns(&cells, overrides) {
        return Some((at, Format::Delimited { delimiter, sample: None }));
    }

    let words = columns::words(line);
    if words.iter().any(|word| is_key(word)) && words.iter().any(|word| is_guid(word)) {
        let (at, sample) = without_header(lines, at, columns::words);
        return sample.is_some().then_some((at, Format::Columns { sample }));
    }

    None
}

/// Finds the start of a table whose line `at` holds a key although no header was recognised.
/// Returns the index of its first line and, unless that line is a header, its fullest row.
fn without_header(
    lines: &[&str],
    at: usize,
    split: impl Fn(&str) -> Vec<String>,
) -> (usize, Option<Vec<String>>) {
    let width = lines.get(at).map_or(0, |line| split(line).len());
    let before = lines.iter().enumerate().take(at).rev();
    let first = before.take_while(|(_, line)| split(line).len() == width).last();
    if let Some((first, line)) = first
        && !is_record(line)
        && !line.contains("NULL")
        && split(line.trim_matches('|')).iter().filter(|cell| cell.trim().is_empty()).count()
            <= width / 3
    {
        return (first, None);
    }

    let is_filled = |cell: &&String| !cell.trim().is_empty() && cell.trim() != "NULL";
    let rows = lines.iter().skip(at).rev().map(|line| split(line));
    let rows = rows.filter(|row| row.len() == width && row.iter().any(|cell| is_key(cell.trim())));
    let sample = rows.max_by_key(|row| row.iter().filter(is_filled).count());
    (first.map_or(at, |(first, _)| first), sample)
}

/// Returns true if a JSON document begins in this line, and not a GUID or a message like `[1/5]`.
fn is_json(line: &str) -> bool {
    let mut signs = line.bytes().filter(|byte| !byte.is_ascii_whitespace());
    line.starts_with(")]}")
        || matches!(
            (signs.next(), signs.next()),
            (Some(b'{'), None | Some(b'"' | b'}'))
                | (Some(b'['), None | Some(b'{' | b'[' | b'"' | b']'))
        )
}

/// Chooses a reader for a whole file in which no data was recognised. The reader then reports what
/// is missing.
pub(super) fn fallback(lines: &[&str]) -> Result<(usize, Format), &'static str> {
    // An LDIF comment continues on lines that start with a space.
    let mut is_comment = false;
    let first = lines.iter().enumerate().find(|(_, line)| {
        is_comment = line.starts_with('#') || is_comment && line.starts_with(' ');
        !is_comment && !is_blank_or_comment(line)
    });
    let Some((at, line)) = first else { return Ok((0, Format::Ldif)) };

    if line.trim_start().starts_with('<') {
        return Err("this is HTML: export a table as CSV instead (PowerShell: Export-Csv)");
    }
    if line.trim_start().starts_with(['{', '[']) {
        return Ok((at, Format::Json { is_in_rows: false }));
    }

    let (name, _) = line.split_once(':').unwrap_or_default();
    let is_attribute = |byte: u8| byte.is_ascii_alphanumeric() || b"-;. ".contains(&byte);
    // The concatenated snapd output of several devices looks like LDIF. Read it as a table, because
    // that reader reports which format is needed.
    if !name.is_empty() && name != "recovery" && name.bytes().all(is_attribute) {
        return Ok((0, Format::Ldif));
    }
    Ok((at, Format::Delimited { delimiter: csv::delimiter(line), sample: None }))
}
