//! Which backups are kept when a new one has been made.

use holdfast_core::domain::Timestamp;

/// How many of the newest days, weeks and months that have a backup keep their last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Keep {
    pub(super) days: u64,
    pub(super) weeks: u64,
    pub(super) months: u64,
}

impl Keep {
    /// Whether each of these is kept; they are in the order of their times. The newest always is. Days are those of UTC, and weeks begin on
    /// Mondays.
    pub(super) fn kept(self, times: &[Timestamp]) -> Vec<bool> {
        let mut kept = vec![false; times.len()];
        if let Some(newest) = kept.last_mut() {
            *newest = true;
        }
        let dates: Vec<_> = times.iter().map(|time| date(*time)).collect();
        let mut mark = |count: u64, of: fn(jiff::civil::Date) -> i32| {
            let (mut last, mut left) = (None, count);
            for (date, kept) in dates.iter().zip(&mut kept).rev() {
                let span = of(*date);
                if left == 0 {
                    return;
                }
                if last != Some(span) {
                    (last, left) = (Some(span), left - 1);
                    *kept = true;
                }
            }
        };
        mark(self.days, |date| i32::from(date.year()) * 1000 + i32::from(date.day_of_year()));
        mark(self.weeks, |date| {
            let week = date.iso_week_date();
            i32::from(week.year()) * 100 + i32::from(week.week())
        });
        mark(self.months, |date| i32::from(date.year()) * 100 + i32::from(date.month()));
        kept
    }
}

fn date(time: Timestamp) -> jiff::civil::Date {
    let ms = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX);
    time.to_zoned(jiff::tz::TimeZone::UTC).date()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(keep: Keep, times: &[&str]) -> Vec<String> {
        let at = |text: &&str| {
            let time: jiff::Timestamp = format!("{text}:00Z").parse().unwrap();
            Timestamp::from_millis(time.as_millisecond().try_into().unwrap())
        };
        let kept = keep.kept(&times.iter().map(at).collect::<Vec<_>>());
        let kept = times.iter().zip(kept).filter(|(_, kept)| *kept);
        kept.map(|(time, _)| (*time).to_owned()).collect()
    }

    #[test]
    fn the_last_one_of_each_day_week_and_month_is_kept_as_long_as_it_is_wanted() {
        let times = [
            "2026-10-31T02:00",
            "2026-11-29T02:00",
            "2026-11-30T02:00",
            "2026-12-13T02:00",
            "2026-12-19T02:00",
            "2026-12-20T02:00",
            "2026-12-21T02:00",
            "2026-12-21T14:00",
        ];
        let keep = Keep { days: 1, weeks: 2, months: 3 };
        assert_eq!(
            kept(keep, &times),
            ["2026-10-31T02:00", "2026-11-30T02:00", "2026-12-20T02:00", "2026-12-21T14:00"]
        );
        let none = Keep { days: 0, weeks: 0, months: 0 };
        assert_eq!(kept(none, &times), ["2026-12-21T14:00"], "the newest is always kept");
        assert!(kept(keep, &[]).is_empty());
        // Days that had no backup take no place.
        assert_eq!(kept(Keep { days: 9, ..none }, &times[..3]), times[..3]);
    }
}
