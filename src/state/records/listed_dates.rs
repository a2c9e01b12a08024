//! The dates with which sources have listed an imported key. A key has only one date of its own,
//! but the others select further machines if one of its names turns out to have been reused.

use holdfast_core::domain::{Text, Timestamp};

use super::{Claim, KeyRecord};
use crate::bounds::MAX_LISTED_NAMES;

/// The earliest and the latest date of a key under one host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListedDates {
    pub(crate) name: Claim,
    pub(crate) first: Timestamp,
    pub(crate) last: Timestamp,
}

impl KeyRecord {
    /// Remembers the date of a listing. Returns false if it adds nothing. Dates less than a day apart
    /// count as equal, because sources state only the day, or use another time zone.
    pub(crate) fn note_listing(&mut self, host_name: &Text, time: Timestamp) -> bool {
        let Some(name) = Claim::host_name(host_name) else { return false };
        if !time.is_set() || self.imported_as().is_none() || self.is_of_mac() {
            return false;
        }

        let is_own_name = Claim::host_name(&self.host_name) == Some(name);
        let own_date = self.source_time().filter(|_| is_own_name);
        let noted = self.listed_dates.iter().find(|dates| dates.name == name);
        if noted.is_none() && !is_own_name && self.listed_dates.len() >= MAX_LISTED_NAMES {
            return false;
        }

        let known = noted.into_iter().flat_map(|dates| [dates.first, dates.last]).chain(own_date);
        let is_earliest = known.clone().all(|date| time.plus_days(1) <= date);
        let is_latest = known.clone().all(|date| date.plus_days(1) <= time);
        if !is_earliest && !is_latest {
            return false;
        }

        let first = known.clone().fold(time, Timestamp::min);
        let last = known.fold(time, Timestamp::max);
        self.listed_dates.retain(|dates| dates.name != name);
        self.listed_dates.push(ListedDates { name, first, last });
        true
    }
}
