//! The evidence that the servers have a working key of each volume that a device reports.
//!
//! A key belongs to its disk, so a key that another device escrowed is evidence too. That is only
//! an input of the verdict: it gives the reporting device no access to the key, and is no receipt.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    DAY_MS, DeviceId, EncryptionState, KeyEvidence, KeyVersion, MAX_UNVERIFIED_DAYS, Timestamp,
    VolumeNote, VolumePosture,
};

use crate::query::{device_from, key_record};
use crate::records::{Device, KeyRecord, KeyRef, Volume};
use crate::{Store, StoreError};

/// The inputs of the verdict about the volumes in a device's last report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportedDrives {
    /// One item for each of [`Device::reported`], in the same order.
    pub drives: Vec<VolumePosture>,
    /// The notes on the volumes, each with its index in `drives`.
    pub notes: Vec<(usize, VolumeNote)>,
    /// The other devices whose records were used. A change of one of them can change `drives`.
    pub depends_on: BTreeSet<DeviceId>,
}

/// Returns the inputs of the verdict about a device's volumes. The store is read only for encrypted
/// volumes on which the device has not recently verified a key of its own.
pub fn reported_drives(store: &impl Store, device: &Device) -> Result<ReportedDrives, StoreError> {
    let mut reported = ReportedDrives::default();
    for volume in device.reported() {
        let Some((report, reported_at)) = &volume.compliance else { continue };

        let is_encrypted =
            !matches!(report.encryption, EncryptionState::NotEncrypted | EncryptionState::Unknown);
        let key = if !is_encrypted {
            KeyEvidence::None
        } else if verified_key(volume, *reported_at).is_some() {
            KeyEvidence::Verified
        } else {
            let listed = listed_keys(store, device.id, volume, &mut reported.depends_on)?;
            if listed == KeyEvidence::Verified {
                listed
            } else if volume.has_lost_its_key() {
                KeyEvidence::Lost
            } else if volume.moved_to.is_some() {
                KeyEvidence::Moved
            } else if may_have_newest_key(store, volume)? {
                KeyEvidence::Unverified
            } else {
                listed
            }
        };

        let posture = VolumePosture::new(report, key);
        let index = reported.drives.len();
        let (unlocks, notes) =
            volume.assess_findings(volume.unlock_methods().into_iter().collect());
        reported.drives.push(VolumePosture { unlocks, ..posture });
        reported.notes.extend(notes.into_iter().map(|note| (index, note)));
    }

    Ok(reported)
}

/// Returns the key that a volume's device has verified on it, if that was at most
/// [`MAX_UNVERIFIED_DAYS`] before `at`.
fn verified_key(volume: &Volume, at: Timestamp) -> Option<KeyRef> {
    let key = volume.verified_predecessor().or(volume.key)?;
    let verified_at = volume.status_of(key).verified_at()?;
    let age_ms = at.as_millis().saturating_sub(verified_at.as_millis());
    (age_ms < MAX_UNVERIFIED_DAYS * DAY_MS).then_some(key)
}

/// Returns true unless the report shows that the volume's newest escrowed key is absent.
fn may_have_newest_key(store: &impl Store, volume: &Volume) -> Result<bool, StoreError> {
    let (Some(newest), Some((_, reported_at))) = (volume.key, &volume.compliance) else {
        return Ok(false);
    };

    if volume.lists(newest.protector) != Some(false) {
        return Ok(true);
    }

    let key = key_record(store, newest.protector, newest.version)?;
    Ok(key.is_some_and(|key| !key.is_reportable() || key.escrowed_at >= *reported_at))
}

/// Returns the best evidence among the key ids that a volume's report lists, and adds the other
/// devices that escrowed these keys to `owners`.
fn listed_keys(
    store: &impl Store,
    reporter: DeviceId,
    volume: &Volume,
    owners: &mut BTreeSet<DeviceId>,
) -> Result<KeyEvidence, StoreError> {
    let Some((report, reported_at)) = &volume.compliance else { return Ok(KeyEvidence::None) };

    let mut best = KeyEvidence::None;
    for id in &report.recovery_keys {
        let Some(key) = key_record(store, *id, KeyVersion::NONE)? else { continue };
        // The source of an import may know the volume by another id.
        if key.volume == volume.id || key.device == reporter || key.is_imported() {
            best = best.max(KeyEvidence::Unverified);
        }

        if key.device != reporter && key.volume == volume.id {
            owners.insert(key.device);
            if is_verified_by_owner(store, &key, *reported_at)? {
                best = KeyEvidence::Verified;
            }
        }
    }

    Ok(best)
}

/// Returns true if the device that escrowed a key, which another device saw on its volume at
/// `seen_at`, has recently verified that key, or a key with which it has replaced it since.
fn is_verified_by_owner(
    store: &impl Store,
    seen: &KeyRecord,
    seen_at: Timestamp,
) -> Result<bool, StoreError> {
    let owner = device_from(store, seen.device)?;
    let Some(owner) = owner.filter(|owner| !owner.is_shared && !seen.is_imported()) else {
        return Ok(false);
    };

    let verified = owner.volume(seen.volume).and_then(|volume| verified_key(volume, seen_at));
    let Some(verified) = verified else { return Ok(false) };
    if verified == seen.at {
        return Ok(true);
    }

    // Two systems on one machine never run at the same time, so one of them replaces its key while
    // the other cannot report. A key that is seen after its replacement is on a copy of the disk.
    let successor = key_record(store, verified.protector, verified.version)?;
    Ok(successor.is_some_and(|key| !key.is_imported() && key.escrowed_at > seen_at))
}
