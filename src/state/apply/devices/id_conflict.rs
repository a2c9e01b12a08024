//! Marks a device while several running machines use its id. The mark does not affect any
//! permission, because any holder of the device's certificate can cause it. Its only effects are
//! that each machine keeps its own key, and that the rotations requested by the servers are
//! postponed.

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditDetails, AuditOutcome, DAY_MS, Detail, KeyVersion,
    VolumeCompliance,
};

use crate::apply::audit::fields::cause;
use crate::apply::{Batch, Context};
use crate::bounds::CONFLICT_DAYS;
use crate::query::newest_key_record;
use crate::records::{Device, KeyRef, RunKey, record_run, record_run_key};
use crate::{ReportCompliance, StoreError};

impl Batch<'_> {
    /// Keeps the verified keys of the device's previous report, which may have come from a clone.
    /// `device` is the record before `report` is applied.
    pub(in crate::apply) fn track_run_keys(&self, device: &mut Device, report: &ReportCompliance) {
        let previous_run = device.runs.first().map(|run| run.id);
        let has_clones = device.has_clones();
        for listed_volume in &report.volumes {
            let Some(volume) = device.volume_mut(listed_volume.volume) else { continue };

            let previous = match (previous_run, &volume.compliance) {
                (Some(run), Some((last_report, reported_at))) => {
                    RunKey::of(run, last_report, *reported_at)
                }
                _ => None,
            };
            let keys = &mut volume.run_keys;
            record_run_key(keys, previous, report.run, listed_volume, has_clones, self.meta.time);
        }
    }

    /// Returns the newest of the device's stored keys that a report lists on a volume.
    pub(in crate::apply) fn newest_listed_key(
        &self,
        device: &Device,
        listed_volume: &VolumeCompliance,
    ) -> Result<Option<KeyRef>, StoreError> {
        let mut keys = Vec::new();
        for id in &listed_volume.recovery_keys {
            if let Some(key) = newest_key_record(&self.txn, *id)?
                && key.device == device.id
                && key.volume == listed_volume.volume
                && key.at.version != KeyVersion::IMPORTED
            {
                keys.push(key.at);
            }
        }

        Ok(keys.into_iter().max_by_key(|key| key.version))
    }

    /// Records the run that sent a report, and audits the start and the end of an id conflict.
    pub(in crate::apply) fn track_run(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        run: Option<u64>,
    ) {
        let now = self.meta.time;
        let is_alternating = match run {
            Some(run) => record_run(&mut device.runs, run, now),
            None => false,
        };
        if is_alternating {
            let is_new_conflict = device.id_conflict_at.is_none();
            device.id_conflict_at = Some(now);
            if is_new_conflict {
                let details = cause(AuditCode::AlternatingReports);
                self.audit_id_conflict(context, device, details);
            }
        } else if let Some(conflict_at) = device.id_conflict_at
            && now.as_millis().saturating_sub(conflict_at.as_millis()) >= CONFLICT_DAYS * DAY_MS
        {
            device.id_conflict_at = None;
            let details = cause(AuditCode::NoAlternatingReports).with(Detail::Days, CONFLICT_DAYS);
            let fields = (device.id, details).into();
            self.record(context, AuditAction::IdConflictEnd, AuditOutcome::Ok, fields);
        }
    }

    /// Audits and counts the discovery that several machines use the id of `device`.
    pub(super) fn audit_id_conflict(
        &mut self,
        context: &Context<'_>,
        device: &Device,
        details: AuditDetails,
    ) {
        self.meta.id_conflicts = self.meta.id_conflicts.saturating_add(1);
        let fields = (device.id, details).into();
        self.record(context, AuditAction::IdConflict, AuditOutcome::Ok, fields);
    }
}
