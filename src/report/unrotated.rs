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
        let newest = if volume.rotation_due { volume.key } else { None };
        for key_ref in newest.into_iter().chain(volume.verified_predecessor()) {
            if let Some(key) = query::key(store, key_ref.protector, key_ref.version)? {
                keys.push(key.summary);
            }
        }
    }

    // Ignore keys of other devices. The predecessor comes from the device's report, which can name
    // any key.
    keys.retain(|key| key.device == device.id);
    if device.has_disclosed_import {
        keys.extend(query::imported_keys(store, device)?);
    }

    keys.retain(must_be_replaced);
    let may_wait = device.volumes.iter().any(|volume| volume.rotation_deferrable);
    let rules = if may_wait { query::device_rules(store, device.id)? } else { Rules::default() };

    Ok(keys.into_iter().map(|key| key_line(key, device, &rules, users)).collect())
}

/// Returns true if the report lists the key.
fn must_be_replaced(key: &KeySummary) -> bool {
    // A disclosed imported key is listed until it is known to be gone from its volume.
    if key.replacement_due {
        return true;
    }

    // Any other key is listed only while it is current, and only if it was disclosed or its
    // rotation is due.
    key.status.is_current() && (key.rotation_due || key.disclosed_at.is_some())
}

/// Returns the cells for one key of `device` that must be replaced.
fn key_line(key: KeySummary, device: &Device, rules: &Rules, users: &str) -> Vec<Cell> {
    let volume = device.volume(key.volume);

    // The key's volume, if the agent has been asked to rotate or remove the key. The agent of a
    // denied device cannot do either.
    let volume_to_rotate = match volume {
        _ if key.device_denied => None,
        Some(volume) if key.rotation_due || volume.exposed.contains(&key.protector) => Some(volume),
        _ => None,
    };

    // A denial does not block the replacement of an imported key whose volume no agent has
    // reported.
    let replacement = if key.device_denied && !key.volume_unreported {
        "blocked-while-denied"
    } else if let Some(volume) = volume_to_rotate {
        replacement_of(volume, rules)
    } else if key.replacement_due {
        "manual"
    } else {
        "immediate"
    };
    let until = volume_to_rotate.and_then(|volume| volume.rotation_deferred_until(rules));

    let letter = volume
        .and_then(|volume| volume.compliance.as_ref())
        .map(|(report, _)| report.mount_point.to_string());
    vec![
        letter.unwrap_or_default().into(),
        key.protector.to_string().into(),
        key.disclosed_at.unwrap_or_default().into(),
        users.to_owned().into(),
        Cell::Key(key.status),
        replacement.into(),
        until.unwrap_or_default().into(),
    ]
}

/// Returns the word for how a disclosed key leaves a volume of a device that is not denied.
fn replacement_of(volume: &Volume, rules: &Rules) -> &'static str {
    if volume.key.is_some() && !volume.rotation_due {
        // The agent has already replaced its own key. The disclosed key belongs to another tool,
        // and the agent leaves it on the volume.
        "manual"
    } else if volume.deferral_hours(rules) == 0 {
        "immediate"
    } else if volume.deferral_needs_rule {
        "after-time-limit"
    } else {
        "after-new-passphrase"
    }
}
