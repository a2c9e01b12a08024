//! Lines for a spreadsheet: CSV as in RFC 4180, with a line feed after each.
//!
//! Written here because a report has a million lines, and the `csv` crate tries whether each text is a number before it quotes it.

use jiff::fmt::temporal::DateTimePrinter;

use super::cells::{Cell, Lines};

/// Times to the second, as `2026-12-21T00:15:28Z`.
const TIMES: DateTimePrinter = DateTimePrinter::new().precision(Some(0));

/// Lines as a spreadsheet reads them. All but numbers stands in quotes: spreadsheets also split at semicolons and tabs.
#[derive(Debug, Default)]
pub struct Csv {
    bytes: Vec<u8>,
    /// Whether a line has begun.
    open: bool,
}

impl Csv {
    /// The first line.
    pub fn head(columns: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let mut head = Self::default();
        columns.into_iter().for_each(|column| head.text(column.as_ref()));
        head.end();
        head
    }

    /// All lines, in UTF-8.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    fn begin_cell(&mut self) {
        if std::mem::replace(&mut self.open, true) {
            self.bytes.push(b',');
        }
    }

    fn number(&mut self, written: &str) {
        self.begin_cell();
        self.bytes.extend_from_slice(written.as_bytes());
    }
}

impl Lines for Csv {
    fn text(&mut self, text: &str) {
        self.begin_cell();
        self.bytes.push(b'"');
        // A text that begins like a formula is one to a spreadsheet, and host names come from outside.
        if matches!(text.as_bytes().first(), Some(b'=' | b'+' | b'-' | b'@' | b'\t' | b'\r')) {
            self.bytes.push(b'\t');
        }
        match memchr::memchr(b'"', text.as_bytes()) {
            None => self.bytes.extend_from_slice(text.as_bytes()),
            Some(_) => self.bytes.extend_from_slice(text.replace('"', "\"\"").as_bytes()),
        }
        self.bytes.push(b'"');
    }

    fn cell(&mut self, cell: Cell) {
        match cell {
            Cell::Text(text) => self.text(&text),
            Cell::Number(number) => self.number(&number.to_string()),
            Cell::Percent(percent) => self.number(&format!("{percent:.1}")),
            Cell::Time(time) => {
                let ms = i64::try_from(time.as_millis()).ok().filter(|ms| *ms > 0);
                let time = ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
                self.text(&time.map(|time| TIMES.timestamp_to_string(&time)).unwrap_or_default());
            }
        }
    }

    fn end(&mut self) {
        self.open = false;
        self.bytes.push(b'\n');
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::Timestamp;

    #[test]
    fn a_spreadsheet_gets_texts_that_are_no_formulas_and_times_that_it_reads() {
        let mut lines = Csv::head(["Name", "%"]);
        lines.line(["=1+1", "-x", "PC-1, \"old\"", "a;b\nc", ""].map(Cell::from));
        let times = [1_700_000_000_999, 0, u64::MAX].map(|ms| Timestamp::from_millis(ms).into());
        lines.line(times.into_iter().chain([Cell::Percent(33.333), Cell::Number(7)]));
        let written = "\"Name\",\"%\"\n\
                       \"\t=1+1\",\"\t-x\",\"PC-1, \"\"old\"\"\",\"a;b\nc\",\"\"\n\
                       \"2023-11-14T22:13:20Z\",\"\",\"\",33.3,7\n";
        assert_eq!(String::from_utf8(lines.into_bytes()).unwrap(), written);
    }
}
