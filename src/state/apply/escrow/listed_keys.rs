//! Decides whether another device relies on the keys that a report lists.
//!
//! The result only tells an agent which keys it must leave on a disk. It changes no record and
//! gives no access. A device that has stopped reporting is still considered in use, because the
//! second operating system of a computer may be started only once a year.

use holdfast_core::domain::{DeviceId, ProtectorId, VolumeKind};

use crate::apply::Batch;
use crate::query::{deleted_key_from, newest_key_record};
use crate::records::{Device, DeviceState};
use crate::{ReportCompliance, StoreError};

/// The keys that a report lists on volumes without a verified key. A key that no device has
/// escrowed for its volume is in neither list: it may belong to another cluster.
#[derive(Debug, Default)]
pub(in crate::apply) struct ListedKeys {
    /// The keys on which another device relies.
    pub(in crate::apply) in_use: Vec<ProtectorId>,
    /// The keys of the sender, and of devices that have ended.
    pub(in crate::apply) replaceable: Vec<ProtectorId>,
}

impl Batch<'_> {
    /// Classifies the keys on those volumes of a report on which `sender` has verified no key.
    pub(in crate::apply) fn classify_listed_keys(
        &mut self,
        sender: &Device,
        report: &ReportCompliance,
    ) -> Result<ListedKeys, StoreError> {
        let mut listed = ListedKeys::default();
        let mut keys = Vec::new();
        let mut other_systems = Vec::new();
        for volume in report.volumes.iter().filter(|volume| volume.verified_key.is_none()) {
            for id in &volume.recovery_keys {
                let Some(key) = newest_key_record(&self.txn, *id)? else {
                    if deleted_key_from(&self.txn, *id)?.is_some() {
                        listed.replaceable.push(*id);
                    }
                    continue;
                };
                if key.volume != volume.volume || key.is_imported() {
                    continue;
                }

                let system = VolumeKind::OperatingSystem;
                if key.volume_kind == system && volume.kind != system {
                    other_systems.push(key.device);
                }
                keys.push(key);
            }
        }

        for key in keys {
            if key.device == sender.id || self.has_ended(key.device, sender, &other_systems)? {
                listed.replaceable.push(key.at.protector);
            } else {
                listed.in_use.push(key.at.protector);
            }
        }
        Ok(listed)
    }

    /// Returns true if the device `owner` is out of use, or `sender` is its reinstallation.
    /// `other_systems` are the devices whose system volumes are attached to the sender.
    fn has_ended(
        &mut self,
        owner: DeviceId,
        sender: &Device,
        other_systems: &[DeviceId],
    ) -> Result<bool, StoreError> {
        // A shared record always counts as in use, because its machines cannot report and so cannot
        // show that they are still running.
        let Some(owner) = self.device(owner)?.filter(|owner| !owner.is_shared) else {
            return Ok(false);
        };

        let is_reinstalled = owner.firmware().is_some()
            && owner.firmware() == sender.firmware()
            && owner.last_contact <= sender.first_seen
            && !other_systems.contains(&owner.id);
        Ok(is_reinstalled || matches!(owner.state(), DeviceState::Retired | DeviceState::Merged))
    }
}
