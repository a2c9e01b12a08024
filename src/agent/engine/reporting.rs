//! The order of reconciliation and reporting within a round.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use holdfast_core::domain::ProtectorId;

use super::{Agent, is_encrypting};
use crate::reconciler::{ReconcileError, VolumeReport, WaitReason};
use crate::report::compliance;
use crate::volume::Volume;

impl Agent {
    /// Reconciles the managed volumes, and sends a report if `report` is set. Rotations requested
    /// in the response are performed immediately.
    ///
    /// The response also lists the exempt volumes. A new encryption therefore waits for the report
    /// of this round, and causes one if the servers have answered none since the agent started.
    pub(super) async fn reconcile(
        &mut self,
        report: bool,
    ) -> Result<(Vec<VolumeReport>, Vec<Volume>), ReconcileError> {
        let paths = self.discover(None).await.paths;
        let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
        self.reconciler.report_follows = report;
        self.reconciler.postpones_encryption =
            report || self.reconciler.last_report_outcome().is_none();
        let reports = self.reconciler.round(&paths).await;
        (self.reconciler.report_follows, self.reconciler.postpones_encryption) = (false, false);
        let mut reports = reports?;
        let is_postponed = reports.iter().any(|one| one.waiting == WaitReason::Report);
        // Discover again, because the round may have changed the volumes.
        let mut found = self.discover(None).await.volumes;
        if report || is_postponed {
            self.spool_report(&found, &reports).await?;
            // If no server accepted a key just now, none will accept the report either: leave it in
            // the spool.
            if is_postponed || self.reconciler.delivery_error().is_none_or(|error| error.partial) {
                reports = self.reconciler.round(&paths).await?;
            }
        }
        // The report was made before the encryption started.
        if is_postponed && is_encrypting(&reports) {
            found = self.discover(None).await.volumes;
            self.spool_report(&found, &reports).await?;
            reports = self.reconciler.round(&paths).await?;
        }
        // The servers derive the status of a key from the latest report, so a key that was just
        // replaced or lost must not wait for the next scheduled one.
        if self.reported_keys.as_ref().is_some_and(|keys| *keys != verified_keys(&reports)) {
            found = self.discover(None).await.volumes;
            self.spool_report(&found, &reports).await?;
            if self.reconciler.delivery_error().is_none_or(|error| error.partial) {
                reports = self.reconciler.round(&paths).await?;
            }
        }
        Ok((reports, found))
    }

    async fn spool_report(
        &mut self,
        found: &[Volume],
        reports: &[VolumeReport],
    ) -> Result<(), ReconcileError> {
        self.logins.refresh().await;
        let report = compliance(&self.profile, &self.logins.logins(), found, reports);
        self.reported_keys = Some(verified_keys(reports));
        Ok(self.reconciler.put_report(report)?)
    }
}

/// Returns the ids of the keys that are verified to unlock the managed volumes.
fn verified_keys(reports: &[VolumeReport]) -> BTreeSet<ProtectorId> {
    reports.iter().filter_map(|report| report.key_id).collect()
}
