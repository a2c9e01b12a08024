//! Dates with slashes, such as `3/9/2026`, whose order of day and month depends on the language of
//! the program that wrote them. The order is decided for a whole column, by the dates in it that
//! are valid in only one order.

use holdfast_core::domain::Timestamp;
use serde::{Deserialize, Serialize};

/// The formats of the time of day that follows a date with slashes.
const TIMES_OF_DAY: [&str; 4] = ["%I:%M:%S %p", "%I:%M %p", "%H:%M:%S", "%H:%M"];

/// The time in a table cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CellTime {
    /// The text has only one meaning, and says nothing about the order of day and month in its
    /// column.
    Exact(Timestamp),
    /// The date is valid only with the month first.
    MonthFirst(Timestamp),
    /// The date is valid only with the day first.
    DayFirst(Timestamp),
    /// The date is valid in both orders.
    Ambiguous { month_first: Timestamp, day_first: Timestamp },
}

/// Parses a date with slashes that is followed by a time of day. Returns `None` for other text.
pub(super) fn parse(text: &str) -> Option<CellTime> {
    // A day or a month has one or two digits. A date that begins with the year is not ambiguous,
    // and is not handled here.
    if !matches!(text.find('/'), Some(1 | 2)) {
        return None;
    }

    // .NET on Linux and recent Windows put a narrow space before AM and PM. Replace it with the
    // ordinary space that the formats expect.
    let text = text.replace(['\u{202f}', '\u{a0}'], " ");

    match (parse_as(&text, "%m/%d/%Y"), parse_as(&text, "%d/%m/%Y")) {
        (Some(time), Some(other)) if time == other => Some(CellTime::Exact(time)),
        (Some(month_first), Some(day_first)) => {
            Some(CellTime::Ambiguous { month_first, day_first })
        }
        (month_first, day_first) => {
            month_first.map(CellTime::MonthFirst).or(day_first.map(CellTime::DayFirst))
        }
    }
}

/// Parses a date in `date_format` that is followed by a time of day in UTC.
fn parse_as(text: &str, date_format: &str) -> Option<Timestamp> {
    let civil_time = TIMES_OF_DAY.into_iter().find_map(|time_format| {
        jiff::civil::DateTime::strptime(format!("{date_format} {time_format}"), text).ok()
    })?;
    let time = civil_time.to_zoned_datetime(jiff::tz::TimeZone::UTC).ok()?.timestamp();
    u64::try_from(time.as_millisecond()).ok().map(Timestamp::from_millis)
}

/// Both meanings of a key's date, which [`DateColumn::resolve`] chooses between after its table has
/// been read.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct AmbiguousDate {
    /// The index of the date's column among all date columns of the import.
    pub(super) column: usize,
    month_first: Timestamp,
    day_first: Timestamp,
}

/// What the dates with slashes in one column have shown about their order.
#[derive(Debug, Default)]
pub(super) struct DateColumn {
    has_month_first: bool,
    has_day_first: bool,
    ambiguous: u64,
}

impl DateColumn {
    /// Adds a time of the column with the index `column`. Returns the time if it is certain, and
    /// otherwise both meanings.
    pub(super) fn add(
        &mut self,
        column: usize,
        time: CellTime,
    ) -> Result<Timestamp, AmbiguousDate> {
        self.has_month_first |= matches!(time, CellTime::MonthFirst(_));
        self.has_day_first |= matches!(time, CellTime::DayFirst(_));

        match time {
            CellTime::Exact(time) | CellTime::MonthFirst(time) | CellTime::DayFirst(time) => {
                Ok(time)
            }
            CellTime::Ambiguous { month_first, day_first } => {
                self.ambiguous = self.ambiguous.saturating_add(1);
                Err(AmbiguousDate { column, month_first, day_first })
            }
        }
    }

    pub(super) const fn has_ambiguous_dates(&self) -> bool {
        self.ambiguous > 0
    }

    /// Chooses the meaning of an ambiguous date by the order of this column's other dates. Returns
    /// `None` if they show no order, or both orders.
    pub(super) const fn resolve(&self, date: AmbiguousDate) -> Option<Timestamp> {
        match (self.has_month_first, self.has_day_first) {
            (true, false) => Some(date.month_first),
            (false, true) => Some(date.day_first),
            _ => None,
        }
    }

    /// Describes how the ambiguous dates are read; `None` if there are none.
    pub(super) fn describe(&self) -> Option<String> {
        let count = self.ambiguous;
        if count == 0 {
            return None;
        }

        let decision = match (self.has_month_first, self.has_day_first) {
            (true, false) => "They are read with the month first, like its other dates.",
            (false, true) => "They are read with the day first, like its other dates.",
            _ => {
                "Its other dates do not show the order, so these keys have no time, and neither \
                 supersede a key nor are superseded. To keep the times, export them as \
                 2026-09-03."
            }
        };

        Some(format!("dates whose day and month could be swapped: {count}. {decision}"))
    }
}
