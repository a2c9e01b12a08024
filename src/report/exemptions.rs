//! Exemptions from the policy, for many devices at once.

use std::collections::BTreeMap;

use super::row::written;
use crate::domain::{DeviceId, Exemption, Timestamp};
use crate::state::ExemptionRecord;

/// All exemptions, by their users as a person writes them in lower case.
#[derive(Debug, Default)]
pub(super) struct Exemptions(BTreeMap<String, ExemptionRecord>);

impl Exemptions {
    pub(super) fn add(&mut self, record: ExemptionRecord) {
        self.0.insert(written(&record.user).to_ascii_lowercase(), record);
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
            let record = self.0.get(&user.to_ascii_lowercase());
            record.map_or(Exemption::None, |record| record.grants(device, now))
        };
        users.into_iter().map(of).min().unwrap_or_default()
    }
}
