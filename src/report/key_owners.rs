//! An index of the devices whose verdict depends on the record of another device, because they
//! report a key that the other device escrowed.

use std::collections::BTreeSet;

use holdfast_core::domain::DeviceId;

/// The smallest and the largest device id, which bound a range in the index.
const FIRST: DeviceId = DeviceId::from_bytes([0; 16]);
const LAST: DeviceId = DeviceId::from_bytes([u8::MAX; 16]);

/// The pairs of a device that reports a key and the device that escrowed it, in both orders.
#[derive(Debug, Default)]
pub(crate) struct KeyOwners {
    by_reporter: BTreeSet<Link>,
    by_owner: BTreeSet<Link>,
}

/// A pair of devices, which sorts by the device under which it is looked up.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    device: DeviceId,
    partner: DeviceId,
}

impl KeyOwners {
    /// Replaces the devices on which the verdict of `reporter` depends.
    pub(crate) fn set(&mut self, reporter: DeviceId, owners: &BTreeSet<DeviceId>) {
        for old in partners(&self.by_reporter, reporter) {
            self.by_reporter.remove(&Link { device: reporter, partner: old });
            self.by_owner.remove(&Link { device: old, partner: reporter });
        }

        for owner in owners {
            self.by_reporter.insert(Link { device: reporter, partner: *owner });
            self.by_owner.insert(Link { device: *owner, partner: reporter });
        }
    }

    /// Returns the devices whose verdict depends on the record of `owner`.
    pub(crate) fn reporters(&self, owner: DeviceId) -> Vec<DeviceId> {
        partners(&self.by_owner, owner)
    }
}

fn partners(links: &BTreeSet<Link>, device: DeviceId) -> Vec<DeviceId> {
    links
        .range(Link { device, partner: FIRST }..=Link { device, partner: LAST })
        .map(|link| link.partner)
        .collect()
}
