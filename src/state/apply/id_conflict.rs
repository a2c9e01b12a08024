//! Marks a device while several running machines act as it. The mark only warns: it refuses
//! nothing and grants nothing, because any holder of the device's certificate can cause it.

use holdfast_core::domain::{AuditAction, AuditOutcome, DAY_MS};

use super::enrolment::device_audit_fields;
use super::{Batch, Context};
use crate::Store;
use crate::records::{Device, record_run};

/// Number of days without alternating reports after which a conflict ends. A week covers a second
/// machine that runs only on some days.
const CONFLICT_DAYS: u64 = 7;

impl<S: Store> Batch<'_, S> {
    /// Records the run that sent a report, and audits the start and the end of an id conflict.
    pub(super) fn track_run(
        &mut self,
        context: &Context<'_>,
        device: &mut Device,
        run: Option<u64>,
    ) {
        let now = self.meta.time;
        if run.is_some_and(|run| record_run(&mut device.runs, run, now)) {
            if device.id_conflict_at.replace(now).is_none() {
                let detail = "several running machines report as this device".to_owned();
                self.audit_id_conflict(context, device, detail);
            }
        } else if device
            .id_conflict_at
            .take_if(|at| now.as_millis().saturating_sub(at.as_millis()) >= CONFLICT_DAYS * DAY_MS)
            .is_some()
        {
            let detail = format!("no machines have reported alternately for {CONFLICT_DAYS} days");
            let fields = device_audit_fields(device.id, detail);
            self.record(context, AuditAction::IdConflictEnd, AuditOutcome::Ok, fields);
        }
    }

    /// Audits and counts the discovery that several machines use the id of `device`.
    pub(super) fn audit_id_conflict(
        &mut self,
        context: &Context<'_>,
        device: &Device,
        detail: String,
    ) {
        self.meta.id_conflicts = self.meta.id_conflicts.saturating_add(1);
        let fields = device_audit_fields(device.id, detail);
        self.record(context, AuditAction::IdConflict, AuditOutcome::Ok, fields);
    }
}
