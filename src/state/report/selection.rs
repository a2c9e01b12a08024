//! Which devices a report is about, and in which order.

use std::cmp::Ordering;

use holdfast_core::domain::{ComplianceStatus, DeviceId, GroupName, Timestamp};

use super::row::Entry;

/// Which devices a report is about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// Of this status.
    pub status: Option<ComplianceStatus>,
    /// With this code among the reasons.
    pub code: Option<u32>,
    /// With this in their names; case doesn't count.
    pub computer: String,
    /// Used by this user, with or without the domain.
    pub user: String,
    /// In this group.
    pub group: Option<GroupName>,
    /// That have not called for so many days; 0 for all.
    pub silent_days: u32,
}

/// What devices are sorted by. Equal ones are sorted by name, then by id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Order {
    /// The name.
    #[default]
    Name,
    /// The last contact, the newest first.
    LastContact,
    /// The status.
    Status,
}

/// A device's place in any order. It stays where it is when the device reports, so that pages neither repeat devices nor leave any out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    /// The device.
    pub id: DeviceId,
    /// When it last called.
    pub last_contact: Timestamp,
    /// Its status.
    pub status: ComplianceStatus,
    /// Its name.
    pub host_name: String,
}

/// A part of the devices that a report is about.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Which.
    pub filter: Filter,
    /// In which order.
    pub order: Order,
    /// Only those after this place.
    pub after: Option<Mark>,
    /// At most so many.
    pub limit: usize,
}

/// What devices are sorted by, but for their names.
pub(super) type Place = (DeviceId, Timestamp, ComplianceStatus);

impl Mark {
    pub(super) const fn place(&self) -> Place {
        (self.id, self.last_contact, self.status)
    }
}

impl Filter {
    pub(super) fn takes(&self, row: Entry<'_>, now: Timestamp) -> bool {
        self.status.is_none_or(|status| row.status == status)
            && self.code.is_none_or(|code| row.codes.contains(code))
            && (self.silent_days == 0 || row.silent_days(now) >= u64::from(self.silent_days))
            && (self.computer.is_empty() || contains(row.host_name(), &self.computer))
            && (self.user.is_empty() || row.uses(&self.user))
    }
}

impl Order {
    /// Names are only asked for where nothing else decides.
    pub(super) fn compare<'a>(
        self,
        one: Place,
        other: Place,
        names: impl FnOnce() -> [&'a str; 2],
    ) -> Ordering {
        let first = match self {
            Self::Name => Ordering::Equal,
            Self::LastContact => other.1.cmp(&one.1),
            Self::Status => one.2.cmp(&other.2),
        };
        let by_name = || {
            let [one, other] = names();
            let one = one.bytes().map(|byte| byte.to_ascii_lowercase());
            one.cmp(other.bytes().map(|byte| byte.to_ascii_lowercase()))
        };
        first.then_with(by_name).then_with(|| one.0.cmp(&other.0))
    }
}

/// Whether a text holds another one; case doesn't count.
fn contains(text: &str, part: &str) -> bool {
    if !part.is_ascii() {
        return text.to_lowercase().contains(&part.to_lowercase());
    }
    text.as_bytes().windows(part.len()).any(|piece| piece.eq_ignore_ascii_case(part.as_bytes()))
}
