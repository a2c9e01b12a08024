//! Builds the lines of the report of keys that were disclosed and may still unlock their volumes.

use holdfast_core::domain::DeviceScope;
use holdfast_core::report::Cell;

use crate::query::{self, SCAN_RECORDS};
use crate::{Device, KeySummary, Store, StoreError};

/// Returns the cells, between the device name and the last contact, for each key of a device that
/// must be replaced. Of the imported keys, the first [`SCAN_RECORDS`] are considered.
pub(super) fn lines(
    device: &Device,
    store: &impl Store,
    users: &str,
) -> Result<Vec<Vec<Cell>>, StoreError> {
    let mut keys = Vec::new();
    for volume in &device.volumes {
        let newest = volume.key.filter(|_| volume.rotation_due);
        for at in newest.into_iter().chain(volume.verified_predecessor()) {
            keys.extend(query::key(store, at.protector, at.version)?.map(|key| key.summary));
        }
    }
    // The predecessor comes from the device's report, which can name any key.
    keys.retain(|key| key.device == device.id);
    if device.has_disclosed_import {
        let all = &DeviceScope::ALL;
        keys.extend(query::summaries_of_imports(store, device, |_| true, None, SCAN_RECORDS, all)?);
    }
    let is_exposed = |key: &KeySummary| key.rotation_due || key.disclosed_at.is_some();
    keys.retain(|key| is_exposed(key) && key.status.is_current());
    let line = |key: KeySummary| {
        let report = device.volume(key.volume).and_then(|volume| volume.compliance.as_ref());
        let letter = report.map(|(report, _)| report.mount_point.to_string());
        vec![
            letter.unwrap_or_default().into(),
            key.protector.to_string().into(),
            key.disclosed_at.unwrap_or_default().into(),
            users.to_owned().into(),
            key.status.as_str().into(),
        ]
    };
    Ok(keys.into_iter().map(line).collect())
}
