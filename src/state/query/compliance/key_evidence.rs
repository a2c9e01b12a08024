//! The evidence that the servers have a working key of each volume that a device reports.
//!
//! A key belongs to its disk, so a key that another device escrowed is evidence too. This evidence
//! only affects the verdict. It gives the reporting device no access to the key, and does not count
//! as a receipt.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    DAY_MS, DeviceId, EncryptionState, IndexedNote, KeyEvidence, MAX_UNVERIFIED_DAYS, Timestamp,
    VolumePosture,
};

use crate::query::{device_from, key_record, newest_key_record};
use crate::records::{Device, KeyRecord, KeyRef, Volume};
use crate::{Store, StoreError};

/// The inputs of the verdict about the volumes in a device's last report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportedDrives {
    /// One item for each of [`Device::reported`], in the same order.
    pub drives: Vec<VolumePosture>,
    /// The notes on the volumes.
    pub notes: Vec<IndexedNote>,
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
            let listed_evidence =
                assess_listed_keys(store, device.id, volume, &mut reported.depends_on)?;
            if listed_evidence == KeyEvidence::Verified {
                listed_evidence
            } else if volume.has_lost_its_key() {
                KeyEvidence::Lost
            } else if volume.moved_to.is_some() {
                KeyEvidence::Moved
            } else if may_have_newest_key(store, volume)? {
                KeyEvidence::Unverified
            } else {
                listed_evidence
            }
        };

        let posture = VolumePosture::new(report, key);
        let index = reported.drives.len();
        let (unlocks, notes) =
            volume.assess_findings(volume.unlock_methods().into_iter().collect());
        reported.drives.push(VolumePosture { unlocks, ..posture });
        reported
            .notes
            .extend(notes.into_iter().map(|note| IndexedNote { volume_index: index, note }));
    }

    Ok(reported)
}

/// Returns the key that a volume's device has verified on it, if that was at most
/// [`MAX_UNVERIFIED_DAYS`] before `time`.
fn verified_key(volume: &Volume, time: Timestamp) -> Option<KeyRef> {
    let key = volume.verified_predecessor().or(volume.key)?;
    let verified_at = volume.status_of(key).verified_at()?;
    let age_ms = time.as_millis().saturating_sub(verified_at.as_millis());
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

    // The report omits the key. That proves nothing if agents do not report this kind of key, or if
    // the key was escrowed after the report.
    let Some(key) = key_record(store, newest.protector, newest.version)? else { return Ok(false) };
    Ok(!key.is_reportable() || key.escrowed_at >= *reported_at)
}

/// Returns the best evidence among the key ids that a volume's report lists, and adds the other
/// devices that escrowed these keys to `owners`.
fn assess_listed_keys(
    store: &impl Store,
    reporter: DeviceId,
    volume: &Volume,
    owners: &mut BTreeSet<DeviceId>,
) -> Result<KeyEvidence, StoreError> {
    let Some((report, reported_at)) = &volume.compliance else { return Ok(KeyEvidence::None) };

    let mut best = KeyEvidence::None;
    for id in &report.recovery_keys {
        let Some(key) = newest_key_record(store, *id)? else { continue };
        // An imported key counts even if its volume id differs, because the source of the import
        // may know the volume by another id.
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

/// Returns true if the device that escrowed `seen_key` has recently verified either that key, or a
/// replacement that it escrowed after `seen_at`. `seen_at` is the time at which another device saw
/// the key on its volume.
fn is_verified_by_owner(
    store: &impl Store,
    seen_key: &KeyRecord,
    seen_at: Timestamp,
) -> Result<bool, StoreError> {
    let owner = device_from(store, seen_key.device)?;
    let Some(owner) = owner.filter(|owner| !owner.is_shared && !seen_key.is_imported()) else {
        return Ok(false);
    };

    let Some(volume) = owner.volume(seen_key.volume) else { return Ok(false) };
    let Some(verified_ref) = verified_key(volume, seen_at) else { return Ok(false) };
    if verified_ref == seen_key.at {
        return Ok(true);
    }

    // The owner has verified a replacement of the key. Two systems on one machine never run at the
    // same time, so the owner can replace its key while the other system cannot report. The
    // replacement therefore counts if it is newer than the report. If it is older, the other device
    // saw a key that was already replaced, so its disk is a copy.
    let Some(successor) = key_record(store, verified_ref.protector, verified_ref.version)? else {
        return Ok(false);
    };
    Ok(!successor.is_imported() && successor.escrowed_at > seen_at)
}
