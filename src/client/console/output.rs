//! The one printer: results go to stdout as a table for a person or as JSON for a program, progress to stderr.
//!
//! A command builds one value that knows both forms; it never writes to stdout itself.

use std::io::{IsTerminal as _, Write as _};

use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
use serde::Serialize;

use super::exit::CliError;

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// For a person.
    #[default]
    Table,
    /// For a program: one JSON value.
    Json,
    /// For a spreadsheet; only reports have it.
    Csv,
}

/// A result that can be shown as a table and serialised as JSON.
pub trait Show: Serialize {
    /// The form for a person.
    fn sheet(&self) -> Sheet;
}

/// Text for a person: tables, facts and lines, one below the other.
#[derive(Debug, Clone, Default)]
pub struct Sheet {
    text: String,
}

impl Sheet {
    /// An empty sheet.
    pub fn new() -> Self {
        Self::default()
    }

    /// With a line of text.
    #[must_use]
    pub fn line(mut self, line: impl AsRef<str>) -> Self {
        self.text.push_str(&harmless(line.as_ref()));
        self.text.push('\n');
        self
    }

    /// With a table. `header` and all rows have equally many cells.
    #[must_use]
    pub fn table<const N: usize>(
        self,
        header: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> Self {
        let mut table = plain_table();
        table.set_header(header.map(|name| name.to_uppercase()));
        for row in rows {
            table.add_row(row);
        }
        self.lines(&table)
    }

    /// With a table of as many columns as there are names; each row has as many cells.
    #[must_use]
    pub fn columns(self, names: Vec<String>, rows: impl Iterator<Item = Vec<String>>) -> Self {
        let mut table = plain_table();
        table.set_header(names.iter().map(|name| name.to_uppercase()));
        table.add_rows(rows);
        self.lines(&table)
    }

    /// With names and values, one pair on a line.
    #[must_use]
    pub fn facts<'a>(self, facts: impl IntoIterator<Item = (&'a str, String)>) -> Self {
        let mut table = plain_table();
        for (name, value) in facts {
            table.add_row([name.to_owned(), value]);
        }
        self.lines(&table)
    }

    fn lines(mut self, table: &Table) -> Self {
        for line in table.lines() {
            self.text.push_str(&harmless(line.trim_end()));
            self.text.push('\n');
        }
        self
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

/// A text that does nothing to a terminal: names come from outside. Control characters are spelt out, and those that turn the direction of what
/// follows, break a line, or have no width.
fn harmless(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        let turns = matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let hides = matches!(letter, '\u{200b}' | '\u{2060}' | '\u{feff}');
        if turns || hides || letter.is_control() && !matches!(letter, '\n' | '\t') {
            shown.extend(letter.escape_unicode());
        } else {
            shown.push(letter);
        }
    }
    shown
}

fn plain_table() -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// Prints results and progress.
#[derive(Debug, Clone, Copy, Default)]
pub struct Printer {
    format: Format,
}

impl Printer {
    /// A printer of a format.
    pub const fn new(format: Format) -> Self {
        Self { format }
    }

    /// The format.
    pub const fn format(self) -> Format {
        self.format
    }

    /// Prints a result to stdout.
    ///
    /// # Errors
    /// If stdout can't be written; that its reader went away is no error.
    pub fn print(self, result: &impl Show) -> Result<(), CliError> {
        match self.format {
            Format::Table => self.raw(result.sheet().as_str().as_bytes()),
            Format::Csv => Err(CliError::usage(
                "only `holdfast report` writes CSV; take --output json or table",
            )),
            Format::Json => {
                let json = serde_json::to_string_pretty(result);
                let json = json.map_err(|e| CliError::failed(format!("making JSON: {e}")))?;
                self.raw(format!("{json}\n").as_bytes())
            }
        }
    }

