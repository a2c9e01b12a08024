//! The chart of compliance over time, as SVG without a script.

use askama::Template;
use holdfast_core::domain::DAY_MS;

use crate::layout::cell::date;

/// Maximum number of days before today that the chart shows.
const MAX_DAYS: u64 = 90;

/// A line chart of daily percentages, in a box of 100 by 100.
#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub(crate) struct Chart {
    /// The SVG points of the line.
    points: String,
    /// The horizontal position of the first point.
    left: u32,
    /// The vertical position of today's point.
    today: String,
    /// The percentage at the bottom of the chart: a multiple of 10 below all values.
    floor: u32,
    /// The date and the percentage of the first day; `None` if today is the only one.
    first: Option<(String, f64)>,
}

impl Chart {
    /// Creates the chart from the percentages of earlier days, oldest first, and today's. Each is
    /// paired with a time in milliseconds since the Unix epoch.
    pub(crate) fn new(days: impl Iterator<Item = (u64, f64)>, now_ms: u64, today: f64) -> Self {
        let age = |ms: u64| (now_ms / DAY_MS).saturating_sub(ms / DAY_MS);
        let mut days: Vec<_> = days.filter(|(ms, _)| (1..=MAX_DAYS).contains(&age(*ms))).collect();
        let first = days.first().copied();
        days.push((now_ms, today));

        let is_below_all =
            |floor: &u32| days.iter().all(|(_, percent)| f64::from(*floor) < *percent);
        let floor = (0..10).rev().map(|tens| tens * 10).find(is_below_all).unwrap_or(0);

        let float = |days: u64| f64::from(u32::try_from(days).unwrap_or(u32::MAX));
        let span = float(first.map_or(1, |(ms, _)| age(ms)));
        let y = |percent: f64| 100.0 * (100.0 - percent) / f64::from(100 - floor);
        let point = |(ms, percent): &(u64, f64)| {
            format!("{:.1},{:.1}", 100.0 - 100.0 * float(age(*ms)) / span, y(*percent))
        };

        Self {
            points: days.iter().map(point).collect::<Vec<_>>().join(" "),
            left: if first.is_some() { 0 } else { 100 },
            today: format!("{:.1}", y(today)),
            floor,
            first: first.map(|(ms, percent)| (date(ms), percent)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_placed_by_date_and_old_ones_are_left_out() {
        let days = [(9, 5.0), (96, 85.0), (97, 90.0)].map(|(day, percent)| (day * DAY_MS, percent));
        let chart = Chart::new(days.into_iter(), 100 * DAY_MS + 5, 100.0);
        assert_eq!((chart.points.as_str(), chart.floor), ("0.0,75.0 25.0,50.0 100.0,0.0", 80));

        let new = Chart::new(std::iter::empty(), DAY_MS, 0.0);
        assert_eq!((new.points.as_str(), new.floor, new.first), ("100.0,100.0", 0, None));
    }
}
