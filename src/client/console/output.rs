//! The single printer for command output. Results go to stdout, as a table or as JSON, and progress
//! goes to stderr.
//!
//! A command builds one value that supports both forms, and never writes to stdout itself.

use std::io::Write as _;
use std::path::Path;

use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
use serde::Serialize;

use super::exit::CliError;

/// The format in which a command prints its result: table, JSON or CSV.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable tables.
    #[default]
    Table,
    /// One JSON value, for scripts.
    Json,
    /// CSV, for spreadsheets (reports only).
    Csv,
}

/// A command result that can be printed as human-readable text or serialised as JSON.
pub trait Show: Serialize {
    /// Returns the command result as human-readable text.
    fn text_output(&self) -> TextOutput;
}

/// Human-readable output, built from tables, name-value lists and lines of text.
#[derive(Debug, Clone, Default)]
pub struct TextOutput {
    text: String,
}

impl TextOutput {
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a line of text to the output, escaped for safe display on a terminal.
    #[must_use]
    pub fn line(mut self, line: impl AsRef<str>) -> Self {
        self.text.push_str(&escape_for_terminal(line.as_ref()));
        self.text.push('\n');
        self
    }

    /// Appends each text as a line, like [`TextOutput::line`].
    #[must_use]
    pub fn lines(self, lines: impl IntoIterator<Item = String>) -> Self {
        lines.into_iter().fold(self, Self::line)
    }

    /// Appends a table with a fixed number of columns.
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

        self.append_table(&table)
    }

    /// Appends a table whose columns are known only at run time. Each row must have one cell per
    /// column name.
    #[must_use]
    pub fn columns(self, names: Vec<String>, rows: impl Iterator<Item = Vec<String>>) -> Self {
        let mut table = plain_table();
        table.set_header(names.iter().map(|name| name.to_uppercase()));
        table.add_rows(rows);
        self.append_table(&table)
    }

    /// Appends name-value pairs, one per line.
    #[must_use]
    pub fn key_values<'a>(self, key_values: impl IntoIterator<Item = (&'a str, String)>) -> Self {
        let mut table = plain_table();
        for (name, value) in key_values {
            table.add_row([name.to_owned(), value]);
        }
        self.append_table(&table)
    }

    fn append_table(mut self, table: &Table) -> Self {
        for line in table.lines() {
            self.text.push_str(&escape_for_terminal(line.trim_end()));
            self.text.push('\n');
        }
        self
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }
}

/// Escapes text for safe display on a terminal, because names come from untrusted sources. Escapes
/// control characters, bidirectional controls, Unicode line separators and zero-width characters.
fn escape_for_terminal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let is_invisible = matches!(character, '\u{200b}' | '\u{2060}' | '\u{feff}');
        let is_control = character.is_control() && !matches!(character, '\n' | '\t');
        if changes_layout || is_invisible || is_control {
            escaped.extend(character.escape_unicode());
        } else {
            escaped.push(character);
        }
    }

    escaped
}

fn plain_table() -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table
}

/// Prints a command's results to stdout in the chosen format, and its progress to stderr.
#[derive(Debug, Clone, Copy, Default)]
pub struct Printer {
    format: Format,
    /// Whether the command prints several results, which its caller reads while it runs.
    is_streaming: bool,
}

impl Printer {
    pub const fn new(format: Format) -> Self {
        Self { format, is_streaming: false }
    }

    /// Returns a printer for a command whose caller acts on each result while the command runs.
    /// A result in JSON is one line, and a result that cannot be delivered is an error.
    #[must_use]
    pub const fn streaming(self) -> Self {
        Self { is_streaming: true, ..self }
    }

    pub const fn format(self) -> Format {
        self.format
    }

    /// Prints a command's result to stdout, as text or as JSON.
    ///
    /// # Errors
    /// Fails if the format is CSV. A broken pipe is an error only for [`Self::streaming`].
    pub fn print(self, result: &impl Show) -> Result<(), CliError> {
        match self.format {
            Format::Table => self.print_raw(result.text_output().as_str().as_bytes()),
            Format::Csv => Err(CliError::usage(
                "only `holdfast report` writes CSV; use --output json or table",
            )),
            Format::Json => {
                let encoding = if self.is_streaming {
                    serde_json::to_string(result)
                } else {
                    serde_json::to_string_pretty(result)
                };
                let json = encoding
                    .map_err(|error| CliError::failed(format!("serialising JSON: {error}")))?;
                self.print_raw(format!("{json}\n").as_bytes())
            }
        }
    }