    /// Writes bytes to stdout as they are.
    ///
    /// # Errors
    /// If stdout can't be written; that its reader went away is no error.
    pub fn raw(self, bytes: &[u8]) -> Result<(), CliError> {
        match write_out(bytes) {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(unwritten(&error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Prints to stdout what somebody has to get: it exists nowhere else.
    ///
    /// # Errors
    /// If stdout can't be written, also because its reader went away.
    pub fn hand_over(self, sheet: &Sheet) -> Result<(), CliError> {
        write_out(sheet.as_str().as_bytes()).map_err(|error| unwritten(&error))
    }

    /// Writes a line of progress to stderr. What can't be written is lost: there is nowhere to say so.
    pub fn progress(self, line: impl AsRef<str>) {
        let mut stderr = std::io::stderr().lock();
        drop(writeln!(stderr, "{}", harmless(line.as_ref())));
    }

    /// Shows on stderr that the count of things done has grown from `before`: as a bar on a terminal, elsewhere in a line for each tenth.
    pub fn bar(self, (before, done): (usize, usize), all: usize, things: &str) {
        const WIDTH: usize = 40;
        let mut stderr = std::io::stderr().lock();
        let share = |done: usize, of: usize| done.saturating_mul(of) / all.max(1);
        if stderr.is_terminal() {
            let (bar, end) = ("#".repeat(share(done, WIDTH)), if done < all { "" } else { "\n" });
            // Back at the beginning of the line, so that an error is written over it.
            drop(write!(stderr, "[{bar:WIDTH$}] {done} of {all} {things}{end}\r"));
        } else if done < all && share(done, 10) > share(before, 10) {
            drop(writeln!(stderr, "{done} of {all} {things}"));
        }
    }
}

fn write_out(bytes: &[u8]) -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush())
}

fn unwritten(error: &std::io::Error) -> CliError {
    CliError::failed(format!("writing to stdout: {error}"))
}

/// A point in time for a person: RFC 3339 in UTC, to the second; a dash for 0.
pub fn time(ms: u64) -> String {
    if ms == 0 {
        return "-".to_owned();
    }
    let stamp = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    stamp.map_or_else(|| "-".to_owned(), |stamp| stamp.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

/// A point in time as a person writes it, or a day, which begins at midnight UTC.
///
/// # Errors
/// Says how to write it.
pub fn read_time(text: &str) -> Result<jiff::Timestamp, String> {
    let day = text.parse::<jiff::civil::Date>().ok().filter(|_| !text.contains(['T', 't', ' ']));
    let time = match day {
        Some(day) => day.to_zoned(jiff::tz::TimeZone::UTC).map(|begin| begin.timestamp()),
        None => text.parse(),
    };
    time.map_err(|_| "write 2026-11-22T08:00:00Z or 2026-11-22".to_owned())
}

/// A text, or a dash if it is empty.
pub fn dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_is_shown_does_anything_to_a_terminal() {
        let sheet = Sheet::new()
            .line("# \x1b[31m\u{9b}\n\tBüro")
            .facts([("name", "pc\u{202e}\u{200b}1".to_owned())]);
        assert!(sheet.as_str().starts_with("# \\u{1b}[31m\\u{9b}\n\tBüro\n"), "{sheet:?}");
        assert!(sheet.as_str().ends_with("pc\\u{202e}\\u{200b}1\n"), "{sheet:?}");
    }

    #[test]
    fn a_table_has_a_header_and_no_trailing_blanks() {
        let sheet = Sheet::new().table(["a", "long name"], [["x".to_owned(), "y".to_owned()]]);
        let lines: Vec<_> = sheet.as_str().lines().collect();
        assert_eq!(lines.len(), 2);
        assert!(lines[0].contains("LONG NAME"));
        assert!(lines.iter().all(|line| line.trim_end() == *line));
    }

    #[test]
    fn times_are_utc_and_zero_is_a_dash() {
        assert_eq!(time(0), "-");
        assert_eq!(time(1_700_000_000_123), "2023-11-14T22:13:20Z");
    }
}
