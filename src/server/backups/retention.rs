//! Retention policy for scheduled backups.

use holdfast_core::domain::Timestamp;

/// Retention policy: the number of most recent days, weeks and months whose last backup is kept.
/// Only periods that have a backup count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RetentionPolicy {
    pub(super) days: u64,
    pub(super) weeks: u64,
    pub(super) months: u64,
}

impl RetentionPolicy {
    /// Returns, for each backup time, whether that backup is retained. `times` must be in ascending
    /// order. The newest backup is always retained. Days are in UTC, and weeks start on Monday.
    pub(super) fn retained(self, times: &[Timestamp]) -> Vec<bool> {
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

    fn kept(keep: RetentionPolicy, times: &[&str]) -> Vec<String> {
        let at = |text: &&str| {
            let time: jiff::Timestamp = format!("{text}:00Z").parse().unwrap();
            Timestamp::from_millis(time.as_millisecond().try_into().unwrap())
        };
        let kept = keep.retained(&times.iter().map(at).collect::<Vec<_>>());
        let kept = times.iter().zip(kept).filter(|(_, kept)| *kept);
        kept.map(|(time, _)| (*time).to_owned()).collect()
    }

    #[test]
    fn last_backup_of_each_day_week_and_month_is_retained() {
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
        let keep = RetentionPolicy { days: 1, weeks: 2, months: 3 };
        assert_eq!(
            kept(keep, &times),
            ["2026-10-31T02:00", "2026-11-30T02:00", "2026-12-20T02:00", "2026-12-21T14:00"]
        );
        let none = RetentionPolicy { days: 0, weeks: 0, months: 0 };
        assert_eq!(kept(none, &times), ["2026-12-21T14:00"], "the newest is always kept");
        assert!(kept(keep, &[]).is_empty());
        // Days without a backup do not count towards the limit.
        assert_eq!(kept(RetentionPolicy { days: 9, ..none }, &times[..3]), times[..3]);
    }
}
