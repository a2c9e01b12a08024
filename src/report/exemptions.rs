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

        let exemption_of = |user: &str| {
            let records = [None, Some(device)].map(|scope| {
                let named = self.of_users.get(&(scope, account_name(user).to_ascii_lowercase()))?;
                let user: User = user.parse().ok()?;
                let matching = named.iter().filter(|record| record.is_for(&user, &self.domains));
                matching.max_by_key(|record| record.at)
            });
            records.into_iter().flatten().map(|record| record.grants(now)).max().unwrap_or_default()
        };

        users.into_iter().map(exemption_of).min().unwrap_or_default()
    }
}