    /// Writes bytes to stdout unchanged.
    ///
    /// # Errors
    /// A broken pipe is an error only for [`Self::streaming`].
    pub fn print_raw(self, bytes: &[u8]) -> Result<(), CliError> {
        match write_out(bytes) {
            Err(error) if self.is_streaming || error.kind() != std::io::ErrorKind::BrokenPipe => {
                Err(stdout_error(&error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Prints output that exists nowhere else, so the user must receive it. Unlike [`Self::print`],
    /// always treats a broken pipe as an error.
    pub fn print_or_fail(self, output: &TextOutput) -> Result<(), CliError> {
        write_out(output.as_str().as_bytes()).map_err(|error| stdout_error(&error))
    }

    /// Writes a progress line to stderr. Write errors are ignored, because there is nowhere to
    /// report them.
    pub fn progress(self, line: impl AsRef<str>) {
        let mut stderr = std::io::stderr().lock();
        drop(writeln!(stderr, "{}", escape_for_terminal(line.as_ref())));
    }
}

fn write_out(bytes: &[u8]) -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()
}

fn stdout_error(error: &std::io::Error) -> CliError {
    CliError::failed(format!("writing to stdout: {error}"))
}

/// Formats milliseconds since the Unix epoch as RFC 3339 in UTC, to the second. Returns a dash
/// for 0.
pub fn time(ms: u64) -> String {
    if ms == 0 {
        return "-".to_owned();
    }

    if let Ok(ms) = i64::try_from(ms)
        && let Ok(stamp) = jiff::Timestamp::from_millisecond(ms)
    {
        return stamp.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    }
    "-".to_owned()
}

/// Parses an RFC 3339 timestamp, or a date, which means midnight UTC.
pub fn parse_time(text: &str) -> Result<jiff::Timestamp, String> {
    let has_time_of_day = text.contains(['T', 't', ' ']);
    let time = if !has_time_of_day && let Ok(day) = text.parse::<jiff::civil::Date>() {
        day.to_zoned_datetime(jiff::tz::TimeZone::UTC).map(|midnight| midnight.timestamp())
    } else {
        text.parse()
    };
    time.map_err(|_| "write 2026-11-22T08:00:00Z or 2026-11-22".to_owned())
}

/// Returns a path or a text as one word for a POSIX shell, in quotes if it needs them.
pub fn shell_quoted(word: impl AsRef<Path>) -> String {
    let text = word.as_ref().display().to_string();
    let is_plain =
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-+@:".contains(&byte));
    if is_plain && !text.is_empty() { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

/// Returns the text, or a dash if it is empty.
pub fn dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_control_characters_are_escaped() {
        let output = TextOutput::new()
            .line("# \x1b[31m\u{9b}\n\tBüro")
            .key_values([("name", "pc\u{202e}\u{200b}1".to_owned())]);

        assert!(output.as_str().starts_with("# \\u{1b}[31m\\u{9b}\n\tBüro\n"), "{output:?}");
        assert!(output.as_str().ends_with("pc\\u{202e}\\u{200b}1\n"), "{output:?}");
    }

    #[test]
    fn a_table_has_a_header_and_no_trailing_blanks() {
        let output =
            TextOutput::new().table(["a", "long name"], [["x".to_owned(), "y".to_owned()]]);
        let lines: Vec<_> = output.as_str().lines().collect();
        assert_eq!(lines.len(), 2);
        assert!(lines[0].contains("LONG NAME"));
        assert!(lines.iter().all(|line| line.trim_end() == *line));
    }

    #[test]
    fn times_are_utc_and_zero_is_a_dash() {
        assert_eq!(time(0), "-");
        assert_eq!(time(1_700_000_000_123), "2023-11-14T22:13:20Z");
    }

    #[test]
    fn paths_are_quoted_for_the_shell() {
        assert_eq!(shell_quoted(Path::new("/tmp/a-b_1")), "/tmp/a-b_1");
        assert_eq!(shell_quoted(Path::new("/tmp/it's here")), "'/tmp/it'\\''s here'");
    }
}
