//! The exemptions that keep this agent from encrypting volumes.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, VolumeId};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use super::{Volume, plain_id};

/// The exemptions of this device and its volumes, as the response to the last report listed them.
/// No expiry time is stored: the agent must reach the servers before it encrypts a volume, and then
/// receives the current exemptions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exemptions {
    /// True if the whole device is exempt.
    pub device: bool,
    /// The volumes that are exempt individually.
    pub volumes: BTreeSet<VolumeId>,
}

impl Exemptions {
    /// Reads the exemptions in the response to a report. A malformed volume id is skipped.
    pub(crate) fn from_response(response: &v1::ReportComplianceResponse) -> Self {
        let volumes = response.exempt_volume_ids.iter().filter_map(|id| id.parse().ok()).collect();
        Self { device: response.device_exempt, volumes }
    }

    /// Returns the id under which an unencrypted volume is exempt, or `None` if it is not exempt.
    /// `id` is the id that the volume has as a managed volume. Before the volume was managed,
    /// reports derived its id from its mount point, so an exemption may also name that earlier id.
    pub(crate) fn exempt_id(
        &self,
        device: DeviceId,
        volume: &Volume,
        id: VolumeId,
    ) -> Option<VolumeId> {
        if self.volumes.contains(&id) {
            return Some(id);
        }

        if let Some(mount_point) = volume.mount_points.first() {
            let unmanaged_id = plain_id(device, mount_point);
            if self.volumes.contains(&unmanaged_id) {
                return Some(unmanaged_id);
            }
        }

        self.device.then_some(id)
    }
}
