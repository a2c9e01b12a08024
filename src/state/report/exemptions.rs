//! An in-memory table of policy exemptions, for evaluating many devices at once.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceId, Exemption, Timestamp};

use super::row::display_user;
use crate::ExemptionRecord;

/// All exemptions from the compliance policy, keyed by device (`None` for all devices) and by the
/// user's display form in lower case.
#[derive(Debug, Default)]
pub(super) struct Exemptions(BTreeMap<(Option<DeviceId>, String), ExemptionRecord>);

impl Exemptions {
    pub(super) fn add(&mut self, record: ExemptionRecord) {
        self.0.insert((record.scope(), display_user(&record.user).to_ascii_lowercase()), record);
    }

    /// Returns the combined exemption of these users on a device. The device is exempt only if
    /// every user is.
    pub(super) fn for_device<'a>(
        &self,
        device: DeviceId,
        users: impl IntoIterator<Item = &'a str>,
        now: Timestamp,
    ) -> Exemption {
        if self.0.is_empty() {
            return Exemption::None;
        }
        let of = |user: &str| {
            let records =
                [None, Some(device)].map(|scope| self.0.get(&(scope, user.to_ascii_lowercase())));
            records.into_iter().flatten().map(|record| record.grants(now)).max().unwrap_or_default()
        };
        users.into_iter().map(of).min().unwrap_or_default()
    }
}
