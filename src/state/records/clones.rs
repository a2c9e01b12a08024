//! Tracks which key each machine has, for the case that exact clones act as one device.
//!
//! Clones replace each other's keys until their conflict is detected, so the keys are tracked at
//! all times. A machine that keeps one key, or replaces it within one run, stores nothing.

use holdfast_core::domain::{DAY_MS, Timestamp, VerifiedKey, VolumeCompliance};

use super::Device;
use crate::bounds::{CONFLICT_DAYS, MAX_RUN_KEYS};

/// The key that one run of an agent last verified on a volume, before another run reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunKey {
    /// The id of the run.
    pub run: u64,
    /// The key, with a time of verification that is no later than `reported_at`.
    pub key: VerifiedKey,
    /// When the run reported the key.
    pub reported_at: Timestamp,
}

impl RunKey {
    /// Returns the verified key of a report that `run` sent; `None` if the report has none.
    pub(crate) fn of(run: u64, report: &VolumeCompliance, reported_at: Timestamp) -> Option<Self> {
        let key = report.verified_key?;
        Some(Self { run, key: VerifiedKey { at: key.at.min(reported_at), ..key }, reported_at })
    }
}

impl Device {
    /// Returns true if several running machines report under this device id. A merged record never
    /// has clones: its conflict is with another device id, whose keys are stored separately.
    pub const fn has_clones(&self) -> bool {
        self.id_conflict_at.is_some() && self.merged_into.is_none()
    }
}

/// Updates the keys of other runs when `report`, which `run` has sent, replaces an earlier report.
/// `previous` is the key that the earlier report verified. Unless the device has clones, a key is
/// forgotten after [`CONFLICT_DAYS`].
pub(crate) fn record_run_key(
    keys: &mut Vec<RunKey>,
    previous: Option<RunKey>,
    run: Option<u64>,
    report: &VolumeCompliance,
    has_clones: bool,
    now: Timestamp,
) {
    if let Some(previous) = previous {
        keys.insert(0, previous);
    }

    keys.retain(|run_key| {
        let id = run_key.key.protector;
        let is_verified = report.verified_key.is_some_and(|key| key.protector == id);
        let is_absent = report.recovery_keys_complete && !report.recovery_keys.contains(&id);
        let age_ms = now.as_millis().saturating_sub(run_key.reported_at.as_millis());
        let is_outdated = !has_clones && age_ms >= CONFLICT_DAYS * DAY_MS;

        // Drop a key if the new report verifies it, if its own run now reports it as absent, or if
        // it is outdated.
        !(is_verified || (run == Some(run_key.run) && is_absent) || is_outdated)
    });

    keys.truncate(MAX_RUN_KEYS);
}
