//! Validated `[backup]` settings.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use holdfast_core::domain::{DAY_MS, Timestamp};
use holdfast_core::settings::{between, invalid_setting};
use serde::{Serialize, Serializer};

use super::validate::check_outside_data_dir;
use super::{BackupLayer, ConfigError};

const MINUTE_MS: u64 = 60_000;

/// Settings for scheduled backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BackupConfig {
    /// Location where scheduled backups are stored: a directory, or `s3://BUCKET/PREFIX`.
    pub to: String,
    /// Times of day, in UTC, at which a backup is due.
    pub at: Vec<TimeOfDay>,
    /// Number of most recent days whose last backup is kept.
    pub keep_days: u64,
    /// Number of most recent weeks whose last backup is kept.
    pub keep_weeks: u64,
    /// Number of most recent months whose last backup is kept.
    pub keep_months: u64,
}

impl BackupConfig {
    /// Returns the latest scheduled backup time that is not after `now`.
    pub(crate) fn due(&self, now: Timestamp) -> Timestamp {
        let now = now.as_millis();
        let today = now - now % DAY_MS;
        let last = |at: &TimeOfDay| {
            let at = today + u64::from(at.0) * MINUTE_MS;
            if at <= now { at } else { at.saturating_sub(DAY_MS) }
        };
        Timestamp::from_millis(self.at.iter().map(last).max().unwrap_or_default())
    }
}

/// A time of day in UTC, stored as minutes since midnight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeOfDay(u16);

impl FromStr for TimeOfDay {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (hours, minutes) = text.split_once(':').filter(|_| text.len() == 5).ok_or(())?;
        let hours: u16 = hours.parse().map_err(|_| ())?;
        let minutes: u16 = minutes.parse().map_err(|_| ())?;
        if hours < 24 && minutes < 60 { Ok(Self(hours * 60 + minutes)) } else { Err(()) }
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.0 / 60, self.0 % 60)
    }
}

impl Serialize for TimeOfDay {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

pub(super) fn backup(
    layer: BackupLayer,
    data_dir: &Path,
) -> Result<Option<BackupConfig>, ConfigError> {
    let Some(to) = layer.to else {
        let others = layer.at.is_some()
            || layer.keep_days.is_some()
            || layer.keep_weeks.is_some()
            || layer.keep_months.is_some();
        return if others { Err(invalid_setting("backup.to", "is missing")) } else { Ok(None) };
    };
    match to.strip_prefix("s3://") {
        Some(rest) if rest.split('/').next().is_none_or(str::is_empty) => {
            return Err(invalid_setting("backup.to", "must name a bucket: s3://BUCKET/PREFIX"));
        }
        Some(_) => {}
        // Do not require the directory to exist: the server must start even while a share is not
        // mounted.
        None => check_outside_data_dir("backup.to", Path::new(&to), data_dir)?,
    }
    let at = layer.at.unwrap_or_else(|| vec!["02:00".to_owned()]);
    let at: Result<Vec<_>, _> = at.iter().map(|at| at.parse()).collect();
    let at = at.ok().filter(|at: &Vec<TimeOfDay>| !at.is_empty());
    let at = at.ok_or_else(|| {
        invalid_setting("backup.at", "must be times of the day in UTC, such as 02:00")
    })?;
    Ok(Some(BackupConfig {
        to,
        at,
        keep_days: between("backup.keep_days", layer.keep_days, 7, 0..=10_000)?,
        keep_weeks: between("backup.keep_weeks", layer.keep_weeks, 4, 0..=1000)?,
        keep_months: between("backup.keep_months", layer.keep_months, 12, 0..=1000)?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(at: &[&str]) -> Result<BackupConfig, String> {
        let at = at.iter().map(|at| (*at).to_owned()).collect();
        let layer = BackupLayer { to: Some("/b".into()), at: Some(at), ..BackupLayer::default() };
        let config = backup(layer, Path::new("/data")).map_err(|error| error.to_string())?;
        Ok(config.unwrap())
    }

    #[test]
    fn backup_is_due_at_the_latest_scheduled_time_that_has_passed() {
        let config = config(&["02:30", "14:00"]).unwrap();
        let hour = 3_600_000;
        let due = |ms| config.due(Timestamp::from_millis(100 * DAY_MS + ms)).as_millis();
        assert_eq!(due(0), 99 * DAY_MS + 14 * hour);
        assert_eq!(due(2 * hour + hour / 2), 100 * DAY_MS + 2 * hour + hour / 2);
        assert_eq!(due(13 * hour), 100 * DAY_MS + 2 * hour + hour / 2);
        assert_eq!(due(23 * hour), 100 * DAY_MS + 14 * hour);
    }

    #[test]
    fn invalid_times_and_locations_are_rejected_with_their_key() {
        for wrong in [&["24:00"][..], &["2:30"], &["02:60"], &["night"], &[], &["02:00", ""]] {
            assert!(config(wrong).unwrap_err().starts_with("backup.at: "), "{wrong:?}");
        }
        for to in ["s3://", "s3:///x", "backups", "/data/backups"] {
            let layer = BackupLayer { to: Some(to.into()), ..BackupLayer::default() };
            let error = backup(layer, Path::new("/data")).unwrap_err().to_string();
            assert!(error.starts_with("backup.to: "), "{to}: {error}");
        }
        let layer = BackupLayer { keep_days: Some(3), ..BackupLayer::default() };
        let error = backup(layer, Path::new("/data")).unwrap_err().to_string();
        assert_eq!(error, "backup.to: is missing");
    }
}
