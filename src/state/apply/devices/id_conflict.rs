//! Marks a device while several running machines act as it. The mark refuses nothing and grants
//! nothing, because any holder of the device's certificate can cause it. It lets each machine keep
//! its key, and postpones the rotations that the servers request.

use holdfast_core::domain::{
    AuditAction, AuditCode, AuditDetails, AuditOutcome, DAY_MS, Detail, KeyVersion,
    VolumeCompliance,
};

use crate::apply::audit::fields::cause;
use crate::apply::{Batch, Context};
use crate::bounds::CONFLICT_DAYS;
use crate::query::key_record;
use crate::records::{Device, KeyRef, RunKey, record_run, record_run_key};
use crate::{ReportCompliance, StoreError};

impl Batch<'_> {
    /// Keeps the verified keys of the device's previous report, which may have come from a clone.
    /// `device` is the record before `report` is applied.
    pub(in crate::apply) fn track_run_keys(&self, device: &mut Device, report: &ReportCompliance) {
        let previous_run = device.runs.first().map(|run| run.id);
        let has_clones = device.has_clones();
        for listed in &report.volumes {
            let Some(volume) = device.volume_mut(listed.volume) else { continue };

            let previous = previous_run.zip(volume.compliance.as_ref());
            let previous = previous.and_then(|(run, (report, at))| RunKey::of(run, report, *at));
            let keys = &mut volume.run_keys;
            record_run_key(keys, previous, report.run, listed, has_clones, self.meta.time);
        }
    }

    /// Returns the newest of the device's stored keys that a report lists on a volume.
    pub(in crate::apply) fn newest_listed_key(
        &self,
        device: &Device,
        listed: &VolumeCompliance,
    ) -> Result<Option<KeyRef>, StoreError> {
        let mut keys = Vec::new();
        for id in &listed.recovery_keys {
            keys.extend(key_record(&self.txn, *id, KeyVersion::NONE)?);
        }

        keys.retain(|key| (key.device, key.volume) == (device.id, listed.volume));
        let escrowed = keys.iter().filter(|key| key.at.version != KeyVersion::IMPORTED);
        Ok(escrowed.map(|key| key.at).max_by_key(|at| at.version))
    }

    /// Records the run that sent a report, and audits the start and the end of an id conflict.
    pub(in crate::apply) fn track_run(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        run: Option<u64>,
    ) {
        let now = self.meta.time;
        let is_alternating = run.is_some_and(|run| record_run(&mut device.runs, run, now));
        if is_alternating {
            let is_new_conflict = device.id_conflict_at.is_none();
            device.id_conflict_at = Some(now);
            if is_new_conflict {
                let details = cause(AuditCode::AlternatingReports);
                self.audit_id_conflict(context, device, details);
            }
        } else if let Some(at) = device.id_conflict_at
            && now.as_millis().saturating_sub(at.as_millis()) >= CONFLICT_DAYS * DAY_MS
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
