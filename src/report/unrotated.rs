//! Builds the lines of the report of keys that were disclosed and may still unlock their volumes.

use holdfast_core::domain::Rules;
use holdfast_core::report::Cell;

use holdfast_state::query;
use holdfast_state::{Device, KeySummary, Store, StoreError, Volume};

/// Returns the cells, between the device name and the last contact, for each key of a device that
/// must be replaced. Of the imported keys, the first [`SCAN_RECORDS`] are considered.
pub(crate) fn lines(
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
        keys.extend(query::imported_keys(store, device)?);
    }

    let is_exposed = |key: &KeySummary| key.rotation_due || key.disclosed_at.is_some();
    keys.retain(|key| key.replacement_due || (is_exposed(key) && key.status.is_current()));
    let may_wait = device.volumes.iter().any(|volume| volume.rotation_deferrable);
    let rules = if may_wait { query::device_rules(store, device.id)? } else { Rules::default() };

    let line = |key: KeySummary| {
        let volume = device.volume(key.volume);
        let pending = volume
            .filter(|_| !key.device_denied)
            .filter(|volume| key.rotation_due || volume.exposed.contains(&key.protector));
        let replacement = match pending {
            _ if key.device_denied && !key.volume_unreported => "blocked-while-denied",
            Some(volume) => replacement_of(volume, &rules),
            None if key.replacement_due => "manual",
            None => "immediate",
        };
        let until = pending.and_then(|volume| volume.rotation_deferred_until(&rules));

        let report = volume.and_then(|volume| volume.compliance.as_ref());
        let letter = report.map(|(report, _)| report.mount_point.to_string());
        vec![
            letter.unwrap_or_default().into(),
            key.protector.to_string().into(),
            key.disclosed_at.unwrap_or_default().into(),
            users.to_owned().into(),
            Cell::Key(key.status),
            replacement.into(),
            until.unwrap_or_default().into(),
        ]
    };

    Ok(keys.into_iter().map(line).collect())
}

/// Returns the word for how a disclosed key leaves a volume of a device that is not denied.
fn replacement_of(volume: &Volume, rules: &Rules) -> &'static str {
    match volume.deferral_hours(rules) {
        // The agent has replaced its own key, and has left the disclosed key of another tool.
        _ if volume.key.is_some() && !volume.rotation_due => "manual",
        0 => "immediate",
        _ if volume.deferral_needs_rule => "after-time-limit",
        _ => "after-new-passphrase",
    }
}
