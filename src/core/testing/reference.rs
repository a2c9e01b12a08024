//! Support for the tests that generate the manual's reference pages from the code.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// Returns the root directory of the repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Asserts that the page `docs/reference/<name>` consists of `text` and a note that it is
/// generated. Rewrites the page instead if `HOLDFAST_UPDATE_DOCS=1` is set.
pub fn assert_current(name: &str, text: &str) {
    let remedy = "run `HOLDFAST_UPDATE_DOCS=1 cargo test --workspace --lib reference_is_current`";
    let note = format!("<!-- Generated from the code. To update this page,\n{remedy}. -->");
    let expected = format!("{}\n\n{note}\n", text.trim_end());

    let path = repository().join("docs/reference").join(name);
    if std::env::var_os("HOLDFAST_UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::File::create(&path).unwrap().write_all(expected.as_bytes()).unwrap();
    }

    let actual = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("docs/reference/{name}: {error}: {remedy}"));
    let difference = actual.lines().zip(expected.lines()).find(|(old, new)| old != new);
    assert!(actual == expected, "docs/reference/{name} is outdated: {remedy}\n{difference:#?}");
}

/// Escapes the characters that Markdown would interpret, except in code spans.
pub fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut in_code = false;
    for character in text.chars() {
        if character == '`' {
            in_code = !in_code;
        }
        if !in_code && matches!(character, '\\' | '<' | '*' | '[') {
            escaped.push('\\');
        }
        escaped.push(character);
    }

    escaped
}

/// Formats one row of a Markdown table from cells in plain text with code spans.
pub fn row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells.iter().copied().map(format_cell).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Escapes the text of a table cell, and puts it on one line.
fn format_cell(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().collect();
    escape(&words.join(" ")).replace('|', "\\|")
}

/// Formats the header of a Markdown table.
pub fn header(titles: &[&str]) -> String {
    format!("{}{}|\n", row(titles), "|---".repeat(titles.len()))
}

/// One table of a configuration file, as declared with [`layer!`](crate::layer).
#[derive(Debug, Clone)]
pub struct SettingsTable {
    /// The table's name in TOML; empty for the top level.
    pub name: &'static str,
    pub description: &'static str,
    /// The name and description of each key.
    pub keys: &'static [(&'static str, &'static str)],
}

/// Formats one section for each table, with the flags and environment variables of the layer `L`.
pub fn settings<L: clap::Args>(tables: &[SettingsTable]) -> String {
    let command = L::augment_args(clap::Command::new("settings"));
    let mut flags: BTreeMap<_, _> =
        command.get_arguments().map(|arg| (arg.get_long().unwrap(), arg)).collect();

    let mut page = String::new();
    for table in tables {
        let (title, prefix) = match table.name {
            "" => ("Top level".to_owned(), String::new()),
            name => (format!("`[{name}]`"), format!("{name}.")),
        };
        page += &format!("\n## {title}\n\n{}\n\n", escape(table.description.trim()));
        page += &header(&["Key", "Flag", "Environment variable", "Description"]);

        for (key, description) in table.keys {
            let key = format!("{prefix}{key}");
            let long_flag = key.replace(['.', '_'], "-");
            let (flag, variable) = match flags.remove(long_flag.as_str()) {
                Some(arg) => {
                    (format!("`--{long_flag}`"), format!("`{}`", arg.get_env().unwrap().display()))
                }
                None => ("none".to_owned(), "none".to_owned()),
            };
            page += &row(&[&format!("`{key}`"), &flag, &variable, description]);
        }
    }

    assert!(flags.is_empty(), "flags that are not named after their key: {:?}", flags.keys());
    page
}
