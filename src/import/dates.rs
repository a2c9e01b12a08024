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
    /// The text has one meaning, and does not show the order of its column.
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
    // Only the year comes first in a date that begins with four digits.
    text.find('/').filter(|at| (1..=2).contains(at))?;

    // .NET on Linux and recent Windows put a narrow space before AM and PM.
    let text = text.replace(['\u{202f}', '\u{a0}'], " ");
    let read = |date: &str| {
        let parse = |time| jiff::civil::DateTime::strptime(format!("{date} {time}"), &text).ok();
        let time = TIMES_OF_DAY.into_iter().find_map(parse)?;
        let time = time.to_zoned_datetime(jiff::tz::TimeZone::UTC).ok()?.timestamp();
        u64::try_from(time.as_millisecond()).ok().map(Timestamp::from_millis)
    };

    match (read("%m/%d/%Y"), read("%d/%m/%Y")) {
        (Some(time), Some(other)) if time == other => Some(CellTime::Exact(time)),
        (Some(month_first), Some(day_first)) => {
            Some(CellTime::Ambiguous { month_first, day_first })
        }
        (month_first, day_first) => {
            month_first.map(CellTime::MonthFirst).or(day_first.map(CellTime::DayFirst))
        }
    }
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

    /// Returns the meaning of a date of this column, or `None` if the column shows no order or
    /// both.
    pub(super) const fn resolve(&self, date: AmbiguousDate) -> Option<Timestamp> {
        match (self.has_month_first, self.has_day_first) {
            (true, false) => Some(date.month_first),
            (false, true) => Some(date.day_first),
            _ => None,
        }
    }

    /// Describes how the ambiguous dates are read; `None` if there are none.
    pub(super) fn describe(&self) -> Option<String> {
        let decision = match (self.has_month_first, self.has_day_first) {
            (true, false) => "They are read with the month first, like its other dates.",
            (false, true) => "They are read with the day first, like its other dates.",
            _ => {
                "Its other dates do not show the order, so these keys have no time, and neither \
                 supersede a key nor are superseded. To keep the times, export them as \
                 2026-09-03."
            }
        };

        let count = self.ambiguous;
        (count > 0)
            .then(|| format!("dates whose day and month could be swapped: {count}. {decision}"))
    }
}
