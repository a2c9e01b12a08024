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
    by_reporter: BTreeSet<(DeviceId, DeviceId)>,
    by_owner: BTreeSet<(DeviceId, DeviceId)>,
}

impl KeyOwners {
    /// Replaces the devices on which the verdict of `reporter` depends.
    pub(crate) fn set(&mut self, reporter: DeviceId, owners: &BTreeSet<DeviceId>) {
        for old in partners(&self.by_reporter, reporter) {
            self.by_reporter.remove(&(reporter, old));
            self.by_owner.remove(&(old, reporter));
        }

        for owner in owners {
            self.by_reporter.insert((reporter, *owner));
            self.by_owner.insert((*owner, reporter));
        }
    }

    /// Returns the devices whose verdict depends on the record of `owner`.
    pub(crate) fn reporters(&self, owner: DeviceId) -> Vec<DeviceId> {
        partners(&self.by_owner, owner)
    }
}

fn partners(pairs: &BTreeSet<(DeviceId, DeviceId)>, device: DeviceId) -> Vec<DeviceId> {
    pairs.range((device, FIRST)..=(device, LAST)).map(|(_, partner)| *partner).collect()
}
