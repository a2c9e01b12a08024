//! Marks a device while several running machines act as it. The mark only warns: it refuses
//! nothing and grants nothing, because any holder of the device's certificate can cause it.

use holdfast_core::domain::{AuditAction, AuditCode, AuditDetails, AuditOutcome, DAY_MS, Detail};

use super::audit_fields::cause;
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
                let details = cause(AuditCode::AlternatingReports);
                self.audit_id_conflict(context, device, details);
            }
        } else if device
            .id_conflict_at
            .take_if(|at| now.as_millis().saturating_sub(at.as_millis()) >= CONFLICT_DAYS * DAY_MS)
            .is_some()
        {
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
