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
    /// The first day; `None` if today is the only one.
    first: Option<FirstDay>,
}

/// The day at the left edge of a chart.
#[derive(Debug, PartialEq)]
struct FirstDay {
    date: String,
    percent: f64,
}

impl Chart {
    /// Creates the chart from the percentages of earlier days, oldest first, and today's. Each is
    /// paired with a time in milliseconds since the Unix epoch.
    pub(crate) fn new(days: impl Iterator<Item = (u64, f64)>, now_ms: u64, today: f64) -> Self {
        let age_in_days = |ms: u64| (now_ms / DAY_MS).saturating_sub(ms / DAY_MS);
        let mut days: Vec<_> =
            days.filter(|(ms, _)| (1..=MAX_DAYS).contains(&age_in_days(*ms))).collect();
        let first = days.first().copied();
        days.push((now_ms, today));

        let floor = (0..10)
            .rev()
            .map(|tens| tens * 10)
            .find(|floor: &u32| days.iter().all(|(_, percent)| f64::from(*floor) < *percent))
            .unwrap_or(0);

        let days_as_f64 = |days: u64| f64::from(u32::try_from(days).unwrap_or(u32::MAX));
        let span = days_as_f64(first.map_or(1, |(ms, _)| age_in_days(ms)));
        let x_of_time = |ms: u64| 100.0 - 100.0 * days_as_f64(age_in_days(ms)) / span;

        // In SVG, y grows downwards: 100 percent is at 0, and `floor` is at 100.
        let y_of_percent = |percent: f64| 100.0 * (100.0 - percent) / f64::from(100 - floor);
        let points: Vec<_> = days
            .iter()
            .map(|&(ms, percent)| format!("{:.1},{:.1}", x_of_time(ms), y_of_percent(percent)))
            .collect();

        Self {
            points: points.join(" "),
            left: if first.is_some() { 0 } else { 100 },
            today: format!("{:.1}", y_of_percent(today)),
            floor,
            first: first.map(|(ms, percent)| FirstDay { date: date(ms), percent }),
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
