//! An in-memory table of policy exemptions, for evaluating many devices at once.

use std::collections::BTreeMap;

use holdfast_core::domain::{DeviceId, Exemption, Timestamp, User, UserDomains};

use super::row::account_name;
use holdfast_state::ExemptionRecord;

/// All exemptions from the compliance policy, keyed by device (`None` for all devices) and by the
/// account name in lower case.
#[derive(Debug, Default)]
pub(crate) struct Exemptions {
    of_users: BTreeMap<(Option<DeviceId>, String), Vec<ExemptionRecord>>,
    domains: UserDomains,
}

impl Exemptions {
    /// Creates an empty table that matches user names by this rule.
    pub(crate) fn new(domains: UserDomains) -> Self {
        Self { domains, ..Self::default() }
    }

    pub(crate) fn add(&mut self, record: ExemptionRecord) {
        let Some(user) = record.subject.user() else { return };
        let key = (record.scope(), user.name().to_ascii_lowercase());
        self.of_users.entry(key).or_default().push(record);
    }

    /// Returns the combined exemption of these users on a device. The device is exempt only if
    /// every user is.
    pub(crate) fn for_device<'a>(
        &self,
        device: DeviceId,
        users: impl IntoIterator<Item = &'a str>,
        now: Timestamp,
    ) -> Exemption {
        if self.of_users.is_empty() {
            return Exemption::None;
        }

        users.into_iter().map(|user| self.for_user(device, user, now)).min().unwrap_or_default()
    }

    /// Returns the stronger of a user's exemptions on all devices and on this one.
    fn for_user(&self, device: DeviceId, user: &str, now: Timestamp) -> Exemption {
        [None, Some(device)]
            .into_iter()
            .filter_map(|scope| self.newest_record(scope, user))
            .map(|record| record.grants(now))
            .max()
            .unwrap_or_default()
    }

    /// Returns the newest record for a user on one device, or on all devices if `scope` is `None`.
    fn newest_record(&self, scope: Option<DeviceId>, user: &str) -> Option<&ExemptionRecord> {
        let records = self.of_users.get(&(scope, account_name(user).to_ascii_lowercase()))?;
        let user: User = user.parse().ok()?;
        records
            .iter()
            .filter(|record| record.is_for(&user, &self.domains))
            .max_by_key(|record| record.at)
    }
}
