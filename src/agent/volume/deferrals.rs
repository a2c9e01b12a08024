//! The disclosed keys whose rotation waits for the user's new passphrase.

use std::collections::BTreeMap;

use holdfast_core::domain::{ProtectorId, VolumeId, limits};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

/// The deferred rotations in the response to the last report: for each volume, the disclosed key
/// and the end of the wait. The time is only displayed. The servers end the wait by their own
/// clock, which a user cannot set back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferrals(BTreeMap<VolumeId, (ProtectorId, u64)>);

impl Deferrals {
    /// Reads the deferrals in the response to a report. A malformed id defers nothing.
    pub(crate) fn of(response: &v1::ReportComplianceResponse) -> Self {
        let read = |rotation: &v1::DeferredRotation| {
            let newest =
                response.newest_keys.iter().find(|key| key.volume_id == rotation.volume_id)?;
            let volume = rotation.volume_id.parse().ok()?;
            let key = newest.protector_id.parse().ok()?;
            Some((volume, (key, rotation.until_ms)))
        };

        let listed = response.deferred_rotations.iter().take(limits::MAX_DEVICE_VOLUMES);
        Self(listed.filter_map(read).collect())
    }

    /// Returns until when this key of a volume is kept, in milliseconds since the Unix epoch;
    /// `None` if its rotation is not deferred.
    pub(crate) fn until_ms(&self, volume: VolumeId, key: ProtectorId) -> Option<u64> {
        self.0.get(&volume).filter(|(disclosed, _)| *disclosed == key).map(|(_, until)| *until)
    }
}
