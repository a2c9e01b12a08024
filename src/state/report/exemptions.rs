//! Exemptions from the policy, for many devices at once.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceId, Exemption, Timestamp};

use super::row::written;
use crate::ExemptionRecord;

/// All exemptions, by their scopes and their users as a person writes them in lower case.
#[derive(Debug, Default)]
pub(super) struct Exemptions(BTreeMap<(Option<DeviceId>, String), ExemptionRecord>);

impl Exemptions {
    pub(super) fn add(&mut self, record: ExemptionRecord) {
        self.0.insert((record.scope(), written(&record.user).to_ascii_lowercase()), record);
    }

    /// What these users together are at a device: exempt only if each of them is.
    pub(super) fn of<'a>(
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
