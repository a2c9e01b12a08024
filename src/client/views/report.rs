//! Reports: their columns and lines, for a person or a program.

use holdfast_proto::v1;
use serde_json::{Map, Value};

use crate::console::{Sheet, Show, dash, time};

/// Days that a trend shows.
const TREND_DAYS: usize = 90;
/// The bar of each percentage from a number on.
const BARS: [(f64, char); 8] = [
    (0.0, '▁'),
    (12.5, '▂'),
    (25.0, '▃'),
    (37.5, '▄'),
    (50.0, '▅'),
    (62.5, '▆'),
    (75.0, '▇'),
    (87.5, '█'),
];

/// Where a report stands, for a person.
pub fn report_heading(head: &v1::RunReportResponse) -> String {
    let policy = match head.policy_version {
        0 => "the usual policy".to_owned(),
        version => format!("version {version} of the policy"),
    };
    let made = time(head.time_ms);
    format!("made at {made} by {policy}, {}", standing(head))
}

/// Of which state, and how old that is.
pub fn standing(head: &v1::RunReportResponse) -> String {
    let age = match (!head.linearizable, head.age_ms) {
        (false, _) => "current".to_owned(),
        (true, u64::MAX) => {
            "STALE: this server has had no contact to a majority since it started".to_owned()
        }
        (true, age) => format!("STALE: {} s without contact to a majority", age / 1000),
    };
    format!("log index {}, {age}", head.applied_index)
}

/// A cell for a person.
pub fn in_words(cell: &v1::ReportCell) -> String {
    use v1::report_cell::Value as Cell;
    match &cell.value {
        Some(Cell::Text(text)) => text.clone(),
        Some(Cell::Number(number)) => number.to_string(),
        Some(Cell::Percent(percent)) => format!("{percent:.1}"),
        Some(Cell::TimeMs(0)) | None => String::new(),
        Some(Cell::TimeMs(ms)) => time(*ms),
    }
}

fn in_json(cell: &v1::ReportCell) -> Value {
    use v1::report_cell::Value as Cell;
    match &cell.value {
        Some(Cell::Number(number)) => (*number).into(),
        Some(Cell::Percent(percent)) => ((percent * 10.0).round() / 10.0).into(),
        Some(Cell::TimeMs(0)) | None => Value::Null,
        Some(Cell::Text(_) | Cell::TimeMs(_)) => in_words(cell).into(),
    }
}

/// A whole report.
#[derive(serde::Serialize)]
pub struct ReportView {
    made_at: String,
    policy_version: u64,
    applied_index: u64,
    linearizable: bool,
    /// `None` if the server has had no contact to a majority since it started.
    age_ms: Option<u64>,
    lines: Vec<Map<String, Value>>,
    #[serde(skip)]
    pub heading: String,
    #[serde(skip)]
    pub columns: Vec<String>,
    #[serde(skip)]
    pub cells: Vec<Vec<String>>,
}

impl ReportView {
    /// Begins with what it says of itself.
    pub fn new(head: &v1::RunReportResponse, heading: String) -> Self {
        Self {
            made_at: time(head.time_ms),
            policy_version: head.policy_version,
            applied_index: head.applied_index,
            linearizable: head.linearizable,
            age_ms: Some(head.age_ms).filter(|age| *age < u64::MAX),
            lines: Vec::new(),
            heading,
            columns: head.columns.clone(),
            cells: Vec::new(),
        }
    }

    /// Adds lines.
    pub fn extend(&mut self, lines: &[v1::ReportLine]) {
        for line in lines {
            let named = self.columns.iter().cloned().zip(line.cells.iter().map(in_json));
            self.lines.push(named.collect());
            self.cells.push(line.cells.iter().map(in_words).collect());
        }
    }
}

impl ReportView {
    /// A bar for each of the last days, if it is a report of days.
    fn trend(&self) -> Option<String> {
        if self.cells.is_empty() || self.columns.first().is_none_or(|column| column != "Day") {
            return None;
        }
        let at = self.columns.iter().position(|column| column == "% Compliant")?;
        let days = self.cells.iter().filter_map(|line| line.get(at)?.parse::<f64>().ok());
        let days: Vec<_> = days.collect();
        let last = days.iter().skip(days.len().saturating_sub(TREND_DAYS));
        let bar = |percent: &f64| BARS.iter().rev().find(|(from, _)| percent >= from);
        Some(last.filter_map(bar).map(|(_, bar)| *bar).collect())
    }
}

impl Show for ReportView {
    fn sheet(&self) -> Sheet {
        let sheet = Sheet::new().line(&self.heading);
        match &self.cells[..] {
            // One line is read from top to bottom.
            [line] => {
                let facts = self.columns.iter().zip(line);
                sheet.facts(facts.map(|(column, cell)| (column.as_str(), dash(cell))))
            }
            lines => {
                let sheet = match self.trend() {
                    Some(trend) => sheet.line(format!("% Compliant: {trend}")),
                    None => sheet,
                };
                let rows = lines.iter().map(|line| line.iter().map(|cell| dash(cell)).collect());
                sheet.columns(self.columns.clone(), rows)
            }
        }
    }
}
