//! The exemptions that keep this agent from encrypting volumes.

use std::collections::BTreeSet;

use holdfast_core::domain::{DeviceId, VolumeId};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

use super::{Volume, plain_id};

/// The exemptions of this device and its volumes, as the response to the last report listed them.
/// They need no expiry time here: an encryption needs the servers, which then send them again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exemptions {
    /// True if the whole device is exempt.
    pub device: bool,
    /// The volumes that are exempt individually.
    pub volumes: BTreeSet<VolumeId>,
}

impl Exemptions {
    /// Reads the exemptions in the response to a report. A malformed id names no volume.
    pub(crate) fn of(response: &v1::ReportComplianceResponse) -> Self {
        let volumes = response.exempt_volume_ids.iter().filter_map(|id| id.parse().ok());
        Self { device: response.device_exempt, volumes: volumes.collect() }
    }

    /// Returns the id under which an unencrypted volume is exempt, or `None` if it is not exempt.
    /// `id` is its id as a managed volume. It may have been exempted before it was managed, when
    /// reports derived its id from its mount point.
    pub(crate) fn exempt_id(
        &self,
        device: DeviceId,
        volume: &Volume,
        id: VolumeId,
    ) -> Option<VolumeId> {
        let unmanaged =
            volume.mount_points.first().map(|mount_point| plain_id(device, mount_point));
        let listed =
            [Some(id), unmanaged].into_iter().flatten().find(|id| self.volumes.contains(id));
        listed.or(self.device.then_some(id))
    }
}
