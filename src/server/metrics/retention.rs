//! Metrics of deletions and of the audit log's retention.

use std::fmt;

use holdfast_state::StateMeta;

use super::{MetricWriter, Sources};
use crate::retention::Blocked;

impl Sources {
    pub(super) fn write_retention(&self, out: &mut MetricWriter<'_>) -> fmt::Result {
        // Skip these metrics if the state store fails. Other code logs the failure and stops the
        // node.
        let Ok(meta) = StateMeta::load(self.context.consensus().state_store()) else {
            return Ok(());
        };

        out.gauge(
            "deletions_scheduled",
            "Devices whose keys will be deleted when their waiting period ends",
            meta.deletions,
        )?;
        out.gauge(
            "keys_deleted",
            "Total number of key versions that were deleted deliberately in the cluster",
            meta.keys_deleted,
        )?;
        out.gauge(
            "audit_archived_records",
            "Audit records that were archived and dropped from the servers",
            meta.audit_start().sequence,
        )?;

        let blocked = self.retention.blocked();
        out.gauges(
            "audit_retention_blocked",
            "Whether the leader keeps audit records beyond retention.audit_days, by reason; 0 on \
             followers",
            "reason",
            Blocked::LABELS
                .into_iter()
                .map(|(reason, label)| (label, (blocked == Some(reason)).into())),
        )
    }
}
