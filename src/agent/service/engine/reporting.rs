//! The order of reconciliation and reporting within a round.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use holdfast_core::domain::ProtectorId;

use super::{Agent, DiscoveredVolumes, is_encrypting};
use crate::decisions::reconciler::{ReconcileError, VolumeReport, WaitReason};
use crate::decisions::report::{compliance, reported_findings, set_boot_order};
use crate::platform;
use crate::volume::other_keys::OtherOwner;
use crate::volume::{Volume, VolumeProvider as _};

impl Agent {
    /// Reconciles the managed volumes, and then those that the response to the report has added by
    /// changing the policy.
    pub(super) async fn reconcile(
        &mut self,
        report: bool,
    ) -> Result<(Vec<VolumeReport>, Vec<Volume>), ReconcileError> {
        let rules = self.link.rules();
        let (reports, volumes) = self.reconcile_managed(report).await?;

        let required = |rules| self.finder.required_volumes(&volumes, rules);
        if required(&rules) == required(&self.link.rules()) {
            return Ok((reports, volumes));
        }
        self.reconcile_managed(false).await
    }

    /// Reconciles the managed volumes, and sends a report if `report` is set. Rotations requested
    /// in the response are performed immediately.
    ///
    /// The response also lists the exempt volumes. A new encryption therefore waits for the report
    /// of this round, and causes one if the servers have answered none since the agent started.
    async fn reconcile_managed(
        &mut self,
        report: bool,
    ) -> Result<(Vec<VolumeReport>, Vec<Volume>), ReconcileError> {
        let DiscoveredVolumes { paths, volumes, .. } = self.discover(None).await;
        self.reconciler.set_unrequested(self.managed.unrequested(&self.config.volumes, &volumes));
        let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();

        self.reconciler.report_follows = report;
        self.reconciler.postpones_encryption =
            report || self.reconciler.last_report_outcome().is_none();
        let reports = self.round_with_local_secrets(&paths).await;
        self.reconciler.report_follows = false;
        self.reconciler.postpones_encryption = false;
        let mut reports = reports?;

        let is_postponed = reports.iter().any(|report| report.waiting == WaitReason::Report);
        // Only the response to a report shows whether another system relies on a key.
        let unconfirmed = WaitReason::OtherSystem(OtherOwner::Unconfirmed);
        let report = report
            || (self.reconciler.last_report_outcome().is_none()
                && reports.iter().any(|report| report.waiting == unconfirmed));

        // Discover again, because the round may have changed the volumes.
        let mut volumes = self.discover(None).await.volumes;
        if report || is_postponed {
            self.spool_report(&volumes, &reports).await?;
            // If no server accepted a key just now, none will accept the report either: leave it in
            // the spool.
            if is_postponed || self.reconciler.delivery_error().is_none_or(|error| error.partial) {
                reports = self.round_with_local_secrets(&paths).await?;
            }
        }

        // The report was made before the encryption started.
        if is_postponed && is_encrypting(&reports) {
            volumes = self.discover(None).await.volumes;
            self.spool_report(&volumes, &reports).await?;
            reports = self.reconciler.round(&paths).await?;
        }

        // The servers derive the status of a key and the verdict from the latest report, so a
        // milestone must not wait for the next scheduled one.
        if self
            .reported
            .as_ref()
            .is_some_and(|reported| *reported != milestones(&reports, &volumes))
        {
            volumes = self.discover(None).await.volumes;
            self.spool_report(&volumes, &reports).await?;
            if self.reconciler.delivery_error().is_none_or(|error| error.partial) {
                reports = self.reconciler.round(&paths).await?;
            }
        }

        Ok((reports, volumes))
    }

    async fn spool_report(
        &mut self,
        discovered: &[Volume],
        reports: &[VolumeReport],
    ) -> Result<(), ReconcileError> {
        self.logins.refresh().await;
        let volumes = self.with_foreign_bindings(discovered);
        let mut report = compliance(&self.profile, &self.logins.logins(), &volumes, reports);
        set_boot_order(&mut report, &self.finder.boot_order(discovered));

        self.reported = Some(milestones(reports, discovered));
        Ok(self.reconciler.put_report(report)?)
    }
}

/// The facts about a managed volume whose change causes a report. The text of a failure is not
/// among them, because a text that varies would cause a report in every round.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Milestone {
    key: Option<ProtectorId>,
    is_protected: bool,
    is_encrypting: bool,
    failure_code: Option<u32>,
    /// The protectors of a BitLocker volume, which include its foreign recovery passwords.
    protectors: Option<Vec<String>>,
}

/// The milestones of the managed volumes, and the ids of their findings.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Milestones {
    volumes: BTreeSet<Milestone>,
    findings: BTreeSet<u64>,
}

fn milestones(reports: &[VolumeReport], volumes: &[Volume]) -> Milestones {
    let managed =
        volumes.iter().filter(|volume| reports.iter().any(|report| report.path == volume.path));
    let findings = managed.flat_map(reported_findings).map(|finding| finding.id);

    let milestone = |report: &VolumeReport| Milestone {
        key: report.key_id,
        is_protected: report.protected || report.key_lost,
        is_encrypting: matches!(report.waiting, WaitReason::Encryption { .. }),
        failure_code: report.waiting.failure().map(|failure| failure.code),
        protectors: platform::Provider::ENFORCES_POLICY.then(|| report.opened_by.clone()),
    };

    let is_news =
        |milestone: &Milestone| milestone.key.is_some() || milestone.failure_code.is_some();
    Milestones {
        volumes: reports.iter().map(milestone).filter(is_news).collect(),
        findings: findings.collect(),
    }
}
