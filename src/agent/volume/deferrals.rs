//! The disclosed keys whose rotation waits for the user's new passphrase.

use std::collections::BTreeMap;

use holdfast_core::domain::{ProtectorId, VolumeId, limits};
use holdfast_proto::v1;
use serde::{Deserialize, Serialize};

/// The deferred rotations in the response to the last report: for each volume, the disclosed key
/// and the time at which the deferral ends. The agent only displays that time. The servers end the
/// deferral by their own clock, which a user cannot set back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferrals(BTreeMap<VolumeId, (ProtectorId, u64)>);

impl Deferrals {
    /// Reads the deferrals in the response to a report. An entry with a malformed id is skipped.
    pub(crate) fn from_response(response: &v1::ReportComplianceResponse) -> Self {
        let mut deferrals = BTreeMap::new();
        for rotation in response.deferred_rotations.iter().take(limits::MAX_DEVICE_VOLUMES) {
            let newest_key =
                response.newest_keys.iter().find(|key| key.volume_id == rotation.volume_id);
            if let Some(newest_key) = newest_key
                && let Ok(volume) = rotation.volume_id.parse::<VolumeId>()
                && let Ok(key) = newest_key.protector_id.parse::<ProtectorId>()
            {
                deferrals.insert(volume, (key, rotation.until_ms));
            }
        }
        Self(deferrals)
    }

    /// Returns until when this key of a volume is kept, in milliseconds since the Unix epoch;
    /// `None` if its rotation is not deferred.
    pub(crate) fn until_ms(&self, volume: VolumeId, key: ProtectorId) -> Option<u64> {
        let &(disclosed_key, until_ms) = self.0.get(&volume)?;
        (disclosed_key == key).then_some(until_ms)
    }
}
